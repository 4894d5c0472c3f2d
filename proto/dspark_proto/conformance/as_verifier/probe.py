"""What a drafter under test holds and has dropped.

"Nothing came" is proved by a PING, which must be answered at once and in order, not by waiting. STATS shows under which
code a frame was dropped.
"""

from ...frame import Frame, encode_frame
from ...hello import Reject
from ...messages import (
    ErrorMessage,
    Ping,
    Pong,
    Stats,
)
from ...registry import (
    ErrorCode,
)
from ..clock import NS_PER_MS
from ..judging import same, shown
from ..verdicts import Unmet
from .handshake import HarnessHandshake
from .traffic import VerifierSideTraffic


class TesteeProbe:
    """Looks into the testee with PING and STATS."""

    def __init__(self, wire: VerifierSideTraffic, handshake: HarnessHandshake) -> None:
        self._wire = wire
        self._handshake = handshake
        self.link = wire.link
        self.facts = wire.facts
        self._nonce = 1000

    def barrier(self) -> list[tuple[Frame, bytes]]:
        """PING, and everything that came before its PONG, credit updates left out."""
        self._nonce += 1
        self._wire.say(Ping(self._wire.epoch, self._nonce))
        before: list[tuple[Frame, bytes]] = []
        while True:
            frame, raw = self._wire.next("a PONG")
            message = frame.message
            if isinstance(message, Pong):
                same("PONG nonce", self._nonce, message.nonce, raw)
                same("PONG epoch", self._handshake.terms.epoch, message.epoch, raw)
                self._wire.note_credit(message)
                return before + self._stragglers()
            before.append((frame, raw))

    def _stragglers(self) -> list[tuple[Frame, bytes]]:
        """Frames that a testee with work in the background may still send."""
        late: list[tuple[Frame, bytes]] = []
        if not self.facts.quiet_ms:
            return late
        end_ns = self.link.clock.now_ns() + self.facts.quiet_ms * NS_PER_MS
        while (raw := self.link.receive(max(0, end_ns - self.link.clock.now_ns()) // NS_PER_MS)) is not None:
            frame = self._wire.decoded(raw)
            if not self._wire.housekeeping(frame.message):
                late.append((frame, raw))
                end_ns = self.link.clock.now_ns() + self.facts.quiet_ms * NS_PER_MS
        return late

    def stay_silent(self, heartbeats: int) -> None:
        """Say nothing for so many of the agreed intervals."""
        self._wire.wait(heartbeats * self._handshake.terms.heartbeat_ms)

    def silence(self) -> None:
        """The testee must have sent nothing."""
        for frame, raw in self.barrier():
            raise Unmet("no frame", shown(frame), actual_frame=raw)

    def stats(self) -> Stats:
        """What the testee holds."""
        self._wire.say(Stats(self._wire.epoch))
        frame, raw = self._wire.expect(Stats, "a STATS report")
        report = frame.message
        assert isinstance(report, Stats)
        same("STATS epoch", self._handshake.terms.epoch, report.epoch, raw)
        same("STATS is report", 1, report.is_report, raw)
        return report

    def is_disconnected(self) -> None:
        """A PING must get no PONG before the answer to the next HELLO. Ends with a new, empty connection."""
        refused = self._handshake.offer(auth=b"x")
        self._wire.send(encode_frame(Ping(self._wire.epoch, 5)), encode_frame(refused))
        frame, raw = self._wire.next("REJECT")
        if isinstance(frame.message, ErrorMessage):
            frame, raw = self._wire.next("REJECT")
        if not isinstance(frame.message, Reject):
            raise Unmet("no answer to PING but ERROR", shown(frame), actual_frame=raw)
        self._handshake.greet(self._handshake.offer())
        self.holds_nothing()

    def holds_nothing(self) -> None:
        """STATS must show no slot, round, reply or credit."""
        report = self.stats()
        held = (report.slots_open, report.rounds_unresolved, report.replies_cached, report.credit_outstanding_rows)
        same("slots, rounds, replies and credit held", (0, 0, 0, 0), held)

    def counters(self) -> dict[ErrorCode, int]:
        """Drops and refusals by code."""
        return {counter.code: counter.count for counter in self.stats().counters}
