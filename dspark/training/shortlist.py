"""A sampled softmax for drafter training: a step computes logits only for likely tokens and a sample of the rest.

With the whole draft vocabulary, the head and its softmax are half of a step, nearly all of it for very unlikely tokens.
The list is a priority sample (Duffield, Lund and Thorup, 2007). A token that is included with probability c stands for
1 / c tokens in both distributions, so sums over the list estimate sums over the vocabulary.
"""

from copy import replace
from typing import NamedTuple

import torch
from torch import Tensor

from dspark.training.losses import TeacherLabels

SIZE = 2048
UNIFORM_SHARE = 0.25
"""The share of the target's mass that is spread evenly, since the drafter must also unlearn tokens that never occur."""


class TrainedShortlist(NamedTuple):
    """The chosen draft `ids` and the `offsets` to add to their logits. `teaching` uses indices into `ids`."""

    ids: Tensor
    offsets: Tensor
    teaching: TeacherLabels


def shortlist(teaching: TeacherLabels, vocabulary: int, generator: torch.Generator, size: int) -> TrainedShortlist:
    """Sample `size` of the `vocabulary` draft tokens, where `size` must be the smaller number."""
    # Sum each token's probability over the batch. The extra last entry collects -1, the id of all undraftable tokens.
    mass = teaching.probabilities.new_full((vocabulary + 1,), UNIFORM_SHARE * teaching.labels.numel() / vocabulary)
    mass.index_add_(0, teaching.ids.flatten() % len(mass), teaching.probabilities.flatten())
    mass.index_add_(0, teaching.labels.flatten() % len(mass), mass.new_ones(teaching.labels.numel()))
    uniform = 1 - torch.rand(vocabulary, generator=generator).to(mass.device)
    priorities, ranked = (mass[:-1] / uniform).topk(size + 1)
    ids = ranked[:-1]
    inclusion = (mass / priorities[-1]).clamp(max=1)
    new_ids = ids.new_full((len(mass),), -1).index_put_((ids,), torch.arange(size, device=ids.device))
    probabilities = teaching.probabilities / inclusion[teaching.ids]
    listed = replace(teaching, ids=new_ids[teaching.ids], probabilities=probabilities, labels=new_ids[teaching.labels])
    return TrainedShortlist(ids, -inclusion[ids].log(), listed)
