"""One end of the join protocol's link, without I/O: its greeting, its heartbeat, and multiplexed byte streams.

The link connects a host and a guest. Each stream leads to a named *service* of the other end, and has *credit*, the
number of bytes that its sender may still send. Frames are numbered, because ZeroMQ's CURVE encryption notices a changed
or repeated frame, but not a missing frame.

- A stream has no gaps, and at most `WINDOW_BYTES` of it are received but not yet consumed.
- Each end has at most `STREAMS_MAX` streams open.
- Whatever a peer sends either has its effect or raises JoinError.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from ..buffers import Buffer
from .fields import JoinError, JoinRecord, sanitize_text
from .messages import (
    COMPUTE,
    MEMORY,
    VERSION,
    WINDOW_BYTES,
    Bye,
    Close,
    Credit,
    Data,
    Hello,
    InvalidTaskError,
    Open,
    Ping,
    Pong,
    Status,
    Unused,
    decode,
    encode,
    name_of,
)
from .task import Task

STREAMS_MAX: Final = 64
PING_S: Final = 1.0
SILENCE_S: Final = 10.0
LENDING_SILENCE_S: Final = 120.0
"""The longest silence while the guest lends memory. It is long, because ending such a link unloads the model."""
COMPUTING_SILENCE_S: Final = 150.0
"""The longest silence while the guest holds a part of the model, and nothing waits for the link.

TCP doubles the time between its retransmissions, so an outage of one minute can be a silence of two.
"""
_CREDIT_THRESHOLD_BYTES: Final = WINDOW_BYTES // 4
NUMBER_BYTES: Final = 4  # of the sequence number that begins each frame, and wraps around
_HELLO_START: Final = encode(Hello(version=VERSION, services=()), bytes(NUMBER_BYTES))[: NUMBER_BYTES + 1]
"""The first bytes of every link: sequence number 0, and the type byte of HELLO."""


def _encode_sequence_number(count: int) -> bytes:
    return (count % 256**NUMBER_BYTES).to_bytes(NUMBER_BYTES, "little")


def is_hello(frame: Buffer) -> bool:
    """Whether a frame would begin a link."""
    return frame[: len(_HELLO_START)] == _HELLO_START


def farewell(bye: Bye) -> bytes:
    """Encode a BYE for a connection that has no session. A BYE is valid with any sequence number."""
    return encode(bye, _encode_sequence_number(0))


class ByeError(JoinError):
    """The link has ended with a BYE, for this `reason`."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"BYE ({reason})")
        self.reason = reason


class RefusedTask(JoinRecord):
    """The event that a guest has refused a TASK, and has answered it with `status`. It replaces the last task."""

    status: Status


@dataclass(slots=True)
class _Stream:
    """The flow control of one stream, in bytes."""

    service: str
    send_credit: int = WINDOW_BYTES
    receive_credit: int = WINDOW_BYTES
    owed: int = 0
    """The bytes that have been consumed, but not yet credited back to the peer."""


class JoinSession:
    """The state of one end of a link, which offers `services` and passes each outgoing frame to `send`.

    `peer` is the other end's HELLO, once that has arrived. `release` and `allowed` go into this end's HELLO.
    """

    def __init__(
        self,
        send: Callable[[bytes], None],
        services: Sequence[str],
        now_s: float,
        *,
        is_host: bool,
        release: str | None = None,
        allowed: tuple[str, ...] | None = None,
    ) -> None:
        self.peer: Hello | None = None
        self.round_trip_s: float | None = None
        self.last_answered_ping = 0
        """The number in the latest PONG. The peer has received every frame before the PING of that number."""
        self._send = send
        self._services = tuple(services)
        self._is_host = is_host
        self._streams: dict[int, _Stream] = {}
        self._next_own_stream = 1 if is_host else 2  # the host's stream ids are odd, and the guest's even
        self._next_peer_stream = 2 if is_host else 1
        self._heard_s = now_s
        self._pinged_s = now_s - PING_S
        self._pings_sent = 0
        self._timed_ping = 0  # the number of the latest heartbeat PING, whose round trip is measured
        self._is_timed_ping_answered = True
        self._frames_sent = self._frames_received = 0
        self.tell(Hello(version=VERSION, services=self._services, release=release, allowed=allowed))

    def tell(self, message: JoinRecord | Data) -> None:
        """Send a message under the next sequence number."""
        frame = encode(message, _encode_sequence_number(self._frames_sent))
        self._frames_sent += 1
        self._send(frame)

    def receive(self, frame: Buffer, now_s: float) -> JoinRecord | Data | None:
        """Return what the owner must act on: a `RefusedTask`, or any message but PING and PONG. Raises JoinError."""
        message = self._decode(memoryview(frame)[NUMBER_BYTES:])
        if isinstance(message, Bye):
            raise ByeError(message.reason)
        if frame[:NUMBER_BYTES] != _encode_sequence_number(self._frames_received):
            raise JoinError("frames with a gap between them")
        self._frames_received += 1
        self._heard_s = now_s
        if self.peer is None:
            return self._on_hello(message)
        return self._handle(message, now_s)

    def _handle(self, message: JoinRecord | Data | None, now_s: float) -> JoinRecord | Data | None:
        match message:
            case Data() | Credit() | Close():
                return self._on_stream_message(message)
            case Open():
                return self._on_open(message)
            case Ping():
                self.tell(Pong(number=message.number))
            case Pong():
                self._on_pong(message, now_s)
            case RefusedTask():
                self.tell(message.status)
                return message
            case JoinRecord():
                if not isinstance(message, Status if self._is_host else Task | Unused):
                    raise JoinError(f"an unexpected {name_of(type(message))}")
                return message
        return None

    def _decode(self, frame: Buffer) -> JoinRecord | Data | None:
        """Decode a frame. An invalid task, as a later release may send, must not cost a guest its other services."""
        try:
            return decode(frame)
        except InvalidTaskError as error:
            if self._is_host:
                raise
            reason = sanitize_text(f"it got {error}: install the same release on both machines")
            return RefusedTask(status=Status(task=error.number, phase="failed", reason=reason))

    def carries(self, service: str) -> bool:
        """Return whether a stream of `service` is open."""
        return any(stream.service == service for stream in self._streams.values())

    def tick(self, now_s: float, *, is_computing: bool = False) -> None:
        """Send a PING if it is due. Call it at least every `PING_S`. Raises JoinError after too long a silence.

        `is_computing` says that the guest holds a part of the model, and that this end waits for no answer.
        """
        max_silence_s = LENDING_SILENCE_S if self.carries(MEMORY) else SILENCE_S
        if is_computing and self.carries(COMPUTE):
            max_silence_s = COMPUTING_SILENCE_S
        if now_s - self._heard_s > max_silence_s:
            raise JoinError(f"no answer for {max_silence_s:g} s")
        if self.peer is not None and now_s - self._pinged_s >= PING_S:
            # Ping even if the last PING is unanswered. The peer's PONG may be queued after its bulk data, and meanwhile
            # only our PINGs tell it that this end is alive.
            self._pinged_s = now_s
            self._is_timed_ping_answered = False
            self._timed_ping = self.send_ping()

    def send_ping(self) -> int:
        """Send a PING, and return its number."""
        self._pings_sent += 1
        self.tell(Ping(number=self._pings_sent))
        return self._pings_sent

    def open(self, service: str, digest: bytes | None = None, offset: int = 0) -> int | None:
        """Open a stream, and return its id. Return None if the peer has no such service, or too many are open."""
        if self.peer is None or service not in self.peer.services or self._count_streams(own=True) >= STREAMS_MAX:
            return None
        stream = self._next_own_stream
        self.tell(Open(stream=stream, service=service, digest=digest, offset=offset))
        self._next_own_stream += 2
        self._streams[stream] = _Stream(service)
        return stream

    def room(self, stream: int) -> int:
        """Return how many bytes may be sent on a stream now."""
        return self._streams[stream].send_credit

    def send(self, stream: int, payload: Buffer) -> None:
        """Send `payload` on a stream. The caller must keep it within the stream's `room`."""
        self._streams[stream].send_credit -= len(payload)
        self.tell(Data(stream, payload))

    def record_consumed(self, stream: int, size: int) -> None:
        """Record that the owner has consumed `size` bytes of DATA, and return credit once enough has accumulated."""
        state = self._streams[stream]
        state.owed += size
        if state.owed >= _CREDIT_THRESHOLD_BYTES:
            self.tell(Credit(stream=stream, size=state.owed))
            state.receive_credit += state.owed
            state.owed = 0

    def close(self, stream: int) -> None:
        """Close both directions of a stream. The peer still delivers what was sent before."""
        if self._streams.pop(stream, None) is not None:
            self.tell(Close(stream=stream))

    def _on_hello(self, message: JoinRecord | Data | None) -> Hello:
        if not isinstance(message, Hello):
            raise JoinError("no HELLO")
        if message.version != VERSION:
            self.tell(Bye(reason="version"))
            raise ByeError("version")
        self.peer = message
        return message

    def _on_pong(self, message: Pong, now_s: float) -> None:
        """Handle a PONG, and measure the round trip if it answers the latest heartbeat."""
        self.last_answered_ping = message.number
        if message.number == self._timed_ping and not self._is_timed_ping_answered:
            self.round_trip_s = now_s - self._pinged_s
            self._is_timed_ping_answered = True

    def _is_own(self, stream: int) -> bool:
        return stream % 2 == self._is_host

    def _count_streams(self, *, own: bool) -> int:
        """Count the open streams that this end has opened, or without `own` the streams that the peer has opened."""
        return sum(self._is_own(stream) == own for stream in self._streams)

    def _on_open(self, message: Open) -> Open:
        """Check the peer's OPEN, and add its stream."""
        if message.stream != self._next_peer_stream:
            raise JoinError(f"an OPEN of stream {message.stream}, out of turn")
        if message.service not in self._services or self._count_streams(own=False) >= STREAMS_MAX:
            raise JoinError(f"an OPEN for {message.service}, which is not on offer")
        self._next_peer_stream += 2
        self._streams[message.stream] = _Stream(message.service)
        return message

    def _on_stream_message(self, message: Data | Credit | Close) -> Data | Credit | Close | None:
        """Apply a message to its stream's state, and return it. Return None if the stream is already closed."""
        if (state := self._streams.get(message.stream)) is None:
            next_stream = self._next_own_stream if self._is_own(message.stream) else self._next_peer_stream
            if not 0 < message.stream < next_stream:
                raise JoinError(f"a {name_of(type(message))} of stream {message.stream}, which was never opened")
            return None  # the peer sent it before this end's CLOSE arrived
        if isinstance(message, Data):
            state.receive_credit -= len(message.payload)
        elif isinstance(message, Credit):
            state.send_credit += message.size
        else:
            del self._streams[message.stream]
        if state.receive_credit < 0 or state.send_credit > WINDOW_BYTES:
            raise JoinError(f"a {name_of(type(message))} beyond the window of stream {message.stream}")
        return message
