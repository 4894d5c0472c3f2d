"""Drives both ends of a real transport from one thread, so that conformance cases can use it on a virtual clock.

`send` returns only when the frames have come out of the other socket. So no frame is in flight while virtual time
passes, and a case takes the same course on a busy machine as on an idle machine.
"""

from collections.abc import Callable, Sequence
from typing import Final

from ..buffers import Buffer
from ..placement import Place
from ..transports import PeerFrame, open_client, open_server
from .open_transport import LOOPBACK
from .verdicts import Unreachable

_POLL_MS: Final = 2
_MAX_POLLS: Final = 30_000
"""The number of polls after which a frame counts as lost. Unlike a timeout, it cannot expire in a stalled process."""


class LockstepServer:
    """A `ServerTransport` on loopback that creates its own clients, so that it can drive them.

    ``inner`` is the wrapped transport, and ``arrived`` holds the frames that the next `poll` returns.
    """

    def __init__(self, transport: str) -> None:
        self.inner = open_server(LOOPBACK[transport])
        self.endpoint = self.inner.endpoint
        self.arrived: list[PeerFrame] = []
        self.clients: list[LockstepClient] = []

    def connect(self) -> LockstepClient:
        self.clients.append(LockstepClient(self))
        return self.clients[-1]

    def send(self, peer: bytes, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send ``frames``, and drive the client until they have arrived."""
        client = next((client for client in self.clients if client.peer == peer), None)
        if client is None or not self.inner.send(peer, frames):
            return False
        expected_count = len(client.arrived) + len(frames)
        client.poll_until(lambda: len(client.arrived) >= expected_count, client_ms=_POLL_MS)
        return True

    def poll(self, timeout_ms: int) -> list[PeerFrame]:
        """Return the received frames. There is no need to wait, since `send` has delivered them."""
        arrived = self.arrived
        self.arrived = []
        return arrived

    def close(self) -> None:
        for client in list(self.clients):
            client.close()
        self.inner.close()


class LockstepClient:
    """A `ClientTransport` of a `LockstepServer`. ``peer`` is the server's id for it, known after its first frame."""

    place: Place | None = None

    def __init__(self, server: LockstepServer) -> None:
        self._server = server
        self._inner = open_client(server.endpoint)
        self.peer: bytes | None = None
        self.arrived: list[memoryview] = []

    def send(self, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send ``frames``, and drive both ends until they have arrived."""
        expected_count = len(self._server.arrived) + len(frames)
        self.poll_until(lambda: self._inner.send(frames, _POLL_MS))
        self.poll_until(lambda: len(self._server.arrived) >= expected_count, server_ms=_POLL_MS)
        return True

    def poll_until(self, done: Callable[[], bool], server_ms: int = 0, client_ms: int = 0) -> None:
        """Poll both ends until ``done``, since a transport connects and flushes only when polled.

        ``server_ms`` and ``client_ms`` are the timeouts of each poll. Raises :class:`Unreachable`.
        """
        for _ in range(_MAX_POLLS):
            if done():
                return
            for peer_frame in self._server.inner.poll(server_ms):
                self.peer = peer_frame.peer
                self._server.arrived.append(PeerFrame(peer_frame.peer, memoryview(bytes(peer_frame.frame))))
            self.arrived += [memoryview(bytes(frame)) for frame in self._inner.poll(client_ms)]
        raise Unreachable("the transport did not deliver a frame")

    def poll(self, timeout_ms: int) -> list[memoryview]:
        """Return the received frames. There is no need to wait, since `send` has delivered them."""
        arrived = self.arrived
        self.arrived = []
        return arrived

    def close(self) -> None:
        if self in self._server.clients:
            self._server.clients.remove(self)
            self._inner.close()
