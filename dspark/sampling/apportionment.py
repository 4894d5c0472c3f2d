"""Turns draft logits into integer probabilities: top-k selection, an FP64 softmax, and largest-remainder rounding.

A row's counts sum to exactly `MASS` (2**24). The verifier can then use the very distribution that the drafter drew
from. The *leftover* is what is still missing from `MASS` after each count has been rounded down.

Invariants:

- Weights are FP64: FP32 softmax weights leave an impossible leftover in some rows.
- Ties (support selection, largest remainders) go to the lowest index, and index order is id order.
- The numpy code here defines the result. ``dspark.native.kernels`` computes the same, faster, where it can.

Source: proto/SPEC.md, "q, p and lanes".
"""

from typing import NoReturn

import numpy as np
from numpy.typing import NDArray

from dspark.native import kernels
from dspark.sampling.exponential import exponentiate
from dspark.sampling.row import MASS, Float64s, Int64s, RowError, RowFault

# Below this length one stable sort is cheaper than a partition and its two scans.
_SHORT_ROW = 1024


def softmax64(logits: NDArray[np.floating], temperature: float = 1.0) -> Float64s:
    """Return the FP64 softmax at a temperature > 0. The logits may hold ``-inf``, but need a finite maximum.

    The maximum is subtracted before the division, so no temperature can overflow.
    """
    weights: Float64s = np.subtract(logits, logits.max(), dtype=np.float64)
    if temperature != 1.0:
        apply_temperature(weights, temperature)
    exponentiate(weights)
    weights /= weights.sum()
    return weights


def apply_temperature(shifted: Float64s, temperature: float) -> None:
    """Divide logits whose maximum is 0 by a positive temperature, in place. An overflow correctly gives ``-inf``."""
    with np.errstate(over="ignore"):
        np.divide(shifted, temperature, out=shifted)


def allocate(weights: Float64s, mass: int = MASS) -> Int64s:
    """Round normalised FP64 weights to counts int64[n] that sum to ``mass``. Raises RowError.

    Each count is rounded down, and those with the largest remainders then get 1 more. Index order must be id order.
    For normalised weights the leftover is between 0 and the number of nonzero remainders, so any other is refused.
    """
    if (native_counts := kernels.allocate(weights, mass)) is not None:
        return native_counts
    scaled = weights * mass
    if not (scaled.min(initial=0) >= 0 and 0 < scaled.max(initial=0) <= mass + 1):
        _refuse_weights(weights)
    floors = np.floor(scaled)
    remainders = scaled - floors
    counts = floors.astype(np.int64)
    leftover = mass - int(counts.sum())
    if not 0 <= leftover <= np.count_nonzero(remainders):
        raise RowError(RowFault.LEFTOVER, f"{leftover} of {mass} tickets left over; normalise in FP64")
    if leftover:
        counts[_largest_remainder_indices(remainders, leftover)] += 1
    return counts


def _refuse_weights(weights: Float64s) -> NoReturn:
    """Raise the RowError that says what is wrong with these weights."""
    if not np.isfinite(weights).all():
        raise RowError(RowFault.NOT_FINITE, "draft weights hold NaN or infinity")
    if (weights < 0).any():
        raise RowError(RowFault.NEGATIVE, f"draft weight at index {int(np.argmax(weights < 0))}")
    if not weights.any():
        raise RowError(RowFault.ZERO_MASS, "draft weights are all zero")
    raise RowError(RowFault.LEFTOVER, "a draft weight is above 1; normalise them in FP64")


def _largest_remainder_indices(remainders: Float64s, how_many: int) -> NDArray[np.intp]:
    """Return the indices of the ``how_many`` >= 1 largest values. Ties go to the lowest index."""
    if remainders.size <= _SHORT_ROW:
        return np.argsort(-remainders, kind="stable")[:how_many]
    cut = remainders.size - how_many
    threshold = np.partition(remainders, cut)[cut]
    above = np.flatnonzero(remainders > threshold)
    ties = np.flatnonzero(remainders == threshold)
    return np.concatenate((above, ties[: how_many - above.size]))


def top_indices(values: NDArray[np.floating], how_many: int) -> NDArray[np.intp]:
    """Return the ascending indices of the ``how_many`` largest values above ``-inf``. Ties go to the lowest index."""
    if (native_indices := kernels.top(values, how_many)) is not None:
        return native_indices.astype(np.intp, copy=False)
    if how_many >= values.size:
        return np.flatnonzero(values > -np.inf)
    cut = values.size - how_many
    threshold = np.partition(values, cut)[cut]
    if threshold == -np.inf:
        return np.flatnonzero(values > threshold)
    indices = np.flatnonzero(values >= threshold)
    surplus = indices.size - how_many
    if surplus:
        last_ties = np.flatnonzero(values[indices] == threshold)[-surplus:]
        indices = np.delete(indices, last_ties)
    return indices
