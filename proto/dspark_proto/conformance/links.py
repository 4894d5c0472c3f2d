"""The conformance harness's end of a connection to the testee.

A link carries raw frames over any transport. Whenever the harness waits, a testee in this process gets to run, through
its `MachineHost`. A virtual clock advances when both sides are idle. A remote testee is polled on the real clock.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

from ..buffers import Buffer, byte_view
from ..errors import RemoteProtocolError
from ..prefix import frame_bytes
from ..transports import ClientTransport, ServerTransport
from .clock import NS_PER_MS, Clock
from .peers import MachineHost
from .verdicts import TimedOut, Unreachable, Unsupported

SEND_TIMEOUT_MS = 5000
# While both sides are idle, the virtual clock advances in ticks that double from the first to the second value.
_FIRST_TICK_MS = 5
_MAX_TICK_MS = 160
_POLL_MS = 20


class TesteeLink(Protocol):
    """One connection to the testee."""

    @property
    def clock(self) -> Clock:
        """The virtual clock that both ends share, or the real clock for a remote testee."""

    def begin_case(self, limit_ms: int) -> None:
        """Start a case. On the real clock, `receive` raises :class:`TimedOut` after ``limit_ms``, whatever arrives."""

    def send(self, *frames: Buffer) -> None:
        """Send whole frames in order. Raises :class:`Unreachable`."""

    def receive(self, timeout_ms: int) -> bytes | None:
        """Return the next frame, or None if none arrives in time."""

    def held(self) -> dict[str, int]:
        """Return the resources that an in-process testee has leaked, or nothing if it cannot be asked."""

    def close(self) -> None:
        """End the connection."""


def _fits_byte_stream(frame: Buffer) -> bool:
    """Return whether a byte stream can carry ``frame``, which needs a valid prefix with the true length."""
    try:
        return frame_bytes(byte_view(frame), 0, len(frame)) == len(frame)
    except RemoteProtocolError:
        return False


class _QueuedLink:
    """The base of `ClientLink` and `ServerLink`, which waits for frames and queues them."""

    is_byte_stream = False

    def _check_sendable(self, frames: Sequence[Buffer]) -> None:
        """Raise :class:`Unsupported` for a frame that a stream cannot carry."""
        if self.is_byte_stream and not all(_fits_byte_stream(frame) for frame in frames):
            raise Unsupported("a transport that carries frames with a wrong prefix")

    def __init__(self, clock: Clock, host: MachineHost | None) -> None:
        self.clock = clock
        self._host = host
        self._received_frames: deque[bytes] = deque()
        self._case_deadline_ns: int | None = None

    def begin_case(self, limit_ms: int) -> None:
        """Start the time limit of a case, and reset the clock's record of stalls."""
        self._case_deadline_ns = self.clock.now_ns() + limit_ms * NS_PER_MS if self.clock.real else None
        self.clock.stall_ns = 0

    def _step_testee(self) -> bool:
        """Step an in-process testee, and return whether it did anything."""
        return self._host is not None and self._host.turn(self.clock.now_ns(), 0)

    def _wait(self, timeout_ms: int, poll: Callable[[int], list[bytes]]) -> bytes | None:
        if self._case_deadline_ns is not None and self.clock.now_ns() > self._case_deadline_ns:
            raise TimedOut("the case did not come to an end")
        end_ns = self.clock.now_ns() + timeout_ms * NS_PER_MS
        tick_ms = _FIRST_TICK_MS
        while not self._received_frames:
            # Read the time before polling, so that a stalled harness polls once more before it reports a timeout.
            remaining_ns = end_ns - self.clock.now_ns()
            busy = self._step_testee()
            poll_ms = 0 if self._host or remaining_ns <= 0 else min(_POLL_MS, remaining_ns // NS_PER_MS + 1)
            self._received_frames.extend(poll(poll_ms))
            if self._received_frames:
                break
            if remaining_ns <= 0:
                return None
            if self._host is not None and not busy:
                self.clock.pass_ms(min(tick_ms, max(1, remaining_ns // NS_PER_MS)))
                tick_ms = min(2 * tick_ms, _MAX_TICK_MS)
        return self._received_frames.popleft()


class ClientLink(_QueuedLink):
    """A link on which the harness connects to a drafter."""

    def __init__(self, client: ClientTransport, clock: Clock, host: MachineHost | None = None) -> None:
        super().__init__(clock, host)
        self._client = client

    def await_connect_error(self) -> str:
        """Return why the transport has failed to connect, or "" if it reports no reason within a second."""
        for _ in range(1000 // _POLL_MS):
            if trouble := getattr(self._client, "trouble", None):
                return str(trouble)
            self._client.poll(_POLL_MS)
        return ""

    def send(self, *frames: Buffer) -> None:
        self._check_sendable(frames)
        if not self._client.send(list(frames), SEND_TIMEOUT_MS):
            raise Unreachable("the testee takes no frames")

    def receive(self, timeout_ms: int) -> bytes | None:
        return self._wait(timeout_ms, lambda wait: [bytes(frame) for frame in self._client.poll(wait)])

    def held(self) -> dict[str, int]:
        """Report nothing, since the harness asks a drafter with STATS."""
        return {}

    def close(self) -> None:
        self._client.close()


class ServerLink(_QueuedLink):
    """A link on which a verifier connects to the harness. The testee is the connection that sent the last frame."""

    def __init__(
        self,
        server: ServerTransport,
        clock: Clock,
        host: MachineHost | None = None,
        list_leaks: Callable[[], dict[str, int]] = dict,
        close: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(clock, host)
        self._server = server
        self._list_leaks = list_leaks
        self._close = close
        self.peer: bytes | None = None
        self.peers: set[bytes] = set()

    def send(self, *frames: Buffer) -> None:
        self._check_sendable(frames)
        if self.peer is None or not self._server.send(self.peer, list(frames), SEND_TIMEOUT_MS):
            raise Unreachable("the testee takes no frames")

    def receive(self, timeout_ms: int) -> bytes | None:
        return self._wait(timeout_ms, self._poll)

    def _poll(self, wait_ms: int) -> list[bytes]:
        peer_frames = self._server.poll(wait_ms)
        if peer_frames:
            self.peer = peer_frames[-1].peer
            self.peers.update(peer_frame.peer for peer_frame in peer_frames)
        return [bytes(peer_frame.frame) for peer_frame in peer_frames if peer_frame.peer == self.peer]

    def held(self) -> dict[str, int]:
        return self._list_leaks()

    def close(self) -> None:
        """Release the resources of the current case. The server stays open."""
        self._close()
