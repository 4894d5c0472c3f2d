"""Estimates what an MTP head's shortlist costs, from the weights that a round reads.

Decoding is bound by memory, so a round's time follows its bytes. Head and target usually have about the same bits for
each weight, so counting weights is enough. The estimate is therefore the same on every machine and engine.
"""

import math

from dspark.drafters.small_model.shortlist import USUAL
from dspark.models.config import DecoderConfig
from dspark.models.shapes import mtp_shapes


def estimate_logit_cost(head: DecoderConfig, target_layers: int, depth: int) -> float:
    """Return the share of a round of `depth` drafts that one more id in the shortlist costs.

    The head's layer has the sizes of the target's layers, so it stands for each of them.
    """
    target_weights = target_layers * _count_weights_read(head, depth + 1) + head.vocab_size * head.hidden_size
    draft_weights = _count_weights_read(head, 1) + min(USUAL, head.vocab_size) * head.hidden_size
    return depth * head.hidden_size / (target_weights + depth * draft_weights)


def _count_weights_read(head: DecoderConfig, tokens: int) -> float:
    """Return the weights of the head's layer that a pass reads, if its tokens choose their experts independently."""
    experts = head.experts
    expert_share = 1 - (1 - experts.active / experts.count) ** tokens if experts else 0.0
    return sum(
        math.prod(shape) * (expert_share if ".experts." in name else 1) for name, shape in mtp_shapes(head).items()
    )
