"""Sends the verifier's frames of a *capture* (a recorded connection) to a drafter again, and compares the answers.

The verifier's frames do not depend on the drafter's process, so they can be sent unchanged, to a live drafter or to
`OwnDrafter`. A frame is sent once all answers that precede it in the capture have arrived or timed out. The module
`answers` compares them. In addition, a retry (a repeated STEP) must get the bytes of its first reply again (REQ-STP-7),
whatever the capture holds.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from ..hello import Hello
from ..messages import Step
from ..prefix import Key
from ..transports.base import ClientTransport
from .answers import Answer, AnswerBuilder, Difference, compare
from .checks import examine
from .records import Direction, Entry, EntryKind

_POLL_MS: Final = 10
_FINAL_WAIT_MS: Final = 50
Identity = tuple[str, Key, int]
"""What matches an answer to its request: its message name, its slot, generation and round, and a PONG's nonce."""


class ReplayTarget(Protocol):
    """The drafter to which a capture is replayed."""

    def send(self, frame: bytes) -> None:
        """Send one frame to the drafter."""

    def receive(self, timeout_ms: int) -> list[bytes]:
        """Return the drafter's frames, waiting up to ``timeout_ms`` for the first."""


class LiveDrafter:
    """A drafter behind a transport. ``connect_ms`` bounds the wait for its connection."""

    def __init__(self, client: ClientTransport, connect_ms: int = 5000) -> None:
        self._client = client
        self._connect_ms = connect_ms

    def send(self, frame: bytes) -> None:
        """Send ``frame``. Raises ``ConnectionError`` if the drafter does not take it in time."""
        if not self._client.send([frame], self._connect_ms):
            raise ConnectionError("no drafter took the frame in time")

    def receive(self, timeout_ms: int) -> list[bytes]:
        return [bytes(frame) for frame in self._client.poll(timeout_ms)]


@dataclass(slots=True)
class Report:
    """The outcome of a replay.

    ``sent`` counts the frames sent, and ``retries`` the replies to repeated STEPs. ``identical`` counts the answers
    with the captured bytes, and ``equivalent`` the answers that differ only as the spec allows.
    """

    sent: int = 0
    identical: int = 0
    equivalent: int = 0
    retries: int = 0
    differences: list[Difference] = field(default_factory=list)

    @property
    def faults(self) -> list[Difference]:
        """The differences that break a requirement."""
        return [difference for difference in self.differences if difference.is_fault]


def replay(entries: Iterable[Entry], target: ReplayTarget, timeout_ms: int = 2000, same_rows: bool = False) -> Report:
    """Replay the verifier's frames among ``entries``, of one connection, against ``target``.

    ``timeout_ms`` bounds the wait for each answer. ``same_rows`` requires the same drafts as in the capture.
    """
    run = _Run(target, timeout_ms, same_rows)
    answer_builder = AnswerBuilder()
    for entry in entries:
        if entry.kind is not EntryKind.FRAME:
            continue
        if entry.direction is Direction.UP:
            run.send(entry.content)
        elif (answer := answer_builder.take(entry.content)) is not None:
            run.expect(answer)
    run.finish()
    return run.report


def connection_entries(entries: Sequence[Entry], connection: int | None = None) -> list[Entry]:
    """Return the entries of ``connection``, which defaults to the connection of the first frame."""
    frames = [entry for entry in entries if entry.kind is EntryKind.FRAME]
    chosen_connection = frames[0].connection if connection is None and frames else connection
    return [entry for entry in entries if entry.connection == chosen_connection]


class _Run:
    """The state of one replay, with the received answers that are not yet matched to captured answers."""

    def __init__(self, target: ReplayTarget, timeout_ms: int, same_rows: bool) -> None:
        self._target = target
        self._timeout_ms = timeout_ms
        self._same_rows = same_rows
        self._builder = AnswerBuilder()
        self._unmatched: dict[Identity, list[Answer]] = defaultdict(list)
        self._first_replies: dict[Key, Answer] = {}
        self._step_frame_counts: Counter[bytes] = Counter()
        self._retry_counts: Counter[Key] = Counter()
        self.report = Report()

    def send(self, frame: bytes) -> None:
        """Send one of the verifier's frames, and collect the answers that have arrived meanwhile."""
        self._note_retry(frame)
        self._target.send(frame)
        self.report.sent += 1
        self._collect(0)

    def _note_retry(self, frame: bytes) -> None:
        """Record the rounds that a repeated STEP asks for again. A HELLO starts a new connection, without history."""
        message = examine(frame).message
        if isinstance(message, Hello):
            self._first_replies.clear()
            self._step_frame_counts.clear()
        elif isinstance(message, Step):
            if self._step_frame_counts[frame]:
                self._retry_counts.update(Key(item.slot, item.generation, item.round) for item in message.items)
            self._step_frame_counts[frame] += 1

    def expect(self, expected: Answer) -> None:
        """Wait for the answer to the same request as ``expected``, and compare the two."""
        candidates = self._unmatched[expected.identity]
        deadline = time.monotonic() + self._timeout_ms / 1000
        while not candidates and time.monotonic() < deadline:
            self._collect(_POLL_MS)
        if not candidates:
            self._add_difference(Difference(str(expected), "did not come", "REQ-LIF-1"))
            return
        actual = candidates.pop(0)
        differences = list(compare(expected, actual, self._same_rows))
        self.report.differences += differences
        if expected.frames == actual.frames:
            self.report.identical += 1
        elif not any(difference.is_fault for difference in differences):
            self.report.equivalent += 1

    def finish(self) -> None:
        """Report the answers that are not in the capture. Only an ERROR or a REJECT counts as a fault."""
        self._collect(_FINAL_WAIT_MS)
        for answers in self._unmatched.values():
            for answer in answers:
                self._add_difference(Difference(str(answer), "is not in the capture", _broken_requirement(answer)))

    def _collect(self, timeout_ms: int) -> None:
        for frame in self._target.receive(timeout_ms):
            answer = self._builder.take(frame)
            if answer is not None:
                self._unmatched[answer.identity].append(answer)
                self._check_retry(answer)

    def _check_retry(self, answer: Answer) -> None:
        """Check that the reply to a repeated STEP is the first reply again, byte for byte."""
        if answer.name != "reply":
            return
        first_reply = self._first_replies.setdefault(answer.key, answer)
        if first_reply is not answer and self._retry_counts[answer.key]:
            self.report.retries += 1
            if first_reply.frames != answer.frames:
                self._add_difference(Difference(str(answer), "the retry got other bytes", "REQ-STP-7"))

    def _add_difference(self, difference: Difference) -> None:
        self.report.differences.append(difference)


def _broken_requirement(answer: Answer) -> str:
    """Return the requirement that an answer breaks by not being in the capture, or an empty string."""
    return "REQ-ERR-2" if answer.name in ("ERROR", "REJECT") else ""
