"""Builds, samples, packs and validates draft distributions whose probabilities are multiples of 2**-24.

Rejection sampling is exact only if the server holds the very distribution q that a draft token was drawn from. So a
worker rounds q to integer *counts* that sum to `MASS` (2**24), draws from the counts, and sends them. A row lists at
most `support` tokens (its *entries*), a top-k limit that both sides have agreed on. A worker's *reply* has a row for
each of its `depth` drafts.

Invariants:
- A row's ids are the target's token ids, strictly ascending. Each count is at least 1.
- Ties (in the top-k selection and among the remainders) go to the lowest id.
- An invalid row is refused with a `RowFault`, never clipped, repaired or renormalised.
- The received counts define q. They are never recomputed, because another drafter may round a count differently.

The row type is in ``row``, and the rounding in ``apportionment``. ``dense`` handles rows over the whole vocabulary.

Source: proto/SPEC.md, "q, p and lanes".
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from struct import pack
from typing import Any, NoReturn, overload

import numpy as np
from numpy.typing import NDArray

from dspark.native import kernels
from dspark.sampling.apportionment import (
    allocate,
    softmax64,
    top_indices,
)
from dspark.sampling.row import (
    MASS,
    Float32s,
    Int32s,
    Int64s,
    ProposalRow,
    RowError,
    RowFault,
    refuse_where,
)

# FP32 bit patterns, compared as unsigned integers.
_SIGN_BIT = 0x80000000
_EXPONENT_BITS = 0x7F800000
_SMALLEST_NORMAL_BITS = 0x00800000
_ONE_BITS = 0x3F800000
_PROBABILITY_PER_COUNT = np.array(1 / MASS, np.float32)
_PACKED_FP32_ONE = pack("<I", _ONE_BITS)


def sparse_row(logits: Float32s, ids: Int32s | None, temperature: float, support: int) -> ProposalRow:
    """Return the row of the ``support`` most likely draft tokens at the draft temperature.

    Args:
        logits: float32[V_draft], the drafter's final logits, before the temperature; ``-inf`` masks a token.
        ids: int32[V_draft], each logit's id in the target, strictly ascending. None means that they are the same.
        temperature: the draft temperature. 0 gives the row with only the argmax.

    Raises:
        RowError: ``not_finite``, ``zero_mass``, ``temperature`` or ``support``.
    """
    if ids_and_counts := kernels.sparse_row(logits, temperature, support, ids):
        return ProposalRow(*ids_and_counts)
    check_draft(logits, temperature)
    if support < 1:
        raise RowError(RowFault.SUPPORT, f"support {support}; a row needs at least one entry")
    if temperature == 0:
        peak_index = int(logits.argmax())
        return greedy_row(peak_index if ids is None else int(ids[peak_index]))
    top_places = top_indices(logits, support)
    counts = allocate(softmax64(logits[top_places], temperature))
    has_count = counts > 0
    if not has_count.all():
        top_places = top_places[has_count]
        counts = counts[has_count]
    return ProposalRow(top_places.astype(np.int32) if ids is None else ids[top_places], counts)


def check_draft(logits: Float32s, temperature: float) -> None:
    """Raise RowError if the draft logits float32[V_draft] or the draft temperature define no distribution."""
    peak = float(logits.max())
    if peak == -math.inf:
        raise RowError(RowFault.ZERO_MASS, "every draft logit is -inf")
    if not math.isfinite(peak):
        raise RowError(RowFault.NOT_FINITE, "draft logits hold NaN or +inf")
    if not 0 <= temperature < math.inf:
        raise RowError(RowFault.TEMPERATURE, f"draft temperature {temperature}; use a finite value >= 0")


def greedy_row(token: int) -> ProposalRow:
    """Return the row of a deterministic drafter: one entry that holds the whole mass."""
    return ProposalRow(np.array([token], dtype=np.int32), np.array([MASS], dtype=np.int64))


@dataclass(frozen=True, slots=True)
class OneHotRows(Sequence[ProposalRow]):
    """The ``greedy_row`` of each token. Rows are built lazily, because only rejection sampling reads them."""

    tokens: Sequence[int]

    def __len__(self) -> int:
        return len(self.tokens)

    @overload
    def __getitem__(self, index: int) -> ProposalRow: ...
    @overload
    def __getitem__(self, index: slice) -> OneHotRows: ...
    def __getitem__(self, index: int | slice) -> ProposalRow | OneHotRows:
        return OneHotRows(self.tokens[index]) if isinstance(index, slice) else greedy_row(self.tokens[index])

    def on_wire(self) -> tuple[list[int], bytes, bytes]:
        """Return the row lengths, the packed ids and the packed q that a reply has if each row is only its token."""
        depth = len(self.tokens)
        return [1] * depth, pack(f"<{depth}i", *self.tokens), _PACKED_FP32_ONE * depth


@dataclass(frozen=True, slots=True, eq=False)
class PaddedRows(Sequence[ProposalRow]):
    """The rows of a reply. `ids` and `counts` are [depth, support], padded with zeros after each row's `entries`.

    Each ``ProposalRow`` is built lazily, because ``audit`` reads the arrays, and half of the rows are never verified.
    """

    ids: Int32s
    counts: Int64s
    entries: list[int]

    def __len__(self) -> int:
        return len(self.entries)

    @overload
    def __getitem__(self, index: int) -> ProposalRow: ...
    @overload
    def __getitem__(self, index: slice) -> PaddedRows: ...
    def __getitem__(self, index: int | slice) -> ProposalRow | PaddedRows:
        if isinstance(index, slice):
            return PaddedRows(self.ids[index], self.counts[index], self.entries[index])
        entries = self.entries[index]
        return ProposalRow(self.ids[index, :entries], self.counts[index, :entries])


def draw(row: ProposalRow, u24: int) -> int:
    """Sample a token: return the first id whose cumulative count exceeds the 24-bit random number ``u24``."""
    if not 0 <= u24 < MASS:
        raise ValueError(f"u24={u24} is outside [0, 2**24)")
    if len(row) == 1:
        return int(row.ids[0])
    place = kernels.draw(row.counts, u24)
    if place is None:
        place = int(row.counts.cumsum().searchsorted(u24, side="right"))
    return row.ids.item(place)


def pack_rows(rows: Sequence[ProposalRow], support: int, ids_out: Int32s, q_out: Float32s, entries_out: Int32s) -> None:
    """Write rows into the preallocated arrays of a reply. Padding is zeroed, so a reused buffer leaks no old rows.

    `ids_out` and `q_out` are [depth, support], and `entries_out` is [depth], for each row's length.
    Raises RowError if arrays and rows disagree in shape, or a row exceeds the support.
    """
    expected_shape = (len(rows), support)
    if ids_out.shape != expected_shape or q_out.shape != expected_shape or entries_out.shape != expected_shape[:1]:
        raise RowError(RowFault.SHAPE, f"wire arrays must be [depth, support] = {list(expected_shape)}")
    if type(rows) is PaddedRows and rows.ids.shape == expected_shape:
        ids_out[...] = rows.ids
        q_out[...] = rows.counts
        entries_out[:] = rows.entries
        q_out *= _PROBABILITY_PER_COUNT
        return
    ids_out.fill(0)
    q_out.fill(0)
    for index, row in enumerate(rows):
        entries = len(row)
        if entries > support:
            raise RowError(RowFault.ENTRIES, f"row {index} has {entries} entries, support is {support}")
        ids_out[index, :entries] = row.ids
        q_out[index, :entries] = row.counts
        entries_out[index] = entries
    q_out *= _PROBABILITY_PER_COUNT


def validate_reply(
    tokens: Int32s, entries: Int32s, ids: Int32s, q: Float32s, vocab: int, depth: int, support: int
) -> PaddedRows:
    """Validate a whole reply, and return its rows. They are copies, so the receive buffer can be reused at once.

    `tokens` and `entries` are int32[depth]: the drafts and the rows' lengths. `ids` and `q` are [depth, support].

    Raises RowError with the first fault found, which means that the worker has a bug. The caller must stop using it,
    because a routine fallback that depends on drafted content would bias the output.
    """
    _check_arrays(tokens, entries, ids, q, depth, support)
    native_result = kernels.sparse_reply(tokens, entries, ids, q, vocab)
    ids, counts = _read_reply(tokens, entries, ids, q, vocab) if native_result is None else native_result
    return PaddedRows(ids, counts, entries.tolist())


def _read_reply(tokens: Int32s, entries: Int32s, ids: Int32s, q: Float32s, vocab: int) -> tuple[Int32s, Int64s]:
    """Validate a reply in numpy, and return copies of its ids and counts [depth, support]. Raises RowError."""
    support = ids.shape[1]
    refuse_where((entries < 1) | (entries > support), RowFault.ENTRIES, "entries")
    is_entry = np.arange(support) < entries[:, None]
    counts = probabilities_to_counts(q)
    refuse_where(~is_entry & ((counts | ids) != 0), RowFault.PADDING, "padding")
    refuse_where(is_entry & (counts == 0), RowFault.ZERO_COUNT, "q")
    refuse_where(counts.sum(axis=1) != MASS, RowFault.WRONG_SUM, "q")
    refuse_where((ids < 0) | (ids >= vocab), RowFault.ID_RANGE, "ids")
    refuse_where(is_entry[:, 1:] & (ids[:, 1:] <= ids[:, :-1]), RowFault.ID_ORDER, "ids")
    draft_has_count = (is_entry & (ids == tokens[:, None])).any(axis=1)
    refuse_where(~draft_has_count, RowFault.ZERO_AT_TOKEN, "tokens")
    return ids.copy(), counts


def _check_arrays(tokens: Int32s, entries: Int32s, ids: Int32s, q: Float32s, depth: int, support: int) -> None:
    check_array("tokens", tokens, np.int32, (depth,))
    check_array("entries", entries, np.int32, (depth,))
    check_array("ids", ids, np.int32, (depth, support))
    check_array("q", q, np.float32, (depth, support))


def check_array(name: str, array: NDArray[Any], dtype: type, shape: tuple[int, ...]) -> None:
    """Raise RowError unless an array of a reply has the negotiated dtype and shape."""
    if array.dtype != dtype or array.shape != shape:
        actual_type = f"{name} is {array.dtype}{list(array.shape)}"
        raise RowError(RowFault.SHAPE, f"{actual_type}, wanted {np.dtype(dtype)}{list(shape)}")


def probabilities_to_counts(q: Float32s) -> Int64s:
    """Convert received probabilities to counts. Raises RowError unless each is a count / 2**24."""
    bits = np.ascontiguousarray(q).view(np.uint32)
    if bits.max(initial=0) > _ONE_BITS:
        _refuse_bits(bits)
    scaled = q * np.float32(MASS)
    counts = scaled.astype(np.int64)
    # Bits, not values, decide what is zero: a thread may flush subnormals to zero (torch can switch that on).
    if (counts != scaled).any() or np.count_nonzero(counts) != np.count_nonzero(bits):
        _refuse_bits(bits)
    return counts


def _refuse_bits(bits: NDArray[np.uint32]) -> NoReturn:
    """Raise the RowError that names the fault of these FP32 bit patterns. As a float, -0.0 would equal 0.0."""
    refuse_where(bits == _SIGN_BIT, RowFault.NEGATIVE_ZERO, "q")
    refuse_where((bits & _EXPONENT_BITS) == _EXPONENT_BITS, RowFault.NOT_FINITE, "q")
    refuse_where(bits > _SIGN_BIT, RowFault.NEGATIVE, "q")
    refuse_where(bits > _ONE_BITS, RowFault.OVER_ONE, "q")
    refuse_where((bits < _SMALLEST_NORMAL_BITS) & (bits != 0), RowFault.SUBNORMAL, "q")
    raise RowError(RowFault.NOT_DYADIC, "q holds a value that is no multiple of 2**-24")
