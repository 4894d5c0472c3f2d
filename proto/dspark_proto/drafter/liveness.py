"""Ends a drafter's connection to a verifier that has been silent too long (SPEC.md, "Timers"). It sends no PINGs."""

from ..connection_state import ConnectionState
from ..events import PeerSilent
from ..limits import NANOSECONDS_PER_MS, SILENT_HEARTBEATS_WORKER
from ..registry import ErrorCode
from ..states import DrafterState


class DrafterLiveness:
    """Tracks the verifier's silence. ``heard_ns`` is when the last frame with a valid header arrived."""

    def __init__(self, shared: ConnectionState[DrafterState]) -> None:
        self._shared = shared
        self.heard_ns = 0

    def next_deadline_ns(self) -> int | None:
        """Return when the verifier times out, or None without a connection."""
        if self._shared.state not in (DrafterState.ACTIVE, DrafterState.DRAINING):
            return None
        return self.heard_ns + self._shared.terms().heartbeat_ms * SILENT_HEARTBEATS_WORKER * NANOSECONDS_PER_MS

    def expire(self, now_ns: int) -> PeerSilent | None:
        """End the connection if the deadline has come."""
        deadline_ns = self.next_deadline_ns()
        if deadline_ns is None or now_ns < deadline_ns:
            return None
        self._shared.count(ErrorCode.PEER_SILENT)
        self._shared.move("lose")
        self._shared.negotiated = None
        return PeerSilent(now_ns - self.heard_ns)
