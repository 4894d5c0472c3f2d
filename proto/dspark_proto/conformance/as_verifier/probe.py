"""Inspects the state of a drafter under conformance test, through the protocol alone.

A drafter must answer PING at once and in order. So a PING proves, without a wait, that the drafter has sent nothing
before the PONG. STATS reports the resources that it holds, and how many frames it has dropped under each error code.
"""

from ...frame import Frame, encode_frame
from ...hello import Reject
from ...messages import ErrorMessage, Ping, Pong, Stats
from ...registry import ErrorCode
from ..clock import NS_PER_MS
from ..judging import describe_frame, expect_equal
from ..verdicts import CaseFailed
from .handshake import HarnessHandshake
from .traffic import VerifierSideTraffic


class TesteeProbe:
    """Inspects the testee with PING and STATS."""

    def __init__(self, wire: VerifierSideTraffic, handshake: HarnessHandshake) -> None:
        self._wire = wire
        self._handshake = handshake
        self.link = wire.link
        self.facts = wire.facts
        self._nonce = 1000

    def ping_barrier(self) -> list[tuple[Frame, bytes]]:
        """Send PING, and return all frames that arrive before its PONG, decoded and raw. Credit updates are omitted."""
        self._nonce += 1
        self._wire.send_message(Ping(self._wire.epoch, self._nonce))
        frames_before_pong: list[tuple[Frame, bytes]] = []
        while True:
            frame, raw = self._wire.next_frame("a PONG")
            message = frame.message
            if isinstance(message, Pong):
                expect_equal("PONG nonce", self._nonce, message.nonce, raw)
                expect_equal("PONG epoch", self._handshake.negotiated.epoch, message.epoch, raw)
                self._wire.note_credit(message)
                return frames_before_pong + self._collect_late_frames()
            frames_before_pong.append((frame, raw))

    def _collect_late_frames(self) -> list[tuple[Frame, bytes]]:
        """Collect the frames that a testee with background threads sends after its PONG, until it is quiet."""
        late_frames: list[tuple[Frame, bytes]] = []
        if not self.facts.quiet_ms:
            return late_frames
        end_ns = self.link.clock.now_ns() + self.facts.quiet_ms * NS_PER_MS
        while (raw := self.link.receive(max(0, end_ns - self.link.clock.now_ns()) // NS_PER_MS)) is not None:
            frame = self._wire.decode(raw)
            if not self._wire.handle_housekeeping(frame.message):
                late_frames.append((frame, raw))
                end_ns = self.link.clock.now_ns() + self.facts.quiet_ms * NS_PER_MS
        return late_frames

    def stay_silent(self, heartbeats: int) -> None:
        """Send nothing for this many heartbeat intervals."""
        self._wire.wait(heartbeats * self._handshake.negotiated.heartbeat_ms)

    def expect_silence(self) -> None:
        """Require that the testee has sent nothing."""
        for frame, raw in self.ping_barrier():
            raise CaseFailed("no frame", describe_frame(frame), actual_frame=raw)

    def stats(self) -> Stats:
        """Ask for the testee's STATS report."""
        self._wire.send_message(Stats(self._wire.epoch))
        report, raw = self._wire.expect_message(Stats, "a STATS report")
        expect_equal("STATS epoch", self._handshake.negotiated.epoch, report.epoch, raw)
        expect_equal("STATS is report", 1, report.is_report, raw)
        return report

    def expect_disconnected(self) -> None:
        """Require that the testee has ended the connection, and then connect again.

        A PING must get no PONG. An invalid HELLO follows the PING, so that its REJECT ends the wait.
        """
        invalid_hello = self._handshake.make_hello(auth=b"x")
        self._wire.send(encode_frame(Ping(self._wire.epoch, 5)), encode_frame(invalid_hello))
        frame, raw = self._wire.next_frame("REJECT")
        if isinstance(frame.message, ErrorMessage):
            frame, raw = self._wire.next_frame("REJECT")
        if not isinstance(frame.message, Reject):
            raise CaseFailed("no answer to PING but ERROR", describe_frame(frame), actual_frame=raw)
        self._handshake.expect_accept(self._handshake.make_hello())
        self.expect_no_resources()

    def expect_no_resources(self) -> None:
        """Require that STATS shows no open slot, unresolved round, cached reply or outstanding credit."""
        report = self.stats()
        resource_counts = (
            report.slots_open,
            report.rounds_unresolved,
            report.replies_cached,
            report.credit_outstanding_rows,
        )
        expect_equal("slots, rounds, replies and credit held", (0, 0, 0, 0), resource_counts)

    def counters(self) -> dict[ErrorCode, int]:
        """Return the number of dropped or refused frames for each error code."""
        return {counter.code: counter.count for counter in self.stats().counters}
