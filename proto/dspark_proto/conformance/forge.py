"""Forges invalid frames for conformance cases: one field is wrong, and everything around it is right.

A frame is a 48-byte header (the *prefix*), the *control* (the message's fields in msgpack), and raw *bodies*. The
prefix's layout is copied from SPEC.md 4.1 and not imported, so that a mistake in the codec's own table is found.
"""

from collections.abc import Sequence
from copy import replace
from struct import Struct
from typing import Any, Final

from ..bodies import BodyDescriptor
from ..buffers import Buffer, aligned
from ..canonical import Value, encode_canonical
from ..checksums import crc32c
from ..messages import Message
from ..prefix import NO_KEY, Key
from ..registry import MessageType

NEWER_TYPE: Final = max(MessageType) + 1
"""A message type that this version does not have."""
EMPTY_CONTROL: Final = b"\x90"
"""An empty msgpack array, which lacks the fields of every message type."""
INVALID_MSGPACK: Final = b"\xc1"

PREFIX: Final = Struct("<4sBBBBIHHQQIIII")
PREFIX_BYTES: Final = 48
PREFIX_CRC_OFFSET: Final = 44
MAJOR_BYTE, MINOR_BYTE, TYPE_BYTE, FLAGS_BYTE = range(4, 8)
# Each prefix field's offset and size, in bytes.
OFFSETS: Final = {
    "magic": (0, 4),
    "major": (4, 1),
    "minor": (5, 1),
    "type": (6, 1),
    "flags": (7, 1),
    "control_length": (8, 4),
    "body_count": (12, 2),
    "reserved": (14, 2),
    "body_length": (16, 8),
    "generation": (24, 8),
    "slot": (32, 4),
    "round": (36, 4),
    "control_crc": (40, 4),
    "prefix_crc": (44, 4),
}


def raw_frame(kind: int, control: bytes, key: Key = NO_KEY, bodies: Sequence[Buffer] = ()) -> bytes:
    """Build a frame of any type around any control bytes, with correct lengths and CRCs."""
    body_length = sum(aligned(len(body)) for body in bodies)
    version = 2, 0
    flags = 0
    lengths = len(control), len(bodies), 0, body_length  # the 0 is the reserved field
    head = PREFIX.pack(
        b"DSPK", *version, kind, flags, *lengths, key.generation, key.slot, key.round, crc32c(control), 0
    )
    padded_bodies = [bytes(body) + _padding(len(body)) for body in bodies]
    return b"".join([prefix_with_crc(head), control, _padding(PREFIX_BYTES + len(control)), *padded_bodies])


def sparse_reply_bytes(depth: int, support: int) -> int:
    """Return the size of a reply. Each draft has a 16-byte record, and a token id and a float32 for each entry."""
    return depth * (16 + 8 * support)


def encode_token_ids(tokens: Sequence[int]) -> bytes:
    """Encode a TOKENS body. The ids need not be in any vocabulary."""
    return b"".join(token.to_bytes(4, "little") for token in tokens)


def _padding(length: int) -> bytes:
    return bytes(aligned(length) - length)


def prefix_with_crc(head: bytes) -> bytes:
    """Return the 48-byte prefix of ``head`` with its CRC recomputed."""
    return head[:PREFIX_CRC_OFFSET] + crc32c(head[:PREFIX_CRC_OFFSET]).to_bytes(4, "little")


def patch_prefix(frame: Buffer, field: str, value: int | bytes, *, fix_crc: bool = True) -> bytes:
    """Return ``frame`` with one prefix field changed. With ``fix_crc``, the prefix CRC is recomputed."""
    offset, size = OFFSETS[field]
    raw = value if isinstance(value, bytes) else value.to_bytes(size, "little")
    out = bytes(frame[:offset]) + raw + bytes(frame[offset + size :])
    return prefix_with_crc(out) + out[PREFIX_BYTES:] if fix_crc else out


def prefix_field(frame: Buffer, field: str) -> int:
    offset, size = OFFSETS[field]
    return int.from_bytes(bytes(frame[offset : offset + size]), "little")


def flip_bit(frame: Buffer, offset: int, bit: int = 0) -> bytes:
    """Return ``frame`` with one bit flipped and its CRCs unchanged. Negative offsets count from the end."""
    out = bytearray(frame)
    out[offset] ^= 1 << bit
    return bytes(out)


def control_of(frame: Buffer) -> bytes:
    """Return a frame's control bytes, without their padding."""
    return bytes(frame[PREFIX_BYTES : PREFIX_BYTES + prefix_field(frame, "control_length")])


def bodies_of(frame: Buffer) -> bytes:
    """Return all bodies of a frame, with their padding."""
    return bytes(frame[aligned(PREFIX_BYTES + prefix_field(frame, "control_length")) :])


def with_control(frame: Buffer, control: bytes) -> bytes:
    """Return ``frame`` with other control bytes, and with correct lengths and CRCs."""
    head = patch_prefix(frame, "control_length", len(control))
    head = patch_prefix(head, "control_crc", crc32c(control))[:PREFIX_BYTES]
    return head + control + _padding(PREFIX_BYTES + len(control)) + bodies_of(frame)


def encode_unchecked(
    message: Message, changes: dict[int, Value], key: Key = NO_KEY, bodies: Sequence[Buffer] = ()
) -> bytes:
    """Encode ``message`` with the values at some field positions replaced, without any range check."""
    values = list(message.values())
    for position, value in changes.items():
        values[position] = value
    return raw_frame(message.TYPE, encode_canonical(values), key, bodies)


def with_fields(message: Any, **changes: Any) -> Any:
    """Return a copy of a message with some fields changed. Unlike `replace`, it type-checks for any `Message`."""
    return replace(message, **changes)


def field_index(record: type[Message] | type[BodyDescriptor], name: str) -> int:
    """Return the position of a named field among a record's wire values."""
    return [field.name for field in record.LAYOUT].index(name)
