"""Estimates the cost of an MTP head's *shortlist*: the subset of the vocabulary for which it computes logits.

Decoding is memory-bound, so a round's time is proportional to the bytes that it reads. Head and target usually have
about the same bits per weight, so counting weights is enough, and gives the same estimate on every machine.
"""

import math

from dspark.drafters.small_model.shortlist import DEFAULT_LEADING_IDS
from dspark.models.config import DecoderConfig
from dspark.models.shapes import mtp_shapes


def estimate_logit_cost(head: DecoderConfig, target_layers: int, depth: int) -> float:
    """Return the fraction of a round's time that one more id in the shortlist adds, with `depth` drafts per round.

    The head's layer has the sizes of the target's layers, so it stands for each of them.
    """
    target_weights = target_layers * _count_weights_read(head, depth + 1) + head.vocab_size * head.hidden_size
    draft_weights = _count_weights_read(head, 1) + min(DEFAULT_LEADING_IDS, head.vocab_size) * head.hidden_size
    return depth * head.hidden_size / (target_weights + depth * draft_weights)


def _count_weights_read(head: DecoderConfig, tokens: int) -> float:
    """Return the weights of the head's layer that a pass reads, if its tokens choose their experts independently."""
    experts = head.experts
    used_expert_fraction = 1 - (1 - experts.active / experts.count) ** tokens if experts else 0.0
    shapes = mtp_shapes(head).items()
    return sum(math.prod(shape) * (used_expert_fraction if ".experts." in name else 1) for name, shape in shapes)
