"""Defines the bytes of a *capture*, a `.dspcap` file of the frames between a verifier and a drafter.

The file is a header, a description, and then records, which the code calls *entries*. All integers are little-endian,
and all checksums are CRC32C.

- Header: magic 8 B | version u16 | zero u16 | description length u32 | its checksum u32 | checksum of these 20 B u32.
- Description: [clock, start in Unix ns, roles, tool, comment], in the wire protocol's canonical msgpack.
- Record: magic 4 B | kind u8 | direction u8 | transport u8 | zero u8 | ns since the start u64 | connection u32 |
  content length u32 | its checksum u32 | checksum of these 28 B u32 | content.

A length is checked against its limit before anything is read. Content is never executed or unpickled.
"""

from dataclasses import dataclass, field
from enum import IntEnum
from struct import Struct
from typing import Annotated, ClassVar, Final

from ..buffers import Buffer
from ..canonical import decode_canonical, encode_canonical
from ..checksums import crc32c
from ..errors import ProtocolError
from ..fields import U64, Record, Text
from ..limits import CONTROL_BYTES_MAX, FRAME_BYTES_MAX, U32_MAX, U64_MAX

MAGIC: Final = b"DSPCAP\x1a\n"
VERSION: Final = 1
HEADER_BYTES: Final = 24
ENTRY_BYTES: Final = 32
NOTE_BYTES_MAX: Final = 1024

_HEADER: Final = Struct("<8sHHIII")
_ENTRY_MAGIC: Final = b"DREC"
_ENTRY: Final = Struct("<4sBBBBQIIII")
_CRC_BYTES: Final = 4


class CaptureError(ValueError):
    """A file is not a valid capture, or a value does not fit into one. The message is for the user."""


class EntryKind(IntEnum):
    """What an entry holds: a frame as it passed, or a note in printable ASCII."""

    FRAME = 1
    NOTE = 2


class Direction(IntEnum):
    """UP: verifier to drafter. DOWN: drafter to verifier."""

    UP = 1
    DOWN = 2


class TransportKind(IntEnum):
    """What carried the frame."""

    INPROC = 1
    TCP = 2
    ZMQ = 3
    UCX = 4


@dataclass(frozen=True, slots=True)
class Description(Record):
    """Who recorded what, and by which clock; texts are printable ASCII of at most 96 bytes."""

    clock: Annotated[str, Text()] = "monotonic"
    start_unix_ns: U64 = 0
    roles: Annotated[str, Text()] = "verifier,drafter"
    tool: Annotated[str, Text()] = "dspark"
    comment: Annotated[str, Text()] = ""

    NAME: ClassVar[str] = "DESCRIPTION"


@dataclass(frozen=True, slots=True)
class Entry:
    """One record. ``t_ns`` counts from the start of the capture; ``connection`` tells its connections apart."""

    kind: EntryKind
    direction: Direction
    transport: TransportKind
    t_ns: int
    connection: int
    content: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class EntryHead:
    """The validated head of a record, without its content."""

    kind: EntryKind
    direction: Direction
    transport: TransportKind
    t_ns: int
    connection: int
    length: int
    content_crc: int


def write_header(description: Description) -> bytes:
    """Encode the header and the description."""
    description_bytes = encode_canonical(description.values())
    head = _HEADER.pack(MAGIC, VERSION, 0, len(description_bytes), crc32c(description_bytes), 0)[:-_CRC_BYTES]
    return head + crc32c(head).to_bytes(_CRC_BYTES, "little") + description_bytes


def read_header(head: bytes) -> tuple[int, int]:
    """Validate a header, and return the description's length and checksum. Raises :class:`CaptureError`."""
    if len(head) != HEADER_BYTES or not head.startswith(MAGIC):
        raise CaptureError("not a capture: the file does not begin with DSPCAP")
    _, version, reserved, length, description_crc, head_crc = _HEADER.unpack(head)
    if head_crc != crc32c(head[:-_CRC_BYTES]):
        raise CaptureError("the header of the capture is damaged")
    if version != VERSION or reserved:
        raise CaptureError(f"capture version {version}; this tool reads version {VERSION}")
    if not 0 < length <= CONTROL_BYTES_MAX:
        raise CaptureError(f"the description claims {length} bytes; at most {CONTROL_BYTES_MAX} are allowed")
    return length, description_crc


def read_description(text: bytes, expected_crc: int) -> Description:
    """Decode the description. Raises :class:`CaptureError`."""
    if crc32c(text) != expected_crc:
        raise CaptureError("the description of the capture is damaged")
    try:
        return Description.from_values(decode_canonical(text, "description"))
    except ProtocolError as error:
        raise CaptureError(f"the description of the capture is not readable: {error}") from error


def write_entry(
    kind: EntryKind, direction: Direction, transport: TransportKind, t_ns: int, connection: int, content: Buffer
) -> bytes:
    """Encode a record with its content. Raises :class:`CaptureError` if a value is too large."""
    if not (0 <= t_ns <= U64_MAX and 0 <= connection <= U32_MAX and len(content) <= _max_content_bytes(kind)):
        raise CaptureError(f"{len(content)} bytes at {t_ns} ns on connection {connection} do not fit into a record")
    fields = (_ENTRY_MAGIC, kind, direction, transport, 0, t_ns, connection, len(content), crc32c(content), 0)
    head = _ENTRY.pack(*fields)[:-_CRC_BYTES]
    return b"".join((head, crc32c(head).to_bytes(_CRC_BYTES, "little"), content))


def read_entry_head(head: bytes) -> EntryHead:
    """Decode a record's 32-byte head. Raises :class:`CaptureError` if it is damaged or its length is too large."""
    magic, kind, direction, transport, reserved, t_ns, connection, length, content_crc, crc = _ENTRY.unpack(head)
    if magic != _ENTRY_MAGIC or crc != crc32c(head[:-_CRC_BYTES]) or reserved:
        raise CaptureError("a record is damaged")
    try:
        enum_fields = EntryKind(kind), Direction(direction), TransportKind(transport)
    except ValueError as error:
        raise CaptureError(f"a record of an unknown sort: {error}") from error
    if length > _max_content_bytes(enum_fields[0]):
        raise CaptureError(f"a record claims {length} bytes; at most {_max_content_bytes(enum_fields[0])} are allowed")
    return EntryHead(*enum_fields, t_ns, connection, length, content_crc)


def _max_content_bytes(kind: EntryKind) -> int:
    return NOTE_BYTES_MAX if kind is EntryKind.NOTE else FRAME_BYTES_MAX
