"""Frame decoders with one planted bug each, which the conformance suite must detect.

A frame has a fixed-size header (the prefix), a msgpack array of fields (the control section), and binary bodies.

Each mutant wraps the correct decoder. Most simulate a missing check: they recognise one kind of invalid frame, and
replace it with a valid frame before decoding. The other mutants report a wrong error code, or refuse a valid frame.
"""

from collections.abc import Callable
from functools import partial
from zlib import crc32

from ...buffers import aligned
from ...checksums import crc32c
from ...registry import Checksum, ErrorCode, MessageType
from .. import repairs
from ..as_codec import CodecAnswer, ReferenceCodec
from ..examples import example_frame
from ..forge import (
    FLAGS_BYTE,
    INVALID_MSGPACK,
    MAJOR_BYTE,
    MINOR_BYTE,
    PREFIX_BYTES,
    PREFIX_CRC_OFFSET,
    TYPE_BYTE,
    control_of,
    flip_bit,
    patch_prefix,
    prefix_field,
    with_control,
)
from ..record import Role
from .frame_checks import IN_CODECS_AND_DRAFTERS, IN_EVERY_ROLE
from .mutant import Mutant

_VALID_CONTROL = b"\x92\0\0"
"""The msgpack array [0, 0], which is a valid control section of a PING."""

Decode = Callable[[bytes], CodecAnswer]
BuggyDecode = Callable[[Decode, bytes], CodecAnswer]
"""Decodes a frame with a planted bug, given the correct decoder."""


class _MutantCodec:
    def __init__(self, buggy_decode: BuggyDecode) -> None:
        self._buggy_decode = buggy_decode

    def decode(self, frame: bytes) -> CodecAnswer:
        return self._buggy_decode(ReferenceCodec().decode, frame)


def _repair_first(repair: repairs.Repair) -> BuggyDecode:
    return lambda decode, frame: decode(repair(frame))


def _check_first(code: ErrorCode, has_fault: Callable[[bytes], bool]) -> BuggyDecode:
    """Return a decoder that checks for one fault before all others, against the order in the standard."""

    def buggy_decode(decode: Decode, frame: bytes) -> CodecAnswer:
        return CodecAnswer(code) if len(frame) >= PREFIX_BYTES and has_fault(frame) else decode(frame)

    return buggy_decode


def _swap_error_code(old: ErrorCode, new: ErrorCode, when: Callable[[bytes], bool]) -> BuggyDecode:
    """Return a decoder that reports the error `old` as `new`, in the frames for which `when` holds."""

    def buggy_decode(decode: Decode, frame: bytes) -> CodecAnswer:
        answer = decode(frame)
        return CodecAnswer(new) if answer.code is old and when(frame) else answer

    return buggy_decode


def _refuse_valid(code: ErrorCode, when: Callable[[bytes], bool]) -> BuggyDecode:
    """Return a decoder that refuses the valid frames for which `when` holds."""

    def buggy_decode(decode: Decode, frame: bytes) -> CodecAnswer:
        answer = decode(frame)
        return CodecAnswer(code) if answer.code is None and when(frame) else answer

    return buggy_decode


def _pad_short_prefix(frame: bytes) -> bytes:
    return frame if len(frame) >= PREFIX_BYTES else frame + bytes(PREFIX_BYTES - len(frame))


def _accept_zlib_crc(frame: bytes) -> bytes:
    """Replace a prefix checksum that is zlib's CRC-32 with the CRC32C that the standard requires."""
    if len(frame) < PREFIX_BYTES or prefix_field(frame, "prefix_crc") != crc32(frame[:PREFIX_CRC_OFFSET]):
        return frame
    return patch_prefix(frame, "minor", frame[MINOR_BYTE])  # this changes no field, but recomputes the checksum


def _claims_huge_length(frame: bytes) -> bool:
    """Return whether a tiny control section declares a length of 2^32 - 1."""
    return b"\xff\xff\xff\xff" in control_of(frame) and len(control_of(frame)) < 10


def _accept_truncated_control(frame: bytes) -> bytes:
    """Replace a control section that ends too early with a valid one."""
    if not repairs.has_valid_prefix(frame) or not 0 < len(control_of(frame)) < 8:
        return frame
    for extra in (b"\0", b"\0\0"):
        longer = with_control(frame, control_of(frame) + extra)
        if repairs.decode_leniently(longer) is not None and repairs.decode_leniently(frame) is None:
            return with_control(frame, _VALID_CONTROL)
    return frame


def _accept_scalar_control(frame: bytes) -> bytes:
    """Replace a control section that is a number, a string or bytes with a valid array."""
    control = control_of(frame)
    if repairs.has_valid_prefix(frame) and control in (b"\x01", b"\xa2ab", b"\xc4\x02ab"):
        return with_control(frame, _VALID_CONTROL)
    return frame


def _accept_deep_nesting(frame: bytes) -> bytes:
    """Replace a control section of nested arrays (0x91) with a valid one."""
    if repairs.has_valid_prefix(frame) and control_of(frame)[1:3] == b"\x91\x91":
        return with_control(frame, _VALID_CONTROL)
    return frame


def _accept_extensions(frame: bytes) -> bytes:
    """Replace a control section that has a msgpack extension type, or the unused byte 0xC1, with a valid one."""
    if not repairs.is_of_type(frame, MessageType.PING):
        return frame
    first_field_type = control_of(frame)[1:2]
    if first_field_type in (b"\xd4", b"\xc7", b"\xd6", INVALID_MSGPACK):
        return with_control(frame, _VALID_CONTROL)
    return frame


def _accept_invalid_text(frame: bytes) -> bytes:
    """Replace an ERROR that ends with a two-byte string (0xA2), whatever its bytes are, with a valid one."""
    if not repairs.is_of_type(frame, MessageType.ERROR) or len(control_of(frame)) > 12:
        return frame
    return example_frame("ERROR") if control_of(frame)[-3:-2] == b"\xa2" else frame


def _accept_negative(frame: bytes) -> bytes:
    """Replace a COMMIT that contains msgpack's -1 (0xFF) with a valid one."""
    if repairs.is_of_type(frame, MessageType.COMMIT) and b"\xff" in control_of(frame):
        return example_frame("COMMIT")
    return frame


def _accept_long_list(frame: bytes) -> bytes:
    """Replace a STEP with very many items with a valid one."""
    is_too_long = repairs.is_of_type(frame, MessageType.STEP) and len(control_of(frame)) > 500
    return example_frame("STEP") if is_too_long else frame


# The checks that a mutant makes too early, as (name, error code, test for the fault).
_EARLY_CHECKS: tuple[tuple[str, ErrorCode, Callable[[bytes], bool]], ...] = (
    ("version", ErrorCode.BAD_VERSION, lambda frame: frame[:4] == b"DSPK" and frame[MAJOR_BYTE] != 2),
    (
        "type",
        ErrorCode.UNKNOWN_TYPE,
        lambda frame: repairs.has_valid_prefix(frame) and frame[TYPE_BYTE] not in {int(k) for k in MessageType},
    ),
    ("flags", ErrorCode.RESERVED_NOT_ZERO, lambda frame: repairs.has_valid_prefix(frame) and frame[FLAGS_BYTE] != 0),
    (
        "limits",
        ErrorCode.LIMIT_EXCEEDED,
        lambda frame: repairs.has_valid_prefix(frame) and not 0 < prefix_field(frame, "control_length") <= 4096,
    ),
    (
        "size",
        ErrorCode.WRONG_SIZE,
        lambda frame: len(frame) < aligned(PREFIX_BYTES + prefix_field(frame, "control_length")),
    ),
    (
        "control crc",
        ErrorCode.BAD_CONTROL_CRC,
        lambda frame: (
            repairs.has_valid_prefix(frame) and crc32c(control_of(frame)) != prefix_field(frame, "control_crc")
        ),
    ),
    (
        "decoding",
        ErrorCode.NONCANONICAL,
        lambda frame: repairs.has_valid_prefix(frame) and control_of(frame)[:1] in (INVALID_MSGPACK, b"\xc0"),
    ),
    ("fields", ErrorCode.BAD_FIELD, lambda frame: repairs.has_valid_prefix(frame) and control_of(frame)[:1] == b"\x91"),
    (
        "padding",
        ErrorCode.BAD_PADDING,
        lambda frame: repairs.has_valid_prefix(frame) and repairs.clear_padding(frame) != frame,
    ),
    (
        "body count",
        ErrorCode.BAD_DESCRIPTOR,
        lambda frame: repairs.is_of_type(frame, MessageType.CONTEXT) and prefix_field(frame, "body_count") == 1,
    ),
    (
        "prefix crc",
        ErrorCode.BAD_PREFIX_CRC,
        lambda frame: crc32c(frame[:PREFIX_CRC_OFFSET]) != prefix_field(frame, "prefix_crc"),
    ),
)


def _check_magic_first(decode: Decode, frame: bytes) -> CodecAnswer:
    return CodecAnswer(ErrorCode.BAD_MAGIC) if frame[:1] and frame[:1] != b"D" else decode(frame)


def _round_body_length(frame: bytes) -> bytes:
    if not repairs.has_valid_prefix(frame):
        return frame
    return patch_prefix(frame, "body_length", prefix_field(frame, "body_length") // 64 * 64)


def _echo_minor_version(decode: Decode, frame: bytes) -> CodecAnswer:
    """Re-encode a frame with a minor version other than 0 if it arrived with one."""
    answer = decode(frame)
    if answer.encoded and frame[MINOR_BYTE]:
        return CodecAnswer(answer.code, flip_bit(answer.encoded, MINOR_BYTE))
    return answer


def _has_crc32c_body(frame: bytes) -> bool:
    descriptors = repairs.raw_descriptors(frame)
    return any(descriptor[repairs.CHECKSUM_KIND_INDEX] == Checksum.CRC32C for descriptor in descriptors)


def codec_mutants() -> list[Mutant]:
    decoders: list[tuple[str, str, BuggyDecode]] = [
        *((name, bug, _repair_first(repair)) for name, bug, repair in IN_EVERY_ROLE + IN_CODECS_AND_DRAFTERS),
        ("zlib-crc", "accepts zlib's crc as well", _repair_first(_accept_zlib_crc)),
        ("short", "reads past the end of a short prefix", _repair_first(_pad_short_prefix)),
        ("extensions", "skips extensions", _repair_first(_accept_extensions)),
        ("clamps", "clamps fields into their ranges", _repair_first(repairs.clamp_fields)),
        ("unfinished", "reads missing values as zeros", _repair_first(_accept_truncated_control)),
        ("wraps", "wraps single values into an array", _repair_first(_accept_scalar_control)),
        ("deep", "has no limit of depth", _repair_first(_accept_deep_nesting)),
        ("long-lists", "has no limit of lists", _repair_first(_accept_long_list)),
        ("loose-text", "accepts any text", _repair_first(_accept_invalid_text)),
        ("negative", "accepts negative numbers", _repair_first(_accept_negative)),
        (
            "bomb",
            "allocates what a header promises",
            _swap_error_code(ErrorCode.NONCANONICAL, ErrorCode.LIMIT_EXCEEDED, _claims_huge_length),
        ),
        (
            "no-minor",
            "refuses other minor versions",
            _refuse_valid(ErrorCode.BAD_VERSION, lambda frame: frame[MINOR_BYTE] != 0),
        ),
        (
            "no-stats",
            "does not know STATS",
            _refuse_valid(ErrorCode.UNKNOWN_TYPE, lambda frame: frame[TYPE_BYTE] == MessageType.STATS),
        ),
        (
            "63-bit",
            "refuses numbers above 2^63",
            _refuse_valid(ErrorCode.BAD_FIELD, lambda frame: b"\xcf\xff" in control_of(frame)),
        ),
        (
            "no-str8",
            "refuses longer text",
            _refuse_valid(ErrorCode.NONCANONICAL, lambda frame: b"\xd9\x60" in control_of(frame)),
        ),
        (
            "xxh3-only",
            "does not know CRC32C bodies",
            _refuse_valid(ErrorCode.BAD_BODY_CHECKSUM, _has_crc32c_body),
        ),
        ("unaligned", "rounds body lengths", _repair_first(_round_body_length)),
        ("other-bytes", "encodes the minor version that it got", _echo_minor_version),
        ("early-magic", "compares the magic before the length", _check_magic_first),
    ]
    decoders += [
        (f"eager-{name.replace(' ', '-')}", f"checks {name} out of order", _check_first(code, has_fault))
        for name, code, has_fault in _EARLY_CHECKS
    ]
    return [
        Mutant(f"codec-{name}", Role.CODEC, bug, partial(_MutantCodec, buggy_decode))
        for name, bug, buggy_decode in decoders
    ]
