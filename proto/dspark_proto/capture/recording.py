"""Transport wrappers that write every frame between a verifier and a drafter into a capture file.

A sent frame is recorded once the wrapped transport has taken it, and a received frame before it is handed on. So the
capture has the order that this process saw. Nothing is changed, delayed or checked. `transports.base` defines the
interfaces ``ClientTransport`` and ``ServerTransport``.
"""

from collections.abc import Sequence

from ..buffers import Buffer
from ..placement import Place, PlacedFrame, Received
from ..transports.base import ClientTransport, PeerFrame, ServerTransport
from .records import Direction, TransportKind
from .writer import CaptureWriter


class RecordingClient:
    """Records the verifier's transport ``inner``, under the number ``connection``."""

    def __init__(
        self, inner: ClientTransport, writer: CaptureWriter, transport: TransportKind, connection: int = 0
    ) -> None:
        self._inner = inner
        self._writer = writer
        self._transport_kind = transport
        self._connection = connection

    @property
    def place(self) -> Place | None:
        """The inner transport's callback for receiving a large body directly into its final buffer."""
        return self._inner.place

    @place.setter
    def place(self, place: Place | None) -> None:
        self._inner.place = place

    def send(self, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send ``frames``; they are recorded when the inner transport has taken them."""
        sent = self._inner.send(frames, timeout_ms)
        if sent:
            for frame in frames:
                self._writer.frame(Direction.UP, self._transport_kind, self._connection, frame)
        return sent

    def poll(self, timeout_ms: int) -> Sequence[Received]:
        """Record and return the frames that have arrived."""
        frames = self._inner.poll(timeout_ms)
        for frame in frames:
            frame_bytes = bytes(frame) if isinstance(frame, PlacedFrame) else frame
            self._writer.frame(Direction.DOWN, self._transport_kind, self._connection, frame_bytes)
        return frames

    def close(self) -> None:
        """Close the inner transport; the writer stays open."""
        self._inner.close()


class RecordingServer:
    """Records a drafter's transport ``inner``. ``connections`` numbers the peers in the order of their first frame."""

    def __init__(self, inner: ServerTransport, writer: CaptureWriter, transport: TransportKind) -> None:
        self._inner = inner
        self._writer = writer
        self._transport_kind = transport
        self.connections: dict[bytes, int] = {}

    @property
    def endpoint(self) -> str:
        """The inner transport's address."""
        return self._inner.endpoint

    def send(self, peer: bytes, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send ``frames`` to ``peer``; they are recorded when the inner transport has taken them."""
        sent = self._inner.send(peer, frames, timeout_ms)
        if sent:
            for frame in frames:
                self._writer.frame(Direction.DOWN, self._transport_kind, self._connection_number(peer), frame)
        return sent

    def poll(self, timeout_ms: int) -> list[PeerFrame]:
        """Record and return the frames that have arrived."""
        peer_frames = self._inner.poll(timeout_ms)
        for peer_frame in peer_frames:
            self._writer.frame(
                Direction.UP, self._transport_kind, self._connection_number(peer_frame.peer), peer_frame.frame
            )
        return peer_frames

    def close(self) -> None:
        """Close the inner transport; the writer stays open."""
        self._inner.close()

    def _connection_number(self, peer: bytes) -> int:
        return self.connections.setdefault(peer, len(self.connections))
