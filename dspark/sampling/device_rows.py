"""Computes draft distributions and samples from them in torch, for a whole batch, without leaving the GPU.

A row's counts sum to `MASS` (2**24). A *place* is a column index into the logits. The caller provides the random
numbers.

Invariants:
- For the same logits, the results equal those of the CPU code: ``dyadic.sparse_row``, ``dense.dense_row`` and
  ``dyadic.draw``. To that end, each FP64 operation is a separate torch operator, so that none is fused, and weights are
  added in numpy's order.
- Nothing is read on the host and no shape depends on data, so a CUDA graph can capture it.
- Invalid logits, such as NaN, give valid places and meaningless counts. The caller checks with ``are_valid_rows``.
"""

from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.sampling.exponential import EXPONENT_SHIFT, LOWEST, reduce_range
from dspark.sampling.row import MASS

LEAF = 128
LANES = 8
"""The order of numpy's sum, which halves an array down to `LEAF` values and adds those in `LANES` partial sums."""


class DrawnRows(NamedTuple):
    """The results of `top_k_rows`, of `draw`, and of `are_valid_rows`. The last may be integers."""

    places: Tensor
    counts: Tensor
    drawn_places: Tensor
    is_valid: Tensor


def draw_top_k(logits: Tensor, temperatures: Tensor, entries: Tensor, words: Tensor, width: int) -> DrawnRows:
    """Compute each row's top-k draft distribution, and sample it with the row's random word."""
    places, counts = top_k_rows(logits, temperatures, entries, width)
    return DrawnRows(places, counts, draw(places, counts, words), are_valid_rows(logits))


def are_valid_rows(logits: Tensor) -> Tensor:
    """Return whether each row of float32[rows, n] defines a distribution: it has a finite maximum and no NaN."""
    return logits.amax(1).isfinite()


def top_k_places(logits: Tensor, count: int) -> Tensor:
    """Return the places [rows, count] of each row's largest logits, the largest first, ties to the lowest place."""
    bits = (logits + 0.0).view(torch.int32)  # the sum turns -0.0 into the 0.0 that it equals
    # Flip the magnitude bits of negative floats, so that the integers sort as the floats do.
    sortable_bits = bits ^ ((bits >> 31) & 0x7FFFFFFF)
    # `topk` breaks ties arbitrarily, so the place goes into the low bits and makes every key unique.
    keys = (sortable_bits.long() << 32) - torch.arange(logits.shape[1], device=logits.device)
    return keys.topk(count).indices


def top_k_rows(logits: Tensor, temperatures: Tensor, entries: Tensor, width: int) -> tuple[Tensor, Tensor]:
    """Compute each row's top-k draft distribution, as places and counts, both int64[rows, width].

    A row's places ascend, and zero counts pad it.

    Args:
        logits: float32[rows, n], before the temperature; ``-inf`` masks a token.
        temperatures: float64[rows], above 0.
        entries: int64[rows], each row's k, which is at most ``width`` <= n.
    """
    length = logits.shape[1]
    places = top_k_places(logits, width)
    values = logits.gather(1, places)
    is_kept = (torch.arange(width, device=logits.device) < entries[:, None]) & (values > -torch.inf)
    shifted = (values.double() - values[:, :1].double()) / temperatures[:, None]
    place_order = torch.where(is_kept, places, places + length).argsort(dim=1)  # kept places first, ascending
    weights = _exponentials(torch.where(is_kept, shifted, -torch.inf).gather(1, place_order))
    scaled = weights / _ordered_sum(weights, is_kept.sum(1)) * MASS
    # Round down, and add 1 to the largest remainders until the counts sum to MASS.
    floors = scaled.floor()
    counts = floors.long()
    by_remainder = (floors - scaled).argsort(dim=1, stable=True)
    is_rounded_up = torch.arange(width, device=logits.device) < MASS - counts.sum(1, keepdim=True)
    return places.gather(1, place_order), counts.scatter_add_(1, by_remainder, is_rounded_up.long())


def draw(places: Tensor, counts: Tensor, words: Tensor) -> Tensor:
    """Sample each row: return the first place whose cumulative count exceeds its 24-bit random word."""
    entry_indices = (counts.cumsum(1) <= words[:, None]).sum(1, keepdim=True)
    return places.gather(1, entry_indices.clamp_(max=places.shape[1] - 1))[:, 0]


def _exponentials(values: Tensor) -> Tensor:
    """Return ``exponential.exponentiate`` of the values, bit for bit."""
    series, shifted = reduce_range(values.clamp(min=LOWEST))
    bits: Tensor = series.view(torch.int64) + (shifted.view(torch.int64) << EXPONENT_SHIFT)
    return bits.view(torch.float64).masked_fill_(values < LOWEST, 0.0)


def _ordered_sum(weights: Tensor, lengths: Tensor) -> Tensor:
    """Return the ``numpy.sum`` of the first `lengths` weights of each row, bit for bit, as [rows, 1].

    Shapes must not depend on data, so all rows use the summation tree of the longest row. A shorter row adds zeros.
    """
    starts = torch.zeros_like(lengths)[:, None]
    lengths = lengths[:, None]
    max_length = weights.shape[1]
    while max_length > LEAF:
        left_lengths = torch.where(lengths > LEAF, lengths // (2 * LANES) * LANES, lengths)
        starts = torch.stack([starts, starts + left_lengths], dim=2).flatten(1)
        lengths = torch.stack([left_lengths, lengths - left_lengths], dim=2).flatten(1)
        max_length = max_length // 2 + LANES
    padded = F.pad(weights, (0, 1))

    def gather_runs(run_starts: Tensor, run_lengths: Tensor, max_run_length: int) -> Tensor:
        steps = torch.arange(max_run_length, device=weights.device)
        places = torch.where(steps < run_lengths[..., None], run_starts[..., None] + steps, weights.shape[1])
        return padded.gather(1, places.flatten(1)).view_as(places)

    # Within a leaf, numpy adds whole groups of `LANES` values lane by lane, then the lanes, and then the leftover.
    leftover_lengths = lengths % LANES
    groups = min(LEAF, weights.shape[1] + LANES - 1) // LANES
    lane_lengths = lengths - leftover_lengths
    grouped = gather_runs(starts, lane_lengths, groups * LANES).view(*starts.shape, groups, LANES)
    first_group, *later_groups = grouped.unbind(2)
    leaf_sums = _halving_sum(sum(later_groups, first_group))[..., 0]
    leftovers = gather_runs(starts + lane_lengths, leftover_lengths, LANES - 1).unbind(2)
    return _halving_sum(sum(leftovers, leaf_sums))


def _halving_sum(values: Tensor) -> Tensor:
    """Add neighbours along the last axis, whose length is a power of two, until one value is left."""
    while values.shape[-1] > 1:
        values = values[..., ::2] + values[..., 1::2]
    return values
