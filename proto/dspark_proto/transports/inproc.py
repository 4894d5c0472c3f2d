"""A transport of two queues and no sockets, for a draft worker inside its verifier's process, and for tests.

It keeps the contract of ``base``: frames arrive whole and in order, and ``send`` copies them. It is single-threaded, so
``poll`` never waits.
"""

from collections import deque
from collections.abc import Sequence
from typing import Final

from ..buffers import Buffer
from ..placement import Place
from .base import PeerFrame

QUEUE_FRAMES: Final = 1024
IN_PROCESS: Final = "inproc://drafter"
"""The address that stands for a worker in its verifier's process. It cannot be opened like other addresses."""


class InprocServer:
    """The worker's end, which implements ``ServerTransport``. ``connect`` creates its clients."""

    def __init__(self) -> None:
        self._received_frames: deque[PeerFrame] = deque()
        self._clients: dict[bytes, InprocClient] = {}
        self._serial = 0

    @property
    def endpoint(self) -> str:
        """A name for logs."""
        return "inproc"

    def connect(self) -> InprocClient:
        """Return a new client, under a peer name that has not been used before."""
        self._serial += 1
        client = InprocClient(self, self._serial.to_bytes(4, "big"))
        self._clients[client.peer] = client
        return client

    def send(self, peer: bytes, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Queue copies of ``frames`` for ``peer``; False when it is gone or has no room."""
        client = self._clients.get(peer)
        return client is not None and client.deliver(frames)

    def poll(self, timeout_ms: int) -> list[PeerFrame]:
        """Return the frames that have arrived."""
        frames = list(self._received_frames)
        self._received_frames = deque()
        return frames

    def close(self) -> None:
        """Disconnect every client and drop what is queued."""
        self._clients.clear()
        self._received_frames.clear()

    def deliver(self, client: InprocClient, frames: Sequence[Buffer]) -> bool:
        """Queue copies of a client's frames. Return False if the client is disconnected or the queue is full."""
        if client.peer not in self._clients or len(self._received_frames) + len(frames) > QUEUE_FRAMES:
            return False
        self._received_frames.extend(PeerFrame(client.peer, memoryview(bytes(frame))) for frame in frames)
        return True

    def forget(self, client: InprocClient) -> None:
        """Disconnect a client."""
        self._clients.pop(client.peer, None)


class InprocClient:
    """The verifier's end, which implements ``ClientTransport``."""

    place: Place | None = None

    def __init__(self, server: InprocServer, peer: bytes) -> None:
        self.peer = peer
        self._server = server
        self._received_frames: deque[memoryview] = deque()

    def send(self, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Queue copies of ``frames``; False when the server is gone or has no room."""
        return self._server.deliver(self, frames)

    def poll(self, timeout_ms: int) -> list[memoryview]:
        """Return the frames that have arrived."""
        frames = list(self._received_frames)
        self._received_frames = deque()
        return frames

    def close(self) -> None:
        """Disconnect from the server."""
        self._server.forget(self)

    def deliver(self, frames: Sequence[Buffer]) -> bool:
        """Queue copies of the server's frames. Return False if the queue is full."""
        if len(self._received_frames) + len(frames) > QUEUE_FRAMES:
            return False
        self._received_frames.extend(memoryview(bytes(frame)) for frame in frames)
        return True
