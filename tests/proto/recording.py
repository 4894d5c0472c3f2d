"""Transport wrappers that write every frame between a verifier and a drafter into a capture file.

A sent frame is recorded once the wrapped transport has taken it, and a received frame before it is handed on. So the
capture has the order that this process saw. Nothing is changed, delayed or checked.
"""

from collections.abc import Sequence

from dspark_proto.buffers import Buffer
from dspark_proto.capture.records import Direction, TransportKind
from dspark_proto.capture.writer import CaptureWriter
from dspark_proto.placement import Place, PlacedFrame, Received
from dspark_proto.transports.base import ClientTransport, PeerFrame, ServerTransport


class RecordingClient:
    """A verifier's `ClientTransport` that records the frames of ``inner``, under the number ``connection``."""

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
        frames = self._inner.poll(timeout_ms)
        for frame in frames:
            frame_bytes = bytes(frame) if isinstance(frame, PlacedFrame) else frame
            self._writer.frame(Direction.DOWN, self._transport_kind, self._connection, frame_bytes)
        return frames

    def close(self) -> None:
        """Close the inner transport; the writer stays open."""
        self._inner.close()


class RecordingServer:
    """A drafter's `ServerTransport` that records the frames of ``inner``. It numbers the peers as they appear."""

    def __init__(self, inner: ServerTransport, writer: CaptureWriter, transport: TransportKind) -> None:
        self._inner = inner
        self._writer = writer
        self._transport_kind = transport
        self.connections: dict[bytes, int] = {}

    @property
    def endpoint(self) -> str:
        return self._inner.endpoint

    def send(self, peer: bytes, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Send ``frames`` to ``peer``; they are recorded when the inner transport has taken them."""
        sent = self._inner.send(peer, frames, timeout_ms)
        if sent:
            for frame in frames:
                self._writer.frame(Direction.DOWN, self._transport_kind, self._connection_number(peer), frame)
        return sent

    def poll(self, timeout_ms: int) -> list[PeerFrame]:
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
