"""Frame decoders with one planted bug each, which the conformance suite must detect.

A frame has a fixed-size header (the prefix), a msgpack array of fields (the control section), and binary bodies. Bytes
4 to 7 of the prefix are the major version, the minor version, the message type and the flags.

Each mutant wraps the correct decoder. Most simulate a missing check: they recognise one kind of invalid frame, and
replace it with a valid frame before decoding. The other mutants report a wrong error code, or refuse a valid frame.
"""

from collections.abc import Callable
from functools import partial
from zlib import crc32

from ...buffers import aligned
from ...checksums import crc32c
from ...registry import ErrorCode, MessageType
from .. import repairs
from ..as_codec import CodecAnswer, ReferenceCodec
from ..examples import frame_of
from ..forge import PREFIX_BYTES, control_of, field_of, flipped, patched, with_control
from ..record import Role
from .mutant import Mutant

_VALID_CONTROL = b"\x92\0\0"
"""The msgpack array [0, 0], which is a valid control section of a PING."""

Decode = Callable[[bytes], CodecAnswer]


class _MutantCodec:
    """The reference codec, with `change` wrapped around its decoder."""

    def __init__(self, change: Callable[[Decode, bytes], CodecAnswer]) -> None:
        self._change = change

    def decode(self, frame: bytes) -> CodecAnswer:
        """Decode ``frame`` as the reference does, except for the planted bug."""
        return self._change(ReferenceCodec().decode, frame)


def _repair_first(repair: repairs.Repair) -> Callable[[Decode, bytes], CodecAnswer]:
    return lambda decode, frame: decode(repair(frame))


def _check_first(code: ErrorCode, has_fault: Callable[[bytes], bool]) -> Callable[[Decode, bytes], CodecAnswer]:
    """Return a decoder that checks for one fault before all others, against the order in the standard."""

    def change(decode: Decode, frame: bytes) -> CodecAnswer:
        return CodecAnswer(code) if len(frame) >= PREFIX_BYTES and has_fault(frame) else decode(frame)

    return change


def _swap_error_code(
    old: ErrorCode, new: ErrorCode, when: Callable[[bytes], bool] = lambda frame: True
) -> Callable[[Decode, bytes], CodecAnswer]:
    """Return a decoder that reports the error `old` as `new`."""

    def change(decode: Decode, frame: bytes) -> CodecAnswer:
        answer = decode(frame)
        return CodecAnswer(new) if answer.code is old and when(frame) else answer

    return change


def _refuse_valid(code: ErrorCode, when: Callable[[bytes], bool]) -> Callable[[Decode, bytes], CodecAnswer]:
    """Return a decoder that refuses the valid frames for which `when` holds."""

    def change(decode: Decode, frame: bytes) -> CodecAnswer:
        answer = decode(frame)
        return CodecAnswer(code) if answer.code is None and when(frame) else answer

    return change


def _pad_short_prefix(frame: bytes) -> bytes:
    """Pad a truncated prefix with zeros."""
    return frame if len(frame) >= PREFIX_BYTES else frame + bytes(PREFIX_BYTES - len(frame))


def _accept_zlib_crc(frame: bytes) -> bytes:
    """Replace a prefix checksum that is zlib's CRC-32 with the CRC32C that the standard requires."""
    if len(frame) < PREFIX_BYTES or field_of(frame, "prefix_crc") != crc32(frame[:44]):
        return frame
    return patched(frame, "minor", frame[5])  # this changes no field, but recomputes the checksum


def _claims_huge_length(frame: bytes) -> bool:
    return b"\xff\xff\xff\xff" in control_of(frame) and len(control_of(frame)) < 10


def _accept_truncated_control(frame: bytes) -> bytes:
    """Replace a control section that ends too early with a valid one."""
    if not repairs.has_valid_prefix(frame) or not 0 < len(control_of(frame)) < 8:
        return frame
    for extra in (b"\0", b"\0\0"):
        longer = with_control(frame, control_of(frame) + extra)
        if repairs.values_of(longer) is not None and repairs.values_of(frame) is None:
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
    if (
        repairs.has_valid_prefix(frame)
        and frame[6] == MessageType.PING
        and control_of(frame)[1:2] in (b"\xd4", b"\xc7", b"\xd6", b"\xc1")
    ):
        return with_control(frame, _VALID_CONTROL)
    return frame


def _accept_invalid_text(frame: bytes) -> bytes:
    """Replace an ERROR that ends with a two-byte string (0xA2), whatever its bytes are, with a valid one."""
    if not repairs.has_valid_prefix(frame) or frame[6] != MessageType.ERROR or len(control_of(frame)) > 12:
        return frame
    return frame_of("ERROR") if control_of(frame)[-3:-2] == b"\xa2" else frame


def _accept_negative(frame: bytes) -> bytes:
    """Replace a COMMIT that contains msgpack's -1 (0xFF) with a valid one."""
    if repairs.has_valid_prefix(frame) and frame[6] == MessageType.COMMIT and b"\xff" in control_of(frame):
        return frame_of("COMMIT")
    return frame


def _accept_long_list(frame: bytes) -> bytes:
    """Replace a STEP with very many items with a valid one."""
    is_too_long = repairs.has_valid_prefix(frame) and frame[6] == MessageType.STEP and len(control_of(frame)) > 500
    return frame_of("STEP") if is_too_long else frame


_EARLY_CHECKS: tuple[tuple[str, ErrorCode, Callable[[bytes], bool]], ...] = (
    ("version", ErrorCode.BAD_VERSION, lambda frame: frame[:4] == b"DSPK" and frame[4] != 2),
    (
        "type",
        ErrorCode.UNKNOWN_TYPE,
        lambda frame: repairs.has_valid_prefix(frame) and frame[6] not in {int(k) for k in MessageType},
    ),
    ("flags", ErrorCode.RESERVED_NOT_ZERO, lambda frame: repairs.has_valid_prefix(frame) and frame[7] != 0),
    (
        "limits",
        ErrorCode.LIMIT_EXCEEDED,
        lambda frame: repairs.has_valid_prefix(frame) and not 0 < field_of(frame, "control_length") <= 4096,
    ),
    (
        "size",
        ErrorCode.WRONG_SIZE,
        lambda frame: len(frame) < aligned(PREFIX_BYTES + field_of(frame, "control_length")),
    ),
    (
        "control crc",
        ErrorCode.BAD_CONTROL_CRC,
        lambda frame: repairs.has_valid_prefix(frame) and crc32c(control_of(frame)) != field_of(frame, "control_crc"),
    ),
    (
        "decoding",
        ErrorCode.NONCANONICAL,
        lambda frame: repairs.has_valid_prefix(frame) and control_of(frame)[:1] in (b"\xc1", b"\xc0"),
    ),
    ("fields", ErrorCode.BAD_FIELD, lambda frame: repairs.has_valid_prefix(frame) and control_of(frame)[:1] == b"\x91"),
    (
        "padding",
        ErrorCode.BAD_PADDING,
        lambda frame: repairs.has_valid_prefix(frame) and repairs.padding(frame) != frame,
    ),
    (
        "body count",
        ErrorCode.BAD_DESCRIPTOR,
        lambda frame: (
            repairs.has_valid_prefix(frame) and frame[6] == MessageType.CONTEXT and field_of(frame, "body_count") == 1
        ),
    ),
    ("prefix crc", ErrorCode.BAD_PREFIX_CRC, lambda frame: crc32c(frame[:44]) != field_of(frame, "prefix_crc")),
)


def _check_magic_first(decode: Decode, frame: bytes) -> CodecAnswer:
    """Check the magic bytes before the frame's length."""
    return CodecAnswer(ErrorCode.BAD_MAGIC) if frame[:1] and frame[:1] != b"D" else decode(frame)


def codec_mutants() -> list[Mutant]:
    """Return the mutants of this module."""
    changes: list[tuple[str, str, Callable[[Decode, bytes], CodecAnswer]]] = [
        ("codec-any-magic", "does not compare the magic", _repair_first(repairs.any_magic)),
        ("codec-no-prefix-crc", "does not compare the prefix crc", _repair_first(repairs.prefix_crc)),
        ("codec-zlib-crc", "accepts zlib's crc as well", _repair_first(_accept_zlib_crc)),
        ("codec-any-major", "does not compare the major version", _repair_first(repairs.any_major)),
        ("codec-unknown-type", "treats unknown types as PING", _repair_first(repairs.known_type)),
        ("codec-flags", "ignores flags", _repair_first(repairs.no_flags)),
        ("codec-reserved", "ignores the reserved field", _repair_first(repairs.no_reserved)),
        ("codec-true-lengths", "does not bound lengths", _repair_first(repairs.true_lengths)),
        ("codec-size", "ignores missing and trailing bytes", _repair_first(repairs.exact_size)),
        ("codec-short", "reads past the end of a short prefix", _repair_first(_pad_short_prefix)),
        ("codec-no-control-crc", "does not compare the control crc", _repair_first(repairs.control_crc)),
        ("codec-padding", "does not look at padding", _repair_first(repairs.padding)),
        ("codec-no-body-checksum", "does not compare body checksums", _repair_first(repairs.redescribed)),
        ("codec-body-count", "does not check the prefix's body count", _repair_first(repairs.counted_bodies)),
        ("codec-loose-msgpack", "accepts any msgpack", _repair_first(repairs.reencoded)),
        ("codec-extensions", "skips extensions", _repair_first(_accept_extensions)),
        ("codec-clamps", "clamps fields into their ranges", _repair_first(repairs.clamped)),
        ("codec-unfinished", "reads missing values as zeros", _repair_first(_accept_truncated_control)),
        ("codec-wraps", "wraps single values into an array", _repair_first(_accept_scalar_control)),
        ("codec-deep", "has no limit of depth", _repair_first(_accept_deep_nesting)),
        ("codec-long-lists", "has no limit of lists", _repair_first(_accept_long_list)),
        ("codec-loose-text", "accepts any text", _repair_first(_accept_invalid_text)),
        ("codec-negative", "accepts negative numbers", _repair_first(_accept_negative)),
        (
            "codec-bomb",
            "allocates what a header promises",
            _swap_error_code(ErrorCode.NONCANONICAL, ErrorCode.LIMIT_EXCEEDED, _claims_huge_length),
        ),
        (
            "codec-no-minor",
            "refuses other minor versions",
            _refuse_valid(ErrorCode.BAD_VERSION, lambda frame: frame[5] != 0),
        ),
        (
            "codec-no-stats",
            "does not know STATS",
            _refuse_valid(ErrorCode.UNKNOWN_TYPE, lambda frame: frame[6] == MessageType.STATS),
        ),
        (
            "codec-63-bit",
            "refuses numbers above 2^63",
            _refuse_valid(ErrorCode.BAD_FIELD, lambda frame: b"\xcf\xff" in control_of(frame)),
        ),
        (
            "codec-no-str8",
            "refuses longer text",
            _refuse_valid(ErrorCode.NONCANONICAL, lambda frame: b"\xd9\x60" in control_of(frame)),
        ),
        (
            "codec-xxh3-only",
            "does not know CRC32C bodies",
            _refuse_valid(
                ErrorCode.BAD_BODY_CHECKSUM, lambda frame: any(b[5] == 1 for b in repairs.described_bodies(frame))
            ),
        ),
        (
            "codec-unaligned",
            "rounds body lengths",
            _repair_first(
                lambda frame: (
                    patched(frame, "body_length", field_of(frame, "body_length") // 64 * 64)
                    if repairs.has_valid_prefix(frame)
                    else frame
                )
            ),
        ),
        (
            "codec-other-bytes",
            "encodes the minor version that it got",
            lambda decode, frame: CodecAnswer(
                decode(frame).code,
                flipped(decode(frame).encoded, 5) if decode(frame).encoded and frame[5] else decode(frame).encoded,
            ),
        ),
        ("codec-early-magic", "compares the magic before the length", _check_magic_first),
    ]
    changes += [
        (f"codec-eager-{name.replace(' ', '-')}", f"checks {name} out of order", _check_first(code, has_fault))
        for name, code, has_fault in _EARLY_CHECKS
    ]
    return [Mutant(name, Role.CODEC, bug, partial(_MutantCodec, change)) for name, bug, change in changes]
