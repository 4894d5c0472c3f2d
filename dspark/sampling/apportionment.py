"""Turns draft logits into integer probabilities: top-k selection, an FP64 softmax, and largest-remainder rounding.

A *row* is the draft distribution at one position. Its *support* is the set of tokens that it lists, and their
probabilities are *counts* that sum to exactly `MASS` (2**24). The verifier can then use the very distribution that the
drafter drew from. The *leftover* is what is still missing from `MASS` after each count has been rounded down.

Invariants:

- Weights are FP64: FP32 softmax weights leave an impossible leftover in some rows.
- Ties (support selection, largest remainders) go to the lowest index, and index order is id order.
- A batch of rows gives exactly the counts that each row gives alone.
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


def softmax64_rows(logits: NDArray[np.floating], temperatures: Float64s) -> Float64s:
    """Return the ``softmax64`` of every row of logits[rows, n] at that row's temperature > 0, bit for bit."""
    weights: Float64s = np.subtract(logits, logits.max(axis=1, keepdims=True), dtype=np.float64)
    apply_temperature(weights, temperatures[:, np.newaxis])
    exponentiate(weights)
    weights /= weights.sum(axis=1, keepdims=True)
    return weights


def apply_temperature(shifted: Float64s, temperature: float | Float64s) -> None:
    """Divide logits whose maximum is 0 by a positive temperature, in place. An overflow correctly gives ``-inf``."""
    with np.errstate(over="ignore"):
        np.divide(shifted, temperature, out=shifted)


def allocate(weights: Float64s, mass: int = MASS) -> Int64s:
    """Round normalised FP64 weights to counts int64[n] that sum to ``mass``. Raises RowError.

    Each count is rounded down, and those with the largest remainders then get 1 more. Index order must be id order.
    For normalised weights the leftover is between 0 and the number of nonzero remainders, so any other is refused.
    """
    counts: Int64s = allocate_rows(weights[np.newaxis], mass)[0]
    return counts


def allocate_rows(weights: Float64s, mass: int = MASS) -> Int64s:
    """Apply ``allocate`` to every row of weights[rows, n]. Raises RowError for a faulty row."""
    counts = kernels.allocate(weights, mass)
    return _allocate_rows_in_numpy(weights, mass) if counts is None else counts


def _allocate_rows_in_numpy(weights: Float64s, mass: int) -> Int64s:
    scaled = weights * mass
    lowest = scaled.min(axis=1, initial=0)
    highest = scaled.max(axis=1, initial=0)
    is_valid = (lowest >= 0) & (highest > 0) & (highest <= mass + 1)
    if not is_valid.all():
        _refuse_weights(weights[is_valid.argmin()])
    floors = np.floor(scaled)
    remainders = scaled - floors
    counts = floors.astype(np.int64)
    leftovers = mass - counts.sum(axis=1)
    is_bad_leftover = (leftovers < 0) | (leftovers > np.count_nonzero(remainders, axis=1))
    if is_bad_leftover.any():
        raise RowError(
            RowFault.LEFTOVER, f"{leftovers[is_bad_leftover.argmax()]} of {mass} tickets left over; normalise in FP64"
        )
    _distribute_leftovers(counts, remainders, leftovers)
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


def _distribute_leftovers(counts: Int64s, remainders: Float64s, leftovers: Int64s) -> None:
    """Add 1 to the counts with the ``leftovers`` largest remainders of each row. Long rows avoid a full sort."""
    if counts.shape[1] <= _SHORT_ROW:
        order = np.argsort(-remainders, axis=1, kind="stable")
        row, rank = np.nonzero(np.arange(counts.shape[1]) < leftovers[:, np.newaxis])
        counts[row, order[row, rank]] += 1
        return
    for row_counts, row_remainders, leftover in zip(counts, remainders, leftovers.tolist(), strict=True):
        if leftover:
            row_counts[_largest_remainder_indices(row_remainders, leftover)] += 1


def _largest_remainder_indices(remainders: Float64s, how_many: int) -> NDArray[np.intp]:
    """Return the indices of the ``how_many`` >= 1 largest values. Ties go to the lowest index."""
    cut = remainders.size - how_many
    threshold = np.partition(remainders, cut)[cut]
    above = np.flatnonzero(remainders > threshold)
    ties = np.flatnonzero(remainders == threshold)
    return np.concatenate((above, ties[: how_many - above.size]))


def top_indices(values: NDArray[np.floating], how_many: int) -> NDArray[np.intp]:
    """Return the ascending indices of the ``how_many`` largest values above ``-inf``. Ties go to the lowest index."""
    indices, index_counts = top_indices_rows(values[np.newaxis], how_many)
    return indices[0, : index_counts[0]].astype(np.intp, copy=False)


def top_indices_rows(values: NDArray[np.floating], how_many: int) -> tuple[Int64s, Int64s]:
    """Apply ``top_indices`` to every row of values[rows, n].

    Return the indices as int64[rows, min(how_many, n)], and the number of valid indices in each row. A row has fewer
    only if too few of its values are above ``-inf``.
    """
    native_result = kernels.top(values, how_many)
    if native_result is not None:
        return native_result
    padded_indices = np.zeros((values.shape[0], min(how_many, values.shape[1])), dtype=np.int64)
    index_counts = np.zeros(values.shape[0], dtype=np.int64)
    for row, row_values in enumerate(values):
        indices = _top_indices_in_numpy(row_values, how_many)
        padded_indices[row, : indices.size] = indices
        index_counts[row] = indices.size
    return padded_indices, index_counts


def _top_indices_in_numpy(values: NDArray[np.floating], how_many: int) -> NDArray[np.intp]:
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
