"""Defines the byte layout of a drafter's reply, and checks its structure (SPEC.md 7.5).

A reply has ``depth`` *rows*, one per draft. It is one contiguous little-endian *block*:

- RECORDS [depth, 16 B]: token i32 | used entries u32 | row crc32c u32 | confidence u32, in units of 2^-24. The CRC
  covers the rest of the record, and the row's ids and q.
- IDS int32 [depth, support]: the tokens of each draft distribution, padded with zeros.
- Q float32 [depth, support]: their probabilities q, each an integer count over 2^24.

Dense rows (support 0) have no IDS, and a Q for the whole vocabulary. Version 1 has only RECORDS, with q = 1 implied.
The block's size never depends on what was drafted. Sizes, ranges and CRCs are checked here. The verifier's sampler
checks that each row is a distribution.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from struct import Struct, pack
from typing import Final, NamedTuple

from .buffers import Buffer, aligned, byte_view
from .checksums import crc32c
from .errors import LocalProtocolError, RemoteProtocolError
from .limits import CONFIDENCE_MAX, DEPTH_MAX, ROW_CHUNK_BYTES, VOCAB_MAX
from .registry import BodyKind, Dtype, ErrorCode, Representation

RECORD_BYTES: Final = 16
ENTRY_BYTES: Final = 4

_RECORD: Final = Struct("<iIII")
_UNDER_CRC: Final = Struct("<iII")  # a record without its CRC
_FLOAT32_ONE: Final = pack("<f", 1.0)

type Columns = tuple[Sequence[int], ...]
"""The tokens, the entry counts and the confidences of some rows, in this order."""

type BodyShape = tuple[BodyKind, Dtype, int, int, int]
"""(kind, dtype, rows, entries, bytes) of a body, as its descriptor must show it."""


class RowRecords(NamedTuple):
    """The decoded records of a reply, with one value per draft. ``confidences`` are in units of 2^-24."""

    tokens: tuple[int, ...]
    entries: tuple[int, ...]
    confidences: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ReplyLayout:
    """The byte layout of a reply with ``depth`` rows of ``support`` entries, or at support 0 of ``vocab_size``.

    With ``tokens_only`` (version 1), the reply has only records. The other fields are derived once, since every frame
    needs them. ``width`` is the number of values in a row's q, and ``row_bytes`` their size.
    """

    depth: int
    support: int
    vocab_size: int = 0
    tokens_only: bool = False
    representation: Representation = field(init=False, repr=False, compare=False)
    width: int = field(init=False, repr=False, compare=False)
    ids_row_bytes: int = field(init=False, repr=False, compare=False)
    row_bytes: int = field(init=False, repr=False, compare=False)
    ids_offset: int = field(init=False, repr=False, compare=False)
    q_offset: int = field(init=False, repr=False, compare=False)
    total_bytes: int = field(init=False, repr=False, compare=False)
    certain: tuple[int, ...] = field(init=False, repr=False, compare=False)  # the confidences if none are given

    def __post_init__(self) -> None:
        width = self.support or self.vocab_size
        representation = Representation.SPARSE if self.support else Representation.DENSE
        ids_row_bytes = 0 if self.tokens_only else self.support * ENTRY_BYTES
        q_row_bytes = 0 if self.tokens_only else width * ENTRY_BYTES
        ids_offset = self.depth * RECORD_BYTES
        q_offset = ids_offset + self.depth * ids_row_bytes
        for name, value in (
            ("representation", Representation.TOKENS if self.tokens_only else representation),
            ("width", width),
            ("ids_row_bytes", ids_row_bytes),
            ("row_bytes", q_row_bytes),
            ("ids_offset", ids_offset),
            ("q_offset", q_offset),
            ("total_bytes", q_offset + self.depth * q_row_bytes),
            ("certain", (CONFIDENCE_MAX,) * self.depth),
        ):
            object.__setattr__(self, name, value)

    @property
    def rows_per_frame(self) -> int:
        """The number of rows in one ROW frame: as many as fit into ``ROW_CHUNK_BYTES``, and at least one."""
        return max(1, ROW_CHUNK_BYTES // (RECORD_BYTES + self.ids_row_bytes + self.row_bytes))

    def spans(self, first_row: int, row_count: int) -> tuple[tuple[int, int], ...]:
        """Return the offset and the size in the block of each body of a ROW frame with these rows."""
        ids_row_bytes = self.ids_row_bytes
        q_row_bytes = self.row_bytes
        records_span = (first_row * RECORD_BYTES, row_count * RECORD_BYTES)
        if self.tokens_only:
            return (records_span,)
        q_span = (self.q_offset + first_row * q_row_bytes, row_count * q_row_bytes)
        if not self.support:
            return records_span, q_span
        return records_span, (self.ids_offset + first_row * ids_row_bytes, row_count * ids_row_bytes), q_span

    def shapes(self, row_count: int) -> tuple[BodyShape, ...]:
        """Return the shapes that the bodies of a ROW frame with ``row_count`` rows must have."""
        shapes = body_shapes(row_count, self.support, self.vocab_size)
        return shapes[:1] if self.tokens_only else shapes

    def body_bytes(self, row_count: int) -> int:
        """Bytes of the bodies of a ROW of ``row_count`` rows, padding included."""
        return sum(aligned(length) for *_, length in self.shapes(row_count))


@lru_cache(maxsize=DEPTH_MAX * 6)
def body_shapes(row_count: int, support: int, vocab_size: int = 0) -> tuple[BodyShape, ...]:
    """Return the shapes of a ROW's bodies RECORDS, IDS and Q. Dense rows (support 0) have no IDS."""
    records = BodyKind.RECORDS, Dtype.BYTES, row_count, RECORD_BYTES, row_count * RECORD_BYTES
    width = support or vocab_size
    q = BodyKind.Q, Dtype.FP32, row_count, width, row_count * width * ENTRY_BYTES
    if not support:
        return records, q
    return records, (BodyKind.IDS, Dtype.INT32, row_count, support, row_count * support * ENTRY_BYTES), q


def checked_arrays(
    layout: ReplyLayout,
    tokens: Sequence[int],
    entries: Sequence[int],
    ids: Buffer,
    q: Buffer,
    confidences: Sequence[int] | None,
) -> tuple[memoryview, memoryview, Columns]:
    """Check the sizes of a reply's arrays. Return the bytes of ids and q to send, and the records' columns.

    Raises :class:`LocalProtocolError` WRONG_SIZE, or BAD_ROW_RECORD if a version 1 reply is not one-hot.
    """
    ids_view = byte_view(ids)
    q_view = byte_view(q)
    if layout.tokens_only:
        _check_implied(tokens, ids_view, q_view)
        ids_view = q_view = ids_view[:0]
    columns = (tokens, entries, layout.certain if confidences is None else confidences)
    _check_sizes(layout, len(ids_view), len(q_view), columns)
    return ids_view, q_view, columns


def write_records(records: memoryview, ids: memoryview, q: memoryview, layout: ReplyLayout, columns: Columns) -> None:
    """Write the records of some rows of a reply into ``records``; their ids and q are in place.

    The columns must have passed :func:`check_columns`.
    """
    rows = list(zip(*columns, strict=True))
    for index, crc in enumerate(_row_crcs(ids, q, layout, rows)):
        token, entries, confidence = rows[index]
        _RECORD.pack_into(records, index * RECORD_BYTES, token, entries, crc, confidence)


def check_columns(layout: ReplyLayout, columns: Columns) -> None:
    """Raise :class:`LocalProtocolError` BAD_ROW_RECORD for a value that no record may have."""
    if not all(_in_range(layout, VOCAB_MAX + 1, *row) for row in zip(*columns, strict=True)):
        raise LocalProtocolError(ErrorCode.BAD_ROW_RECORD, "reply", "token, entries or confidence out of range")


def implied_entries(tokens: Sequence[int]) -> tuple[memoryview, memoryview]:
    """Return the ids int32 [depth, 1] and q float32 [depth, 1] of one-hot rows for these tokens."""
    depth = len(tokens)
    return memoryview(pack(f"<{depth}i", *tokens)), memoryview(_FLOAT32_ONE * depth)


def _check_implied(tokens: Sequence[int], ids: memoryview, q: memoryview) -> None:
    if max(tokens, default=0) > VOCAB_MAX or min(tokens, default=0) < 0 or (ids, q) != implied_entries(tokens):
        raise LocalProtocolError(ErrorCode.BAD_ROW_RECORD, "reply", "version 1 has rows of one entry: the token")


def _check_sizes(layout: ReplyLayout, ids_bytes: int, q_bytes: int, columns: tuple[Sequence[int], ...]) -> None:
    expected = layout.depth * layout.ids_row_bytes, layout.depth * layout.row_bytes
    if (ids_bytes, q_bytes) != expected or [len(column) for column in columns] != [layout.depth] * 3:
        raise LocalProtocolError(
            ErrorCode.WRONG_SIZE,
            "reply",
            f"needs {layout.depth} rows: {expected[0]} bytes of ids, {expected[1]} of q",
        )


def _in_range(layout: ReplyLayout, vocab_size: int, token: int, entries: int, confidence: int) -> bool:
    """Return whether a record's values are in range. A dense row must name all its values as entries."""
    min_entries = 1 if layout.support else layout.width
    return 0 <= token < vocab_size and min_entries <= entries <= layout.width and 0 <= confidence <= CONFIDENCE_MAX


def check_reply(block: memoryview, layout: ReplyLayout, vocab_size: int) -> RowRecords:
    """Check the CRC and the ranges of each row of a received reply, and return its records.

    Raises :class:`RemoteProtocolError` BAD_ROW_CRC, or BAD_ROW_RECORD for a value out of range.
    """
    raw_records = list(_RECORD.iter_unpack(block[: layout.ids_offset]))
    records = [(token, entries, confidence) for token, entries, _, confidence in raw_records]
    crcs = _row_crcs(block[layout.ids_offset : layout.q_offset], block[layout.q_offset :], layout, records)
    for (_, _, crc, _), record, expected_crc in zip(raw_records, records, crcs, strict=True):
        if crc != expected_crc:
            raise RemoteProtocolError(ErrorCode.BAD_ROW_CRC, "ROW.records")
        if not _in_range(layout, vocab_size, *record):
            raise RemoteProtocolError(ErrorCode.BAD_ROW_RECORD, "ROW.records")
    return RowRecords(*zip(*records, strict=True))


def _row_crcs(
    ids: memoryview, q: memoryview, layout: ReplyLayout, records: Iterable[tuple[int, int, int]]
) -> list[int]:
    """Return the CRC32C of each row, over (token, entries, confidence), then its ids, then its q."""
    ids_offset = q_offset = 0
    crcs = []
    for record in records:
        crc = crc32c(ids[ids_offset : ids_offset + layout.ids_row_bytes], crc32c(_UNDER_CRC.pack(*record)))
        crcs.append(crc32c(q[q_offset : q_offset + layout.row_bytes], crc))
        ids_offset += layout.ids_row_bytes
        q_offset += layout.row_bytes
    return crcs
