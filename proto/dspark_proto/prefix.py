"""Encodes and checks the *prefix*, the fixed 48-byte header of every frame of the wire protocol (SPEC.md 4.1).

Its layout is little-endian: magic 4 | major 1 | minor 1 | type 1 | flags 1 | control length u32 | body count u16 |
reserved u16 | body length u64 | generation u64 | slot u32 | round u32 | control crc32c u32 | prefix crc32c u32.

The *control* holds the message's fields, and the *bodies* its arrays. A prefix that ``read_prefix`` returns is
undamaged and within the hard limits. So a caller may drop a stale frame, or size a buffer, before it decodes anything
else.
"""

from dataclasses import dataclass
from struct import Struct
from typing import Final, Protocol

from .buffers import aligned
from .checksums import crc32c
from .errors import RemoteProtocolError
from .limits import BODY_BYTES_MAX, BODY_COUNT_MAX, CONTROL_BYTES_MAX, PREFIX_BYTES, SLOT_NONE
from .registry import ErrorCode, MessageType

MAGIC: Final = b"DSPK"
MAJOR: Final = 2
MINOR: Final = 0
WIRE_VERSION: Final = MAJOR << 8 | MINOR

_PREFIX: Final = Struct("<4sBBBBIHHQQIIII")
_KEY_OFFSET: Final = 24
_KEY_AND_CONTROL_CRC: Final = Struct("<QIII")

_CRC_OFFSET: Final = PREFIX_BYTES - 4
_CRC: Final = Struct("<I")
_TYPES_BY_ID: Final[dict[int, MessageType]] = {int(kind): kind for kind in MessageType}


@dataclass(frozen=True, slots=True)
class Key:
    """What a frame is about: a request's slot, that slot's generation, and a round of drafting.

    The generation rises whenever the slot's state is discarded. The default key belongs to no slot.
    """

    slot: int = SLOT_NONE
    generation: int = 0
    round: int = 0


NO_KEY: Final = Key()


class Keyed(Protocol):
    """Anything with the fields of a :class:`Key`, such as the STEP item that a reply answers."""

    @property
    def slot(self) -> int:
        """The request's slot."""

    @property
    def generation(self) -> int:
        """The slot's generation."""

    @property
    def round(self) -> int:
        """The round of drafting."""


@dataclass(frozen=True, slots=True)
class Prefix:
    """A checked prefix. ``body_bytes`` counts the bodies with their padding."""

    type: MessageType
    control_bytes: int
    body_count: int
    body_bytes: int
    generation: int
    slot: int
    round: int
    control_crc: int

    @property
    def frame_bytes(self) -> int:
        """Length of the whole frame."""
        return aligned(PREFIX_BYTES + self.control_bytes) + self.body_bytes

    @property
    def key(self) -> Key:
        """The slot, generation and round that the frame is about."""
        return Key(self.slot, self.generation, self.round)


def write_prefix(out: memoryview, prefix: Prefix) -> None:
    """Write ``prefix`` into the first 48 bytes of ``out``."""
    _PREFIX.pack_into(
        out,
        0,
        MAGIC,
        MAJOR,
        MINOR,
        prefix.type,
        0,  # flags
        prefix.control_bytes,
        prefix.body_count,
        0,  # reserved
        prefix.body_bytes,
        prefix.generation,
        prefix.slot,
        prefix.round,
        prefix.control_crc,
        0,  # the prefix's CRC, which is written below
    )
    _CRC.pack_into(out, _CRC_OFFSET, crc32c(out[:_CRC_OFFSET]))


def rewrite_key(frame: memoryview, key: Keyed, control_bytes: int) -> None:
    """Update an encoded frame in place for a new ``key`` and a changed control, and recompute its two CRCs."""
    control_crc = crc32c(frame[PREFIX_BYTES : PREFIX_BYTES + control_bytes])
    _KEY_AND_CONTROL_CRC.pack_into(frame, _KEY_OFFSET, key.generation, key.slot, key.round, control_crc)
    _CRC.pack_into(frame, _CRC_OFFSET, crc32c(frame[:_CRC_OFFSET]))


def read_prefix(view: memoryview) -> Prefix:
    """Check and decode the prefix at the start of ``view``.

    Raises :class:`RemoteProtocolError`, in this order of precedence: WRONG_SIZE, BAD_MAGIC, BAD_PREFIX_CRC,
    BAD_VERSION, UNKNOWN_TYPE, RESERVED_NOT_ZERO, LIMIT_EXCEEDED.
    """
    if len(view) < PREFIX_BYTES:
        raise RemoteProtocolError(ErrorCode.WRONG_SIZE, "prefix")
    (
        magic,
        major,
        _minor,
        type_id,
        flags,
        control_bytes,
        body_count,
        reserved,
        body_bytes,
        generation,
        slot,
        round_,
        control_crc,
        prefix_crc,
    ) = _PREFIX.unpack_from(view)
    if magic != MAGIC:
        raise RemoteProtocolError(ErrorCode.BAD_MAGIC, "prefix.magic")
    if prefix_crc != crc32c(view[:_CRC_OFFSET]):
        raise RemoteProtocolError(ErrorCode.BAD_PREFIX_CRC, "prefix")
    if major != MAJOR:
        raise RemoteProtocolError(ErrorCode.BAD_VERSION, "prefix.major")
    if type_id not in _TYPES_BY_ID:
        raise RemoteProtocolError(ErrorCode.UNKNOWN_TYPE, "prefix.type")
    _check_layout(flags | reserved, control_bytes, body_count, body_bytes)
    return Prefix(_TYPES_BY_ID[type_id], control_bytes, body_count, body_bytes, generation, slot, round_, control_crc)


def frame_bytes(view: memoryview, start: int, end: int) -> int:
    """Return the length of the frame that begins at ``start`` of ``view``, whose valid bytes stop at ``end``.

    Raises :class:`RemoteProtocolError` as :func:`read_prefix` does, except for an unknown type, which a stream skips.
    """
    try:
        return read_prefix(view[start:end]).frame_bytes
    except RemoteProtocolError as error:
        if error.code is not ErrorCode.UNKNOWN_TYPE:
            raise
    flags, control_bytes, body_count, reserved, body_bytes = _PREFIX.unpack_from(view, start)[4:9]
    _check_layout(flags | reserved, control_bytes, body_count, body_bytes)
    return aligned(PREFIX_BYTES + control_bytes) + int(body_bytes)


def _check_layout(reserved: int, control_bytes: int, body_count: int, body_bytes: int) -> None:
    if reserved:
        raise RemoteProtocolError(ErrorCode.RESERVED_NOT_ZERO, "prefix.flags")
    if not 0 < control_bytes <= CONTROL_BYTES_MAX:
        raise RemoteProtocolError(ErrorCode.LIMIT_EXCEEDED, "prefix.control_length")
    if body_count > BODY_COUNT_MAX:
        raise RemoteProtocolError(ErrorCode.LIMIT_EXCEEDED, "prefix.body_count")
    if body_bytes > BODY_BYTES_MAX:
        raise RemoteProtocolError(ErrorCode.LIMIT_EXCEEDED, "prefix.body_length")
    if body_bytes != aligned(body_bytes) or bool(body_bytes) != bool(body_count):
        raise RemoteProtocolError(ErrorCode.WRONG_SIZE, "prefix.body_length")
