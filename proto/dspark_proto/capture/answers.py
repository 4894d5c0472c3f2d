"""Assembles a drafter's answers from captured frames, and compares two answers to the same request, for replay.

An *answer* is an ACCEPT, REJECT, PONG, STATS or ERROR, or a *reply* with drafts: its ROW frames and the COMPLETION.
Unsolicited frames (credit updates, PING, DRAIN) and invalid frames are ignored.

SPEC.md requires that sizes, and the fields that echo the request, are equal. The drafter's epoch, times, load and text
may differ. The drafts and their distributions depend on the model, so they are reported separately.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from ..hello import Accept, Reject
from ..messages import STATUS_OK, Completion, ErrorMessage, Message, Pong, Row, Stats
from ..prefix import Key, Prefix
from ..registry import MessageType
from .anchors import ANCHORS
from .checks import examine

_ECHOED_FIELDS: Final[dict[type[Message], tuple[tuple[str, str], ...]]] = {
    Accept: (
        ("wire_version", "REQ-HEL-4"),
        ("compat_hash", "REQ-HEL-2"),
        ("verifier_epoch", "REQ-HEL-10"),
        ("serial", "REQ-HEL-10"),
        ("tap_row_bytes", "REQ-HEL-7"),
    ),
    Reject: (("verifier_epoch", "REQ-HEL-10"), ("serial", "REQ-HEL-10"), ("code", "REQ-HEL-3")),
    Pong: (("nonce", "REQ-PNG-1"),),
    Stats: (("is_report", "REQ-STA-1"),),
    Completion: (
        ("session", "REQ-CMP-1"),
        ("status", "REQ-CMP-4"),
        ("row_count", "REQ-CMP-1"),
        ("reply_bytes", "REQ-CMP-1"),
        ("anchor_position", "REQ-CMP-2"),
        ("context_version", "REQ-CMP-2"),
        ("prefix_digest", "REQ-CMP-2"),
    ),
}
"""The fields that must be equal in two answers to the same request, each with its requirement's id in SPEC.md."""

_ROW_FIELDS: Final = ("session", "depth", "support", "representation")
_RESOURCE_FIELDS: Final = ("slots_open", "rounds_unresolved", "credit_outstanding_rows")
"""The fields of STATS that count the resources which a drafter holds."""


@dataclass(frozen=True, slots=True)
class Answer:
    """One answer of a drafter."""

    name: str  # the message's type, or "reply"
    key: Key  # slot, generation and round
    nonce: int  # 0 except in a PONG
    frames: tuple[bytes, ...] = field(repr=False)
    last: Message  # the only message, or a reply's COMPLETION
    rows: tuple[Row, ...] = ()
    bodies: tuple[tuple[bytes, ...], ...] = field(default=(), repr=False)  # the binary arrays of each ROW

    @property
    def identity(self) -> tuple[str, Key, int]:
        """What identifies the request that this answers. The answer to a retry has the same identity."""
        return self.name, self.key, self.nonce

    @property
    def content(self) -> tuple[bytes, ...]:
        """A reply's bodies (records, token ids, probabilities), each joined over all ROW frames."""
        return tuple(b"".join(parts) for parts in zip(*self.bodies, strict=False))

    def __str__(self) -> str:
        if self.name != "reply":
            return self.name if not self.nonce else f"{self.name} with nonce {self.nonce}"
        return f"reply to slot {self.key.slot} generation {self.key.generation} round {self.key.round}"


class _RowFrame(NamedTuple):
    frame: bytes
    row: Row
    bodies: tuple[bytes, ...]


class AnswerBuilder:
    """Turns the frames of one direction into answers."""

    def __init__(self) -> None:
        self._row_frames_by_key: dict[Key, list[_RowFrame]] = {}

    def take(self, frame: bytes) -> Answer | None:
        """Add a frame, and return the answer that it completes, if any."""
        examination = examine(frame)
        message = examination.message
        prefix = examination.prefix
        if examination.fault is not None or message is None or prefix is None:
            return None
        if isinstance(message, Row):
            row_frame = _RowFrame(frame, message, tuple(bytes(body) for body in examination.bodies))
            self._row_frames_by_key.setdefault(prefix.key, []).append(row_frame)
            return None
        if isinstance(message, Completion):
            return self._finish_reply(frame, prefix.key, message)
        return _single_frame_answer(frame, prefix, message)

    def _finish_reply(self, frame: bytes, key: Key, completion: Completion) -> Answer:
        row_frames = self._row_frames_by_key.pop(key, [])
        frames = (*(row_frame.frame for row_frame in row_frames), frame)
        rows = tuple(row_frame.row for row_frame in row_frames)
        bodies = tuple(row_frame.bodies for row_frame in row_frames)
        return Answer("reply", key, nonce=0, frames=frames, last=completion, rows=rows, bodies=bodies)


def _single_frame_answer(frame: bytes, prefix: Prefix, message: Message) -> Answer | None:
    if isinstance(message, Pong) and message.nonce:  # a PONG with nonce 0 is an unsolicited credit update
        return Answer("PONG", prefix.key, message.nonce, (frame,), message)
    if isinstance(message, Stats) and not message.is_report:
        return None
    if prefix.type in (MessageType.ACCEPT, MessageType.REJECT, MessageType.STATS, MessageType.ERROR):
        return Answer(prefix.type.name, prefix.key, nonce=0, frames=(frame,), last=message)
    return None


@dataclass(frozen=True, slots=True)
class Difference:
    """A difference between two answers. ``anchor`` is the broken requirement's id, or "" if it is allowed."""

    answer: str
    what: str
    anchor: str = ""

    @property
    def is_fault(self) -> bool:
        return bool(self.anchor)

    def __str__(self) -> str:
        return f"{self.answer}: {self.what}" + (f" ({self.anchor})" if self.anchor else " (allowed)")


def compare(expected: Answer, actual: Answer, same_rows: bool = False) -> Iterator[Difference]:
    """Yield the differences between two answers of the same identity.

    With ``same_rows`` the drafts must be equal too, as for two drafters with the same model, seed and precision.
    """
    if expected.frames == actual.frames:
        return
    name = str(expected)
    for attribute, anchor in _ECHOED_FIELDS.get(type(expected.last), ()):
        expected_value = getattr(expected.last, attribute)
        actual_value = getattr(actual.last, attribute, None)
        if expected_value != actual_value:
            yield Difference(name, f"{attribute} was {expected_value!r}, is {actual_value!r}", anchor)
    if isinstance(expected.last, ErrorMessage):
        yield from _compare_errors(name, expected.last, actual.last)
    elif isinstance(expected.last, Stats):
        yield from _compare_stats(name, expected.last, actual.last)
    elif isinstance(expected.last, Completion) and expected.last.status == STATUS_OK:
        yield from _compare_rows(name, expected, actual, same_rows)


def _compare_errors(name: str, expected: ErrorMessage, actual: Message) -> Iterator[Difference]:
    assert isinstance(actual, ErrorMessage)
    if actual.code is not expected.code:
        yield Difference(name, f"code was {expected.code.name}, is {actual.code.name}", ANCHORS[expected.code][0])
    elif (actual.scope, actual.session) != (expected.scope, expected.session):
        yield Difference(name, "scope or session differ", "REQ-ERR-2")


def _compare_stats(name: str, expected: Stats, actual: Message) -> Iterator[Difference]:
    for attribute in _RESOURCE_FIELDS:
        expected_value = getattr(expected, attribute)
        actual_value = getattr(actual, attribute)
        if expected_value != actual_value:
            anchor = "" if expected_value else "REQ-STA-1"  # it is a leak only if the capture shows nothing held
            yield Difference(name, f"{attribute} was {expected_value}, is {actual_value}", anchor)


def _compare_rows(name: str, expected: Answer, actual: Answer, same_rows: bool) -> Iterator[Difference]:
    shapes = [
        {tuple(getattr(row, field_name) for field_name in _ROW_FIELDS) for row in answer.rows}
        for answer in (expected, actual)
    ]
    if shapes[0] != shapes[1]:
        yield Difference(name, f"session, depth, support or representation: {shapes[0]}, now {shapes[1]}", "REQ-ROW-2")
    elif [len(part) for part in expected.content] != [len(part) for part in actual.content]:
        yield Difference(name, "the bodies have other sizes", "REQ-ROW-2")
    elif expected.content != actual.content:
        yield Difference(name, "other rows or tokens", "REQ-RNG-1" if same_rows else "")
