"""Builds the rows of the draft distribution q that the conformance harness and its reference drafter send.

A row belongs to one drafted position. Its float32 values are integer *counts* divided by 2^24, in ascending order of
token id, and the counts add up to exactly 2^24 (REQ-ROW-1 in SPEC.md). `codec_pipe.dyadic` checks such rows. This
module uses only the standard library.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from struct import Struct

TOTAL = 1 << 24
"""The sum of a row's counts, which stands for probability 1."""


@dataclass(frozen=True)
class DraftedRow:
    """One position's distribution, as ascending token ids with their counts, and the token that was drawn from it.

    ``confidence`` is the drafter's confidence in the token, where `TOTAL` stands for 1.
    """

    ids: tuple[int, ...]
    counts: tuple[int, ...]
    token: int
    confidence: int = TOTAL


@dataclass(frozen=True)
class RowArrays:
    """The arguments of `DrafterConnection.reply`. ``ids`` and ``q`` are raw [rows, support]; dense rows have no ids."""

    tokens: list[int]
    entries: list[int]
    ids: bytes
    q: bytes


def one_hot(token: int) -> DraftedRow:
    """Return a row with all probability on ``token``."""
    return DraftedRow((token,), (TOTAL,), token)


def filler(token: int) -> DraftedRow:
    """Return a padding row, which a drafter sends after it has stopped drafting early (REQ-FIL-1)."""
    return DraftedRow((token,), (TOTAL,), token, confidence=0)


def pack(rows: Sequence[DraftedRow], support: int, vocab_size: int) -> RowArrays:
    """Pack ``rows``, padded with zeros to ``support`` entries each. Support 0 means dense: an entry per token."""
    tokens = [row.token for row in rows]
    if support == 0:
        return RowArrays(tokens, [vocab_size] * len(rows), b"", b"".join(_dense(row, vocab_size) for row in rows))
    ids = bytearray()
    q = bytearray()
    int_row = Struct(f"<{support}i")
    float_row = Struct(f"<{support}f")
    for row in rows:
        padding = [0] * (support - len(row.ids))
        ids += int_row.pack(*row.ids, *padding)
        q += float_row.pack(*[count / TOTAL for count in row.counts], *padding)
    return RowArrays(tokens, [len(row.ids) for row in rows], bytes(ids), bytes(q))


def _dense(row: DraftedRow, vocab_size: int) -> bytes:
    values = [0.0] * vocab_size
    for token, count in zip(row.ids, row.counts, strict=True):
        values[token] = count / TOTAL
    return Struct(f"<{vocab_size}f").pack(*values)
