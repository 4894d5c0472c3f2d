"""Checks in plain Python that the draft distributions in a reply are valid (REQ-ROW-1, -2 and -7 in SPEC.md).

A row of q is valid (*dyadic*) if each probability is an integer *count* over 2^24, and the counts add up to exactly
2^24. The drafted token's count must not be 0. A sparse row has up to `support` entries with nonzero counts and strictly
ascending token ids, and is padded with zeros. A dense row has a q for every token.

Values are compared as integers, never with a tolerance, and nothing is repaired. This is for tools and small replies.
The serving path has its own vectorised check.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from struct import Struct, unpack_from
from typing import Final

from ..buffers import Buffer
from ..rows import ENTRY_BYTES, RECORD_BYTES, ReplyLayout

MASS: Final = 2**24
"""The sum of a row's counts, which stands for probability 1."""
INVALID_COUNT: Final = -1
_SIGN_BIT: Final = 0x8000_0000
_TOKEN_AND_ENTRIES: Final = Struct("<iI")
"""The first two fields of a row's record: the drafted token, and the number of entries."""


@dataclass(frozen=True, slots=True)
class DecodedRow:
    """A decoded row: the drafted token, the entries' token ids, and their counts, which may be `INVALID_COUNT`."""

    token: int
    ids: Sequence[int]
    counts: tuple[int, ...]


def read_rows(block: Buffer, layout: ReplyLayout) -> Iterator[DecodedRow]:
    """Yield the rows of a reply's ``block`` (records, ids and q, joined), whose records have been checked."""
    for index in range(layout.depth):
        token, entries = _TOKEN_AND_ENTRIES.unpack_from(block, index * RECORD_BYTES)
        if layout.tokens_only:
            yield DecodedRow(token, (token,), (MASS,))
            continue
        _record_span, *id_spans, (q_offset, _) = layout.spans(index, 1)  # (offset, length) each; dense rows have no ids
        ids: Sequence[int] = unpack_from(f"<{entries}i", block, id_spans[0][0]) if id_spans else range(entries)
        q_bits = unpack_from(f"<{entries}I", block, q_offset)
        count_by_bits = {bits: _count(bits) for bits in set(q_bits)}  # a dense row has few distinct values
        yield DecodedRow(token, ids, tuple(map(count_by_bits.__getitem__, q_bits)))


def row_fault(block: Buffer, layout: ReplyLayout, vocab_size: int) -> str:
    """Describe the fault of the first invalid row, or return an empty string. The text never quotes the data.

    ``block`` is a whole reply, and the numbers of entries in its records must already be in range.
    """
    for index, row in enumerate(read_rows(block, layout)):
        fault = _padding_fault(block, layout, index, len(row.ids))
        fault = fault or _distribution_fault(row, vocab_size, sparse=bool(layout.support))
        if fault:
            return f"row {index}: {fault}"
    return ""


def _distribution_fault(row: DecodedRow, vocab_size: int, sparse: bool) -> str:
    if sparse and any(not 0 <= token < vocab_size for token in row.ids):
        return "an id is not below the vocabulary size"
    if sparse and any(left >= right for left, right in pairwise(row.ids)):
        return "ids are not strictly ascending"
    if min(row.counts, default=0) < 0:
        return "a q is not a multiple of 2^-24 between 0 and 1"
    if sparse and 0 in row.counts:
        return "an entry has count 0"
    if sum(row.counts) != MASS:
        return "the counts do not sum to 2^24"
    drafted_token_count = row.token in row.ids and row.counts[row.ids.index(row.token)]
    return "" if drafted_token_count else "the drafted token has count 0"


def _padding_fault(block: Buffer, layout: ReplyLayout, index: int, entries: int) -> str:
    """Describe the fault if a row's padding has any bit set."""
    used_bytes = entries * ENTRY_BYTES
    for offset, length in layout.spans(index, 1)[1:]:
        if any(memoryview(block)[offset + used_bytes : offset + length]):
            return "an entry beyond the row's entries is not zero"
    return ""


def _count(bits: int) -> int:
    """Return q * 2^24 for the float32 bits of q, or `INVALID_COUNT` if that is -0.0 or no integer from 0 to 2^24."""
    exponent = bits >> 23
    fraction = bits & 0x7F_FFFF
    if bits == 0:
        return 0
    # A normal number is (2^23 + fraction) * 2^(exponent - 150); times 2^24 the last factor is 2^(exponent - 126).
    shift = exponent - 126
    if bits >= _SIGN_BIT or exponent == 0 or shift > 1:
        return INVALID_COUNT
    significand = (1 << 23) + fraction
    if shift >= 0:
        count = significand << shift
    else:
        count = significand >> -shift
        if count << -shift != significand:
            return INVALID_COUNT
    return count if count <= MASS else INVALID_COUNT
