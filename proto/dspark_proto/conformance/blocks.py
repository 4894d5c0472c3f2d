"""Edits the bytes of a drafter's reply, so that conformance cases and mutants can send invalid rows.

A reply has one row per drafted token. Its *block* is three consecutive arrays: a 16-byte record for each row, the rows'
token ids, and their probabilities q. Each q is an integer *count* divided by 2^24.

The record's layout repeats SPEC.md 7.5, and the rest follows `rows.ReplyLayout`.
"""

from copy import replace
from dataclasses import dataclass
from struct import Struct

from ..bodies import describe
from ..checksums import body_checksum, crc32c
from ..frame import encode_frame
from ..messages import Row
from ..prefix import Key
from ..registry import Representation
from ..rows import ReplyLayout
from .as_drafter import ValidReply
from .drafted_rows import TOTAL, one_hot, pack

_INT32 = Struct("<i")
_UINT32 = Struct("<I")
_FLOAT32 = Struct("<f")
# A record is four 32-bit fields, of which the first is the drafted token.
_RECORD_BYTES = 16
_ENTRY_COUNT_OFFSET = 4
_CRC_OFFSET = 8
_CONFIDENCE_OFFSET = 12


@dataclass
class EditableReply:
    """A reply's block, with accessors. A ``row`` is the index of a draft, and a ``column`` an entry within its row."""

    data: bytearray
    layout: ReplyLayout
    vocab_size: int

    def token(self, row: int) -> int:
        return int(_INT32.unpack_from(self.data, row * _RECORD_BYTES)[0])

    def set_token(self, row: int, value: int) -> None:
        _INT32.pack_into(self.data, row * _RECORD_BYTES, value)

    def set_entry_count(self, row: int, value: int) -> None:
        _UINT32.pack_into(self.data, row * _RECORD_BYTES + _ENTRY_COUNT_OFFSET, value)

    def set_confidence(self, row: int, value: int) -> None:
        _UINT32.pack_into(self.data, row * _RECORD_BYTES + _CONFIDENCE_OFFSET, value)

    def set_crc(self, row: int, value: int) -> None:
        _UINT32.pack_into(self.data, row * _RECORD_BYTES + _CRC_OFFSET, value)

    def _entry_offset(self, offset: int, row: int, column: int) -> int:
        return offset + (row * self.layout.width + column) * 4

    def id(self, row: int, column: int) -> int:
        """Return the token id of an entry."""
        return int(_INT32.unpack_from(self.data, self._entry_offset(self.layout.ids_offset, row, column))[0])

    def set_id(self, row: int, column: int, value: int) -> None:
        _INT32.pack_into(self.data, self._entry_offset(self.layout.ids_offset, row, column), value)

    def count(self, row: int, column: int) -> int:
        """Return an entry's q times 2^24."""
        offset = self._entry_offset(self.layout.q_offset, row, column)
        return int(_FLOAT32.unpack_from(self.data, offset)[0] * TOTAL)

    def set_count(self, row: int, column: int, value: float) -> None:
        """Set q to ``value`` / 2^24."""
        _FLOAT32.pack_into(self.data, self._entry_offset(self.layout.q_offset, row, column), value / TOTAL)

    def set_q_bits(self, row: int, column: int, value: int) -> None:
        """Set the raw float32 bits of an entry's q."""
        _UINT32.pack_into(self.data, self._entry_offset(self.layout.q_offset, row, column), value)

    def q_bits(self, row: int, column: int) -> int:
        """Return the raw float32 bits of an entry's q."""
        return int(_UINT32.unpack_from(self.data, self._entry_offset(self.layout.q_offset, row, column))[0])

    def set_all_drafts(self, token: int) -> None:
        """Make every row a one-hot draft of ``token``."""
        packed = pack([one_hot(token)] * self.layout.depth, self.layout.support, self.vocab_size)
        self.data[self.layout.ids_offset :] = packed.ids + packed.q
        for row, entry_count in enumerate(packed.entries):
            self.set_token(row, token)
            self.set_entry_count(row, entry_count)

    def recompute_crcs(self) -> None:
        """Recompute each row's CRC, which covers the rest of its record, its ids and its q (REQ-ROW-3)."""
        for row in range(self.layout.depth):
            (start, _), *spans = self.layout.spans(row, 1)
            record = self.data[start : start + _RECORD_BYTES]
            crc = crc32c(bytes(record[:_CRC_OFFSET] + record[_CONFIDENCE_OFFSET:]))
            for offset, length in spans:
                crc = crc32c(bytes(self.data[offset : offset + length]), crc)
            self.set_crc(row, crc)


def layout_of(row: Row, vocab_size: int) -> ReplyLayout:
    return ReplyLayout(row.depth, row.support, vocab_size, row.representation is Representation.TOKENS)


def editable_copy(reply: ValidReply, vocab_size: int) -> EditableReply:
    layout = layout_of(reply.row, vocab_size)
    return EditableReply(bytearray(b"".join(reply.bodies)), layout, vocab_size)


def encode_other_drafts(reply: ValidReply, token: int, vocab_size: int) -> tuple[bytes, bytes]:
    """Encode a different valid reply to the same round, in which every draft is ``token``."""
    block = editable_copy(reply, vocab_size)
    block.set_all_drafts(token)
    block.recompute_crcs()
    return encode_edited(reply, block)


def encode_edited(reply: ValidReply, block: EditableReply) -> tuple[bytes, bytes]:
    """Encode the reply's ROW and COMPLETION around an edited block, with correct checksums."""
    checksum = body_checksum(reply.row.bodies[0].checksum_kind, bytes(block.data))
    return encode_rows(reply.row, reply.key, block.data, block.layout), reply.with_completion(reply_checksum=checksum)


def encode_rows(row: Row, key: Key, data: bytes | bytearray, layout: ReplyLayout) -> bytes:
    """Encode a ROW whose bodies are its rows of the block ``data``, with correct descriptors."""
    bodies = [bytes(data[start : start + length]) for start, length in layout.spans(row.first_row, row.row_count)]
    descriptors = tuple(
        describe(old.kind, old.dtype, row.row_count, old.entries, body, old.checksum_kind)
        for old, body in zip(row.bodies, bodies, strict=True)
    )
    return bytes(encode_frame(replace(row, bodies=descriptors), key, bodies))


def encode_row_by_row(row: Row, key: Key, data: bytes, layout: ReplyLayout) -> list[bytes]:
    """Encode the block ``data`` as one ROW for each of its rows."""
    return [encode_rows(replace(row, first_row=index, row_count=1), key, data, layout) for index in range(layout.depth)]
