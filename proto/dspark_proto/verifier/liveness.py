"""The verifier's heartbeat: when to send a PING, and when the drafter times out (SPEC.md, "Timers").

Silence is counted from the first unanswered PING. So a stall of the verifier's own thread, which sends no PING, never
ends a connection. Any frame counts as an answer.
"""

from ..connection_state import ConnectionState
from ..limits import NANOSECONDS_PER_MS, SILENT_HEARTBEATS, U64_MAX
from ..messages import Ping
from ..states import VerifierState


class VerifierLiveness:
    """Tracks the time of the last received frame (``heard_ns``), and of the first PING since (``unanswered_ns``)."""

    def __init__(self, shared: ConnectionState[VerifierState]) -> None:
        self._shared = shared
        self.heard_ns = 0
        self.unanswered_ns: int | None = None
        self._last_ping_ns = 0
        self.ping_nonce = 0

    def start(self, now_ns: int) -> None:
        """Schedule the first PING for one heartbeat interval from now."""
        self._last_ping_ns = now_ns

    def heard(self, now_ns: int) -> None:
        """Record that a frame has come."""
        self.heard_ns = now_ns
        self.unanswered_ns = None

    def next_deadline_ns(self) -> int:
        """Return when the next PING is due, or when the drafter times out if that is sooner."""
        return min(self._last_ping_ns + self._heartbeat_ns(), self.silence_ends_ns())

    def ping_if_due(self, now_ns: int) -> None:
        if now_ns - self._last_ping_ns >= self._heartbeat_ns():
            self._shared.queue(self.ping(now_ns))

    def ping(self, now_ns: int) -> Ping:
        """Return the next PING, and record it as sent. The caller must send it."""
        self.ping_nonce += 1
        self._last_ping_ns = now_ns
        if self.unanswered_ns is None:
            self.unanswered_ns = now_ns
        return Ping(self._shared.parameters.epoch, self.ping_nonce)

    def silence_ends_ns(self) -> int:
        """Return the time at which the drafter times out, or `U64_MAX` while no PING waits for its answer."""
        if self.unanswered_ns is None:
            return U64_MAX
        return self.unanswered_ns + SILENT_HEARTBEATS * self._heartbeat_ns()

    def _heartbeat_ns(self) -> int:
        return self._shared.terms().heartbeat_ms * NANOSECONDS_PER_MS
