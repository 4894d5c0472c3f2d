"""Parses and applies the fault-injection rules of `dspark conformance capture`, a proxy between verifier and drafter.

A rule is `ACTION,key=value,...`. The actions and their keys are:

- `delay` by `ms`; `drop`; `duplicate` into `copies`; `truncate` to `keep` bytes, or to a random length.
- `reorder`, so that `behind` later frames overtake the frame.
- `corrupt` one bit in the part `where`: prefix (the header), control (the fields), body or any. With `fix=1`, the
  checksums are recomputed afterwards.

Other keys select the frames: `dir` (`up` is towards the drafter), `type`, `slot`, `conn` (the connection's number),
only the `nth` match, `every` n-th match, or with probability `p`. Randomness comes from one seeded generator, so a run
can be repeated. A rule that cannot apply to a frame leaves it alone, and is not counted.
"""

from copy import replace
from dataclasses import dataclass, field
from enum import StrEnum
from random import Random
from struct import pack_into
from typing import Final

from ..buffers import aligned
from ..checksums import body_checksum, crc32c
from ..frame import descriptors_of, encode_frame
from ..limits import PREFIX_BYTES, SLOT_NONE
from ..messages import Message
from ..prefix import Key
from ..registry import MessageType
from .checks import Examination
from .records import Direction

_CONTROL_CRC_OFFSET: Final = 40
_PREFIX_CRC_OFFSET: Final = 44
_MAGIC_BYTES: Final = 4
_NS_PER_MS: Final = 1_000_000


class RuleError(ValueError):
    """A rule is malformed. The message says what to write instead."""


class FaultAction(StrEnum):
    """What is done to a frame."""

    DELAY = "delay"
    DROP = "drop"
    DUPLICATE = "duplicate"
    REORDER = "reorder"
    CORRUPT = "corrupt"
    TRUNCATE = "truncate"


_FIXABLE_PARTS: Final = ("prefix", "control", "body")
_PARTS: Final = ("any", *_FIXABLE_PARTS)
_INTEGER_KEYS: Final = ("slot", "conn", "nth", "every", "ms", "copies", "behind", "keep", "fix")


@dataclass(slots=True)
class Rule:
    """A parsed rule, whose fields are the keys above. A selector of None matches every frame."""

    action: FaultAction
    direction: Direction | None = None
    type: MessageType | None = None
    slot: int | None = None
    conn: int | None = None
    nth: int | None = None
    every: int | None = None
    p: float = 1.0
    ms: int = 20
    copies: int = 2
    behind: int = 1
    where: str = "any"
    fix: int = 0
    keep: int | None = None
    match_count: int = field(default=0, init=False)

    def selects(self, examination: Examination, direction: Direction, connection: int, random: Random) -> bool:
        """Return whether the rule selects this frame, and count the frame if it matches."""
        prefix = examination.prefix
        matches = (
            self.direction in (None, direction)
            and self.conn in (None, connection)
            and (self.type is None or (prefix is not None and prefix.type is self.type))
            and (self.slot is None or (prefix is not None and prefix.slot == self.slot))
        )
        if not matches:
            return False
        self.match_count += 1
        if self.nth is not None and self.match_count != self.nth:
            return False
        if self.every is not None and self.match_count % self.every:
            return False
        return self.p >= 1.0 or random.random() < self.p


def parse_rule(text: str) -> Rule:
    """Parse a rule. Raises :class:`RuleError`."""
    name, *pairs = text.strip().split(",")
    if name not in list(FaultAction):
        raise RuleError(f"{text!r}: begin with one of {', '.join(FaultAction)}")
    rule = Rule(FaultAction(name))
    for pair in pairs:
        key, separator, value = pair.strip().partition("=")
        if not separator:
            raise RuleError(f"{text!r}: write {key}=value")
        _set_rule_key(rule, key, value, text)
    return rule


def _set_rule_key(rule: Rule, key: str, value: str, text: str) -> None:
    try:
        if key == "dir":
            rule.direction = Direction[value.upper()]
        elif key == "type":
            rule.type = MessageType[value.upper()]
        elif key == "p":
            rule.p = float(value)
        elif key == "where" and value in _PARTS:
            rule.where = value
        elif key in _INTEGER_KEYS:
            setattr(rule, key, _parse_integer(value, minimum=1 if key in ("nth", "every", "copies", "behind") else 0))
        else:
            raise RuleError(f"{text!r}: {key}={value} is not known")
    except (KeyError, ValueError) as error:
        raise RuleError(f"{text!r}: {key}={value} is not usable") from error


def _parse_integer(value: str, minimum: int) -> int:
    number = int(value)
    if number < minimum:
        raise ValueError(value)
    return number


@dataclass(frozen=True, slots=True)
class FrameDelivery:
    """The frames to deliver in place of one frame, and when."""

    frames: tuple[bytes, ...]
    what: str = ""  # describes the fault for the log
    delay_ns: int = 0
    behind: int = 0  # the number of later frames that overtake them


def apply(rule: Rule, frame: bytes, examination: Examination, random: Random) -> FrameDelivery | None:
    """Apply ``rule`` to ``frame``. Return None if the frame has no part that the rule could damage."""
    match rule.action:
        case FaultAction.DROP:
            return FrameDelivery((), "dropped")
        case FaultAction.DELAY:
            return FrameDelivery((frame,), f"delayed by {rule.ms} ms", delay_ns=rule.ms * _NS_PER_MS)
        case FaultAction.DUPLICATE:
            return FrameDelivery((frame,) * rule.copies, f"sent {rule.copies} times")
        case FaultAction.REORDER:
            return FrameDelivery((frame,), f"held back behind {rule.behind} later frames", behind=rule.behind)
        case FaultAction.TRUNCATE:
            return _truncate(rule, frame, random)
        case FaultAction.CORRUPT:
            return _corrupt(rule, frame, examination, random)


def _truncate(rule: Rule, frame: bytes, random: Random) -> FrameDelivery | None:
    keep = rule.keep
    if keep is None:
        keep = random.randrange(len(frame)) if frame else 0
    if keep >= len(frame):
        return None
    return FrameDelivery((frame[:keep],), f"cut from {len(frame)} to {keep} bytes")


def _corrupt(rule: Rule, frame: bytes, examination: Examination, random: Random) -> FrameDelivery | None:
    parts = _flippable_offsets(frame, examination)
    names = [name for name, offsets in parts.items() if offsets and rule.where in ("any", name)]
    if not names:
        return None
    name = random.choice(names)
    byte_offset = random.choice(parts[name])
    bit = random.randrange(8)
    damaged = bytearray(frame)
    damaged[byte_offset] ^= 1 << bit
    text = f"bit {bit} of byte {byte_offset} ({name}) flipped"
    if rule.fix and name in _FIXABLE_PARTS and examination.fault is None:
        damaged = _with_fixed_checksums(damaged, examination, name)
        text = text + ", checksums made to fit"
    return FrameDelivery((bytes(damaged),), text)


def _flippable_offsets(frame: bytes, examination: Examination) -> dict[str, range]:
    """Return the offsets that may be flipped, by part. A flip in the magic, CRCs or padding would hide all else."""
    prefix = examination.prefix
    if prefix is None or examination.fault is not None:
        return {"frame": range(len(frame))}
    parts = {
        "prefix": range(_MAGIC_BYTES, _CONTROL_CRC_OFFSET),
        "control": range(PREFIX_BYTES, PREFIX_BYTES + prefix.control_bytes),
    }
    largest_body = max(_body_ranges(examination), key=len, default=range(0))
    return parts | {"body": largest_body}


def _body_ranges(examination: Examination) -> list[range]:
    """Return the offsets of each body in the frame, without its padding."""
    assert examination.prefix is not None
    start = examination.prefix.frame_bytes - examination.prefix.body_bytes
    ranges = []
    for body in examination.bodies:
        ranges.append(range(start, start + len(body)))
        start += aligned(len(body))
    return ranges


def _with_fixed_checksums(damaged: bytearray, examination: Examination, part: str) -> bytearray:
    """Recompute the checksums over the damaged part. ``examination`` describes the frame before the damage."""
    prefix = examination.prefix
    assert prefix is not None
    if part == "body":
        return _with_new_descriptors(damaged, examination, prefix.key)
    control = damaged[PREFIX_BYTES : PREFIX_BYTES + prefix.control_bytes]
    pack_into("<I", damaged, _CONTROL_CRC_OFFSET, crc32c(bytes(control)))
    pack_into("<I", damaged, _PREFIX_CRC_OFFSET, crc32c(bytes(damaged[:_PREFIX_CRC_OFFSET])))
    return damaged


def _with_new_descriptors(damaged: bytearray, examination: Examination, key: Key) -> bytearray:
    """Re-encode the frame with its damaged bodies, and with checksums that match them."""
    assert examination.message is not None
    bodies = [bytes(damaged[body_range.start : body_range.stop]) for body_range in _body_ranges(examination)]
    descriptors = tuple(
        replace(descriptor, checksum=body_checksum(descriptor.checksum_kind, body))
        for descriptor, body in zip(descriptors_of(examination.message), bodies, strict=True)
    )
    # Every message is a dataclass.
    repaired: Message = replace(examination.message, bodies=descriptors)  # type: ignore[arg-type]
    return bytearray(encode_frame(repaired, key, bodies))


def describe_frame(examination: Examination) -> str:
    """Describe a frame in a few words, for the fault log."""
    if examination.prefix is None:
        return f"an unusable frame of {examination.length} bytes"
    prefix = examination.prefix
    key = "" if prefix.slot == SLOT_NONE else f" slot {prefix.slot} generation {prefix.generation} round {prefix.round}"
    return f"{prefix.type.name}{key}, {examination.length} bytes"
