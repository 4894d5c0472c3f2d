"""Lists the checks that a receiver makes on a wire frame, and reports at which of them a given frame fails.

A frame has a *prefix* (its header), a *control* (the fields, in msgpack) and *bodies*, which are checked in this order
(SPEC.md 4). The real codec makes the checks, and this module only finds its error in the list `CHECK_ORDER`. So a
debugging tool cannot disagree with a real receiver. Nothing after the first fault is decoded.
"""

from dataclasses import dataclass, field
from enum import StrEnum
from struct import Struct
from typing import Final

from ..buffers import Buffer, byte_view
from ..errors import RemoteProtocolError
from ..frame import body_views, check_body, decode_control, descriptors_of
from ..limits import PREFIX_BYTES
from ..messages import Message
from ..prefix import Prefix, read_prefix
from ..registry import ErrorCode, Scope

_PREFIX: Final = Struct("<4sBBBBIHHQQIIII")


class FramePart(StrEnum):
    """The part of a frame that a check reads."""

    PREFIX = "prefix"
    CONTROL = "control"
    BODIES = "bodies"


class FrameCheckVerdict(StrEnum):
    """Outcome of one check."""

    PASSED = "passed"
    FAILED = "FAILED"
    NOT_REACHED = "not reached"


@dataclass(frozen=True, slots=True)
class CheckRule:
    """One check: what must hold, the id of its requirement in SPEC.md (``anchor``), and the codec's error code."""

    title: str
    anchor: str
    part: FramePart
    code: ErrorCode
    where: str = ""
    """The field that the codec's error names, if that is needed to tell two checks with the same code apart."""


CHECK_ORDER: Final = (
    CheckRule("48 bytes are there", "REQ-PFX-1", FramePart.PREFIX, ErrorCode.WRONG_SIZE, "prefix"),
    CheckRule("magic is DSPK", "REQ-PFX-2", FramePart.PREFIX, ErrorCode.BAD_MAGIC),
    CheckRule("prefix crc", "REQ-PFX-3", FramePart.PREFIX, ErrorCode.BAD_PREFIX_CRC),
    CheckRule("major version is 2", "REQ-PFX-4", FramePart.PREFIX, ErrorCode.BAD_VERSION),
    CheckRule("type is registered", "REQ-PFX-5", FramePart.PREFIX, ErrorCode.UNKNOWN_TYPE),
    CheckRule("flags and reserved are 0", "REQ-PFX-6", FramePart.PREFIX, ErrorCode.RESERVED_NOT_ZERO),
    CheckRule("lengths and counts are within limits", "REQ-PFX-7", FramePart.PREFIX, ErrorCode.LIMIT_EXCEEDED),
    CheckRule(
        "body length fits the body count", "REQ-PFX-8", FramePart.PREFIX, ErrorCode.WRONG_SIZE, "prefix.body_length"
    ),
    CheckRule("the frame has the length that its prefix says", "REQ-FRM-1", FramePart.CONTROL, ErrorCode.WRONG_SIZE),
    CheckRule("control crc", "REQ-CRC-2", FramePart.CONTROL, ErrorCode.BAD_CONTROL_CRC),
    CheckRule("control is canonical", "REQ-CAN-1", FramePart.CONTROL, ErrorCode.NONCANONICAL),
    CheckRule("fields have their types and ranges", "REQ-CAN-4", FramePart.CONTROL, ErrorCode.BAD_FIELD),
    CheckRule("padding after control is zero", "REQ-FRM-3", FramePart.CONTROL, ErrorCode.BAD_PADDING),
    CheckRule("descriptors describe the bodies", "REQ-FRM-4", FramePart.CONTROL, ErrorCode.BAD_DESCRIPTOR),
    CheckRule("padding after bodies is zero", "REQ-FRM-3", FramePart.BODIES, ErrorCode.BAD_PADDING),
    CheckRule("body checksums", "REQ-CRC-3", FramePart.BODIES, ErrorCode.BAD_BODY_CHECKSUM),
)
"""All checks, in the order in which a receiver makes them."""


@dataclass(frozen=True, slots=True)
class FrameCheck:
    """One check and its outcome."""

    rule: CheckRule
    verdict: FrameCheckVerdict


@dataclass(frozen=True, slots=True)
class FrameFault:
    """A frame's first fault: the codec's error code and field, what a receiver discards, and the broken requirement."""

    code: ErrorCode
    where: str
    scope: Scope
    anchor: str


@dataclass(frozen=True, slots=True)
class Examination:
    """The result of checking a frame. The parts that come after its first fault are None or empty."""

    length: int
    prefix: Prefix | None
    message: Message | None
    bodies: tuple[memoryview, ...] = field(repr=False)
    fault: FrameFault | None
    checks: tuple[FrameCheck, ...]


def examine(frame: Buffer) -> Examination:
    """Run every check on ``frame``. Invalid bytes never raise an exception."""
    view = byte_view(frame)
    prefix: Prefix | None = None
    message: Message | None = None
    bodies: list[memoryview] = []
    part = FramePart.PREFIX
    try:
        prefix = read_prefix(view)
        part = FramePart.CONTROL
        message = decode_control(prefix, view)
        part = FramePart.BODIES
        for descriptor, padded_body in zip(descriptors_of(message), body_views(prefix, message, view), strict=True):
            bodies.append(check_body(descriptor, padded_body))
    except RemoteProtocolError as error:
        rule = _rule_of(part, error)
        fault = FrameFault(error.code, error.where, error.scope, rule.anchor)
        return Examination(len(view), prefix, message, bodies=(), fault=fault, checks=_verdicts(rule))
    return Examination(len(view), prefix, message, tuple(bodies), fault=None, checks=_verdicts(failed_rule=None))


def unchecked_fields(frame: Buffer) -> dict[str, int | str]:
    """Return the fields of a prefix that may be damaged, for display only. The result is empty below 48 bytes."""
    if len(frame) < PREFIX_BYTES:
        return {}
    names = (
        "magic",
        "major",
        "minor",
        "type",
        "flags",
        "control_bytes",
        "body_count",
        "reserved",
        "body_bytes",
        "generation",
        "slot",
        "round",
        "control_crc",
        "prefix_crc",
    )
    magic, *numbers = _PREFIX.unpack_from(frame)
    return dict(zip(names, (magic.hex(), *numbers), strict=True))


def _rule_of(part: FramePart, error: RemoteProtocolError) -> CheckRule:
    for rule in CHECK_ORDER:
        if (rule.part, rule.code) == (part, error.code) and rule.where in ("", error.where):
            return rule
    raise AssertionError(f"the codec has a check without a rung: {error}")


def _verdicts(failed_rule: CheckRule | None) -> tuple[FrameCheck, ...]:
    if failed_rule is None:
        return tuple(FrameCheck(rule, FrameCheckVerdict.PASSED) for rule in CHECK_ORDER)
    failed_index = CHECK_ORDER.index(failed_rule)
    outcomes = (
        [FrameCheckVerdict.PASSED] * failed_index
        + [FrameCheckVerdict.FAILED]
        + [FrameCheckVerdict.NOT_REACHED] * (len(CHECK_ORDER) - failed_index - 1)
    )
    return tuple(map(FrameCheck, CHECK_ORDER, outcomes, strict=True))
