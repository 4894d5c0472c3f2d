"""Collective operations for sampling from logits that are split over tensor-parallel ranks.

Floating-point sums depend on their order, and a sample must not depend on the number of ranks. So a backend provides
only all-gather and broadcast, and never adds. This module alone fixes the order of additions across ranks.

Invariants:
- All ranks make the same calls in the same order, with arrays of one shape and dtype. So a backend needs no exchange of
  sizes. No branch depends on a rank, and values that steer a branch come out of a collective.
- Results are in rank order and equal on all ranks, bit for bit.
- A reduction is a gather, followed by the same arithmetic on every rank. ``split_sums`` adds in the order in which
  numpy adds the whole vector, so a softmax has the same normaliser whether its logits are split or not.

Source: numpy's pairwise summation (``numpy/_core/src/umath/loops_utils.h.src``).
"""

from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Protocol

import numpy as np

from dspark.sampling.row import Float64s, Int64s

# numpy's pairwise sum halves a range until it has at most `_LEAF` values. A left half is a multiple of `_UNROLL`.
_LEAF = 128
_UNROLL = 8


class SamplingRankGroup(Protocol):
    """The ranks that take part, seen from one of them. Arrays are int64 or float64 and may hold infinities and NaN."""

    @property
    def rank(self) -> int: ...

    @property
    def size(self) -> int: ...

    def all_gather[Numbers: (Int64s, Float64s)](self, values: Numbers) -> Numbers:
        """Return the arrays of all ranks, stacked in rank order as [size, *shape]."""

    def broadcast[Numbers: (Int64s, Float64s)](self, values: Numbers, source: int) -> Numbers:
        """Return the array of rank ``source``. Other ranks pass a placeholder of the same shape and dtype."""


def gather_each[Numbers: (Int64s, Float64s)](group: SamplingRankGroup, arrays: Sequence[Numbers]) -> list[Numbers]:
    """All-gather several vectors in one collective. Return [size, length] for each."""
    if not arrays:
        return []
    gathered = group.all_gather(np.concatenate(arrays))
    return [gathered[:, start:stop] for start, stop in pairwise(accumulate(map(len, arrays), initial=0))]


def split_sums(group: SamplingRankGroup, parts: Sequence[Float64s], all_bounds: Sequence[Sequence[int]]) -> list[float]:
    """Sum several finite vectors that are split over the ranks, with the bits of numpy's sum of each whole vector.

    The tree of numpy's pairwise sum depends on the length alone. Each rank adds the subtrees that are within its part.
    A leaf that spans two ranks is sent value by value, at most 128 for each boundary. All this takes one collective.

    ``parts`` holds this rank's part of each vector, which may be empty. ``all_bounds`` holds, for each vector, the
    index at which each rank's part begins, followed by the vector's length.
    """
    messages = []
    for part, bounds in zip(parts, all_bounds, strict=True):
        local_range = range(bounds[group.rank], bounds[group.rank + 1])
        sums = [
            part[start - local_range.start : stop - local_range.start].sum() if start in local_range else 0.0
            for start, stop in _pieces(0, bounds[-1], bounds)
        ]
        messages.append(np.array(sums, np.float64))
    # Each piece's sum comes from one rank and is zero on the others, so adding over the ranks does not round.
    return [
        _combine_piece_sums(0, bounds[-1], bounds, iter(gathered.sum(axis=0).tolist()))
        for gathered, bounds in zip(gather_each(group, messages), all_bounds, strict=True)
    ]


def _pieces(start: int, stop: int, bounds: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield the largest subtrees that are each on one rank, left to right. A leaf on two ranks gives single values."""
    if not _crosses_bound(start, stop, bounds):
        yield start, stop
    elif stop - start <= _LEAF:
        yield from ((place, place + 1) for place in range(start, stop))
    else:
        middle = _middle(start, stop)
        yield from _pieces(start, middle, bounds)
        yield from _pieces(middle, stop, bounds)


def _combine_piece_sums(start: int, stop: int, bounds: Sequence[int], pieces: Iterator[float]) -> float:
    """Add the sums of the ``_pieces`` in the order of numpy's tree."""
    if not _crosses_bound(start, stop, bounds):
        return next(pieces)
    if stop - start <= _LEAF:
        return float(np.fromiter(pieces, dtype=np.float64, count=stop - start).sum())
    middle = _middle(start, stop)
    left = _combine_piece_sums(start, middle, bounds, pieces)
    return left + _combine_piece_sums(middle, stop, bounds, pieces)


def _crosses_bound(start: int, stop: int, bounds: Sequence[int]) -> bool:
    return any(start < bound < stop for bound in bounds)


def _middle(start: int, stop: int) -> int:
    half = (stop - start) // 2
    return start + half - half % _UNROLL
