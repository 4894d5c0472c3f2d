"""Chooses the tokens whose logits a training step computes: the likely ones, and a sample of the rest.

With the whole draft vocabulary, the head and its softmax are half of a step, nearly all of it for very unlikely tokens.
The list is a priority sample (Duffield, Lund and Thorup, 2007). A token that is included with probability c stands for
1 / c tokens in both distributions, so sums over the list estimate sums over the vocabulary.
"""

from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from dspark.training.losses import TeacherLabels

SIZE = 2048
EVEN_SHARE = 0.25
"""The share of the target's mass that is spread evenly, since the drafter must also unlearn tokens that never occur."""


class TrainedShortlist(NamedTuple):
    """The chosen draft `ids` and the `offsets` to add to their logits. `teaching` uses indices into `ids`."""

    ids: Tensor
    offsets: Tensor
    teaching: TeacherLabels


def shortlist(teaching: TeacherLabels, vocabulary: int, generator: torch.Generator, size: int) -> TrainedShortlist:
    """Sample `size` of the `vocabulary` draft tokens, where `size` must be the smaller number."""
    t = teaching
    # The last entry takes what is outside the draft vocabulary, -1.
    mass = t.probabilities.new_full((vocabulary + 1,), EVEN_SHARE * t.labels.numel() / vocabulary)
    mass.index_add_(0, t.ids.flatten() % len(mass), t.probabilities.flatten())
    mass.index_add_(0, t.labels.flatten() % len(mass), mass.new_ones(t.labels.numel()))
    uniform = 1 - torch.rand(vocabulary, generator=generator).to(mass.device)
    priorities, ranked = (mass[:-1] / uniform).topk(size + 1)
    ids = ranked[:-1]
    inclusion = (mass / priorities[-1]).clamp(max=1)
    places = ids.new_full((len(mass),), -1).index_put_((ids,), torch.arange(size, device=ids.device))
    listed = replace(t, ids=places[t.ids], probabilities=t.probabilities / inclusion[t.ids], labels=places[t.labels])
    return TrainedShortlist(ids, -inclusion[ids].log(), listed)
