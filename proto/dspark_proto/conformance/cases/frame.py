"""Conformance cases (family PFX, "prefix") for how a codec checks a frame's structure. Spec: SPEC.md 4.

A frame is a 48-byte header (the *prefix*), the *control* (the message's fields in msgpack), and *bodies*, each padded
to 64 bytes. The control has a *descriptor* for each body. Most cases give the codec a valid example with one fault, and
require the right error code. The last cases have two faults, to check the order of the checks.

Each case gives its number, title, requirement, and the bug that it would catch.
"""

from collections.abc import Sequence
from copy import replace
from functools import partial
from zlib import crc32

from ...bodies import describe
from ...buffers import aligned
from ...canonical import encode_canonical
from ...frame import encode_frame
from ...messages import Message
from ...prefix import Key
from ...registry import BodyKind, Checksum, Dtype, ErrorCode, MessageType
from ..as_codec import CodecHarness
from ..examples import KEY, example_frame, examples
from ..forge import (
    EMPTY_CONTROL,
    INVALID_MSGPACK,
    PREFIX_BYTES,
    PREFIX_CRC_OFFSET,
    encode_unchecked,
    field_index,
    flip_bit,
    patch_prefix,
    prefix_field,
    raw_frame,
    with_control,
    with_fields,
)
from ..record import CaseFamily, Role

PFX = CaseFamily("PFX", Role.CODEC)
E = ErrorCode


def _with_bodies(message: Message, key: Key, bodies: Sequence[bytes]) -> bytes:
    """Encode a message with any bodies, whether or not they match its descriptors."""
    return raw_frame(message.TYPE, encode_canonical(message.values()), key, bodies)


def _refuses_frame(frame: bytes, code: ErrorCode, harness: CodecHarness) -> None:
    harness.expect_refused(frame, code)


@PFX.case(
    1, "every message type decodes and encodes to the same bytes", "REQ-FRM-1", bug="a type that is not implemented"
)
def every_type_round_trips(harness: CodecHarness) -> None:
    for name in examples():
        harness.expect_accepted(example_frame(name))


@PFX.case(2, "every length below 48 bytes is too short", "REQ-PFX-1", bug="reading past the end of a short prefix")
def short_prefix(harness: CodecHarness) -> None:
    for length in (0, 1, 4, 43, 47):
        harness.expect_refused(example_frame("PING")[:length], E.WRONG_SIZE)


@PFX.case(3, "each damaged magic byte", "REQ-PFX-2", bug="comparing only part of the magic")
def damaged_magic(harness: CodecHarness) -> None:
    for offset in range(4):
        harness.expect_refused(flip_bit(example_frame("PING"), offset), E.BAD_MAGIC)
    harness.expect_refused(patch_prefix(example_frame("PING"), "magic", b"DSP1"), E.BAD_MAGIC)


@PFX.case(4, "a flipped bit in any field after the magic", "REQ-PFX-3", bug="a prefix checksum that is not checked")
def damaged_prefix(harness: CodecHarness) -> None:
    for offset in range(4, PREFIX_BYTES):
        harness.expect_refused(flip_bit(example_frame("COMPLETION"), offset, offset % 8), E.BAD_PREFIX_CRC)


@PFX.case(5, "the prefix checksum is CRC32C, not CRC32", "REQ-CRC-1", bug="the checksum of zlib")
def zlib_crc(harness: CodecHarness) -> None:
    frame = example_frame("PING")
    harness.expect_refused(
        patch_prefix(frame, "prefix_crc", crc32(frame[:PREFIX_CRC_OFFSET]), fix_crc=False), E.BAD_PREFIX_CRC
    )


for _number, _major in ((6, 0), (7, 1), (8, 3), (9, 255)):
    PFX.add(
        _number,
        f"major version {_major}",
        "REQ-PFX-4",
        "talking to another major version",
        partial(_refuses_frame, patch_prefix(example_frame("PING"), "major", _major), E.BAD_VERSION),
    )


@PFX.case(10, "other minor versions are accepted", "REQ-PFX-4", bug="refusing a newer minor version")
def other_minor_versions(harness: CodecHarness) -> None:
    for value in (1, 7, 255):
        harness.expect_accepted(patch_prefix(example_frame("PING"), "minor", value), example_frame("PING"))


@PFX.case(11, "unregistered types", "REQ-PFX-5", bug="a default branch for unknown types")
def unknown_type(harness: CodecHarness) -> None:
    for value in sorted(set(range(256)) - {int(kind) for kind in MessageType}):
        harness.expect_refused(patch_prefix(example_frame("PING"), "type", value), E.UNKNOWN_TYPE)


@PFX.case(12, "each flag", "REQ-PFX-6", bug="flags that are ignored")
def flag_set(harness: CodecHarness) -> None:
    for bit in range(8):
        harness.expect_refused(patch_prefix(example_frame("PING"), "flags", 1 << bit), E.RESERVED_NOT_ZERO)


@PFX.case(13, "each reserved bit", "REQ-PFX-6", bug="reserved bits that are ignored")
def reserved_bit_set(harness: CodecHarness) -> None:
    for bit in range(16):
        harness.expect_refused(patch_prefix(example_frame("PING"), "reserved", 1 << bit), E.RESERVED_NOT_ZERO)


for _number, _field, _value in (
    (14, "control_length", 0),
    (15, "control_length", 4097),
    (16, "control_length", 2**32 - 1),
    (17, "body_count", 33),
    (18, "body_count", 2**16 - 1),
    (19, "body_length", 2**26 + 64),
    (20, "body_length", 2**64 - 64),
):
    PFX.add(
        _number,
        f"{_field.replace('_', ' ')} {_value}",
        "REQ-PFX-7",
        "a size that is believed before it is bounded",
        partial(_refuses_frame, patch_prefix(example_frame("CONTEXT"), _field, _value), E.LIMIT_EXCEEDED),
    )


@PFX.case(21, "a body length that is no multiple of 64", "REQ-PFX-8", bug="unaligned bodies")
def unaligned_body_length(harness: CodecHarness) -> None:
    frame = example_frame("CONTEXT")
    for delta in (1, 4, 32, 63):
        harness.expect_refused(
            patch_prefix(frame, "body_length", prefix_field(frame, "body_length") + delta), E.WRONG_SIZE
        )


@PFX.case(22, "bodies without length, and length without bodies", "REQ-PFX-8", bug="only one of the two is looked at")
def body_count_contradicts_length(harness: CodecHarness) -> None:
    harness.expect_refused(patch_prefix(example_frame("PING"), "body_count", 1), E.WRONG_SIZE)
    harness.expect_refused(patch_prefix(example_frame("PING"), "body_length", 64), E.WRONG_SIZE)
    harness.expect_refused(patch_prefix(example_frame("CONTEXT"), "body_count", 0), E.WRONG_SIZE)


@PFX.case(23, "truncated at every 16th byte", "REQ-FRM-1", bug="reading past the end of a frame")
def truncated_frame(harness: CodecHarness) -> None:
    for name in ("PING", "CONTEXT", "ROW"):
        frame = example_frame(name)
        for length in range(PREFIX_BYTES, len(frame), 16):
            harness.expect_refused(frame[:length], E.WRONG_SIZE)


@PFX.case(24, "bytes after the frame", "REQ-FRM-1", bug="a second frame hidden behind the first")
def trailing_bytes(harness: CodecHarness) -> None:
    harness.expect_refused(example_frame("PING") + b"\0", E.WRONG_SIZE)
    harness.expect_refused(example_frame("PING") + bytes(64), E.WRONG_SIZE)
    harness.expect_refused(example_frame("PING") + example_frame("PING"), E.WRONG_SIZE)


@PFX.case(25, "a control length that lies by one", "REQ-FRM-1", bug="a frame length that is not recomputed")
def control_length_off_by_one(harness: CodecHarness) -> None:
    frame = example_frame("STATS")
    control_bytes = prefix_field(frame, "control_length")
    for delta in (-1, 1):
        same_padded_size = aligned(PREFIX_BYTES + control_bytes + delta) == aligned(PREFIX_BYTES + control_bytes)
        bad_frame = patch_prefix(frame, "control_length", control_bytes + delta)
        harness.expect_refused(bad_frame, E.BAD_CONTROL_CRC if same_padded_size else E.WRONG_SIZE)


@PFX.case(
    26, "each control byte damaged", "REQ-CRC-2", bug="a control checksum that is not checked, or checked too late"
)
def damaged_control(harness: CodecHarness) -> None:
    for name in ("PING", "STEP", "HELLO"):
        frame = example_frame(name)
        for offset in range(PREFIX_BYTES, PREFIX_BYTES + prefix_field(frame, "control_length"), 7):
            harness.expect_refused(flip_bit(frame, offset, offset % 8), E.BAD_CONTROL_CRC)


@PFX.case(27, "every padding byte after control", "REQ-FRM-3", bug="left-over memory in padding")
def nonzero_control_padding(harness: CodecHarness) -> None:
    frame = example_frame("PING")
    for offset in range(PREFIX_BYTES + prefix_field(frame, "control_length"), len(frame)):
        harness.expect_refused(flip_bit(frame, offset, offset % 8), E.BAD_PADDING)


@PFX.case(28, "every padding byte after a body", "REQ-SEC-4", bug="left-over memory behind a body")
def nonzero_body_padding(harness: CodecHarness) -> None:
    frame = example_frame("STEP")
    for offset in range(len(frame) - 16, len(frame)):
        harness.expect_refused(flip_bit(frame, offset), E.BAD_PADDING)
    context = example_frame("CONTEXT")
    harness.expect_refused(flip_bit(context, len(context) - 64 - 1), E.BAD_PADDING)


@PFX.case(29, "each body damaged", "REQ-CRC-3", bug="a body checksum that is not checked")
def damaged_body(harness: CodecHarness) -> None:
    frame = example_frame("ROW")
    start = len(frame) - prefix_field(frame, "body_length")
    for offset in (start, start + 31, start + 64, start + 191, start + 192, start + 319):
        harness.expect_refused(flip_bit(frame, offset, 3), E.BAD_BODY_CHECKSUM)


@PFX.case(
    30, "fewer and more descriptors than bodies", "REQ-FRM-4", bug="a body count that is not compared with control"
)
def wrong_descriptor_count(harness: CodecHarness) -> None:
    message, key, bodies = examples()["CONTEXT"]
    harness.expect_refused(_with_bodies(message, key, bodies[:1]), E.BAD_DESCRIPTOR)
    harness.expect_refused(_with_bodies(message, key, (*bodies, bytes(64))), E.BAD_DESCRIPTOR)


@PFX.case(
    31, "descriptors whose bytes do not sum up to the body length", "REQ-FRM-4", bug="sizes taken from two places"
)
def wrong_descriptor_sizes(harness: CodecHarness) -> None:
    message, key, bodies = examples()["CONTEXT"]
    descriptors = message.bodies  # type: ignore[attr-defined]
    for body_bytes in (0, 64, 193, 2**20):
        bad_descriptor = replace(descriptors[0], body_bytes=body_bytes)
        bad_message = with_fields(message, bodies=(bad_descriptor, descriptors[1]))
        harness.expect_refused(_with_bodies(bad_message, key, bodies), E.BAD_DESCRIPTOR)


@PFX.case(32, "body checksum kind 0, 3 and 255", "REQ-CRC-4", bug="a way to switch checksums off")
def unknown_checksum_kind(harness: CodecHarness) -> None:
    message, key, bodies = examples()["STEP"]
    descriptor = message.bodies[0]  # type: ignore[attr-defined]
    field_position = field_index(type(descriptor), "checksum_kind")
    for kind in (0, 3, 255):
        values = list(descriptor.values())
        values[field_position] = kind
        harness.expect_refused(encode_unchecked(message, {1: [values]}, key, bodies), E.BAD_FIELD)


@PFX.case(33, "CRC32C bodies, zero-extended", "REQ-CRC-3", bug="only one kind of body checksum implemented")
def crc32c_bodies(harness: CodecHarness) -> None:
    message, key, bodies = examples()["STEP"]
    descriptor = describe(BodyKind.TAPS, Dtype.BF16, 1, 24, bodies[0], Checksum.CRC32C)
    good_message = with_fields(message, bodies=(descriptor,))
    harness.expect_accepted(encode_frame(good_message, key, bodies))
    bad_message = with_fields(
        good_message, bodies=(replace(descriptor, checksum=descriptor.checksum[:4] + b"\1\0\0\0"),)
    )
    harness.expect_refused(encode_frame(bad_message, key, bodies), E.BAD_BODY_CHECKSUM)


@PFX.case(34, "empty frames of every type are refused for their fields", "REQ-CAN-4", bug="types without a field count")
def missing_fields(harness: CodecHarness) -> None:
    for name in examples():
        harness.expect_refused(raw_frame(examples()[name].message.TYPE, EMPTY_CONTROL, KEY), E.BAD_FIELD)


_PING = example_frame("PING")
_CONTEXT = example_frame("CONTEXT")
_CONTEXT_PADDING_OFFSET = PREFIX_BYTES + prefix_field(_CONTEXT, "control_length")
_UNKNOWN_TYPE_PING = patch_prefix(_PING, "type", 99)
_FLAGGED_PING = patch_prefix(_PING, "flags", 1)
_ONE_BODY_CONTEXT = patch_prefix(_CONTEXT, "body_count", 1)

for _number, _title, _requirement, _code, _frame in (
    (40, "magic before prefix crc", "REQ-PFX-2", E.BAD_MAGIC, flip_bit(flip_bit(_PING, 0), 20)),
    (41, "size before magic", "REQ-PFX-1", E.WRONG_SIZE, b"XXXX" + bytes(40)),
    (42, "prefix crc before version", "REQ-PFX-3", E.BAD_PREFIX_CRC, patch_prefix(_PING, "major", 9, fix_crc=False)),
    (43, "version before type", "REQ-PFX-4", E.BAD_VERSION, patch_prefix(_UNKNOWN_TYPE_PING, "major", 9)),
    (44, "type before flags", "REQ-PFX-5", E.UNKNOWN_TYPE, patch_prefix(_UNKNOWN_TYPE_PING, "flags", 1)),
    (45, "flags before limits", "REQ-PFX-6", E.RESERVED_NOT_ZERO, patch_prefix(_FLAGGED_PING, "control_length", 0)),
    (46, "limits before frame size", "REQ-PFX-7", E.LIMIT_EXCEEDED, patch_prefix(_PING, "control_length", 5000)[:60]),
    (47, "frame size before control crc", "REQ-FRM-1", E.WRONG_SIZE, flip_bit(_PING, 49) + b"\0"),
    (
        48,
        "control crc before decoding",
        "REQ-CRC-2",
        E.BAD_CONTROL_CRC,
        flip_bit(with_control(_PING, INVALID_MSGPACK), 48),
    ),
    (49, "decoding before fields", "REQ-CAN-1", E.NONCANONICAL, with_control(_PING, b"\x91\xcc\x01")),
    (50, "fields before padding", "REQ-CAN-4", E.BAD_FIELD, flip_bit(with_control(_PING, b"\x91\x01"), 60)),
    (
        51,
        "padding before descriptors",
        "REQ-FRM-3",
        E.BAD_PADDING,
        flip_bit(_ONE_BODY_CONTEXT, _CONTEXT_PADDING_OFFSET),
    ),
):
    PFX.add(
        _number,
        f"two faults: {_title}",
        _requirement,
        "checks in another order, so that codes differ between peers",
        partial(_refuses_frame, _frame, _code),
    )
