"""The verifier's heartbeat: when to send a PING, and when the drafter counts as silent.

Invariant: silence is counted from the first PING without an answer, so a stall of the verifier's own thread, which
sends no PING, never ends a connection. Any frame is an answer. Spec: SPEC.md, sections "Timers" and "PING, PONG".
"""

from ..connection_state import ConnectionState
from ..limits import (
    NANOSECONDS_PER_MS,
    SILENT_HEARTBEATS,
    U64_MAX,
)
from ..messages import (
    Ping,
)
from ..states import VerifierState


class VerifierLiveness:
    """``heard_ns`` is when the last frame came, ``unanswered_ns`` when the first PING since then left."""

    def __init__(self, shared: ConnectionState[VerifierState]) -> None:
        self._shared = shared
        self.heard_ns = 0
        self.unanswered_ns: int | None = None
        self._last_ping_ns = 0
        self.ping_nonce = 0

    def start(self, now_ns: int) -> None:
        """The first PING is due one heartbeat from now."""
        self._last_ping_ns = now_ns

    def heard(self, now_ns: int) -> None:
        """Count silence anew from now."""
        self.heard_ns = now_ns
        self.unanswered_ns = None

    def next_deadline_ns(self) -> int:
        """When the next PING is due, or the drafter counts as silent if that is sooner."""
        return min(self._last_ping_ns + self._heartbeat_ns(), self.silence_ends_ns())

    def beat(self, now_ns: int) -> None:
        """Queue a PING if one is due."""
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
