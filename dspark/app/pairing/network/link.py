"""Tunnels local sockets through the one connection between a host and a guest.

The connection between a host and a guest is their *link*. Words in capitals are messages of the join protocol,
`dspark_proto.join`.

Each stream joins a socket on this machine to a socket on the other. `JoinSession` implements the protocol without I/O,
and this module moves the bytes. Every stream has its own credit-based flow control, so a slow reader stalls no other.

Everything goes through the one encrypted connection that the guest has dialled. So the guest's firewall needs no rule,
and its worker need not know about the link. However, a message passes six threads and takes ten times the CPU time of
TLS, which is why tensor-parallel ranks and pipeline stages bypass the tunnel.
"""

import asyncio
import logging
import socket
import time
from collections.abc import Callable, Mapping
from typing import cast

from dspark import __version__
from dspark.app.pairing.network.pacing import TransferPacer
from dspark_proto.buffers import Buffer
from dspark_proto.join.fields import JoinError, JoinRecord
from dspark_proto.join.messages import DATA_BYTES_MAX, PIECE, Bye, Close, Credit, Data, Open
from dspark_proto.join.session import PING_S, STREAMS_MAX, ByeError, JoinSession

logger = logging.getLogger(__name__)

Service = Callable[[Open], socket.socket]
"""A handler for a peer's request to open a stream. It returns a connected socket at once, or raises OSError."""

MAX_BACKLOG_BYTES = 32 << 20
"""The most that a link buffers in each direction, for all its streams together. Beyond that, the link ends."""
_TICK_INTERVAL_S = PING_S / 4


class PairedLink:
    """One end of a link, for the lifetime of one connection.

    The caller passes each incoming frame to `receive`. `send` transmits an outgoing frame, and returns False if it
    cannot. `on_message` is called with the peer's HELLO, TASK, STATUS and UNUSED messages. On a host, `allowed` lists
    the guest's services that the user has permitted. `is_computing` returns whether the guest holds a part of the
    model, in which case the link survives a long outage.
    """

    def __init__(
        self,
        send: Callable[[bytes], bool],
        services: Mapping[str, Service],
        on_message: Callable[[JoinRecord], None],
        *,
        is_host: bool,
        allowed: tuple[str, ...] | None = None,
        is_computing: Callable[[], bool] = lambda: False,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.ended: asyncio.Future[JoinError] = self._loop.create_future()
        """A future for the reason why the link has ended."""
        self._send_frame = send
        self._services = services
        self._on_message = on_message
        self._is_computing = is_computing
        self._pipes: dict[int, _Pipe] = {}
        """Each stream's `_Pipe` to its local socket, by stream id. It stays until its last byte has been written."""
        self._is_broken = False
        self._received_at_s = time.monotonic()
        self.session = JoinSession(
            self._send, list(services), time.monotonic(), is_host=is_host, release=__version__, allowed=allowed
        )
        self._timer = self._loop.call_later(_TICK_INTERVAL_S, self._tick)

    @property
    def round_trip_ms(self) -> float | None:
        """The round-trip time of the last answered ping, or None before the first."""
        round_trip_s = self.session.round_trip_s
        return None if round_trip_s is None else 1000 * round_trip_s

    @property
    def silence_s(self) -> float:
        """The time since the peer's last frame."""
        return time.monotonic() - self._received_at_s

    def receive(self, frame: Buffer) -> None:
        """Handle a frame from the peer. An error ends the link, and is not raised."""
        if self.ended.done():
            return
        self._received_at_s = time.monotonic()
        try:
            self._dispatch(self.session.receive(frame, self._received_at_s))
        except ByeError as error:
            self.end(error)
        except JoinError as error:
            self.end(JoinError(f"it sent {error}"), Bye(reason="fault"))
        except Exception as error:
            logger.exception("a link to a paired machine has failed")
            self.end(JoinError(repr(error)), Bye(reason="fault"))

    def attach(self, local_socket: socket.socket, service: str, digest: bytes | None = None, offset: int = 0) -> None:
        """Connect the socket `local_socket` to a service of the peer, or close it if no stream can be opened."""
        stream_id = None if self.ended.done() else self.session.open(service, digest, offset)
        if stream_id is None:
            local_socket.close()
        else:
            self._pipes[stream_id] = _Pipe(self.session, stream_id, service, local_socket, self._pipes)

    def abort_streams(self, service: str) -> None:
        for pipe in list(self._pipes.values()):
            if pipe.service == service:
                pipe.close(abort=True)

    def end(self, reason: JoinError, bye: Bye | None = None) -> None:
        """Send `bye` if given, and abort all streams. A second call does nothing."""
        if self.ended.done():
            return
        if bye is not None:
            self.session.tell(bye)
        self._is_broken = True
        self.ended.set_result(reason)
        self._timer.cancel()
        for pipe in list(self._pipes.values()):
            pipe.close(abort=True)

    def _send(self, frame: bytes) -> None:
        if not self._is_broken and not self._send_frame(frame):
            self._is_broken = True  # no frame may follow a lost one
            self._loop.call_soon(self.end, JoinError("the connection has ended"))

    def _tick(self) -> None:
        self._timer = self._loop.call_later(_TICK_INTERVAL_S, self._tick)
        try:
            self.session.tick(time.monotonic(), is_computing=self._is_computing())
        except JoinError as error:
            self.end(error, Bye(reason="fault"))

    def _dispatch(self, message: JoinRecord | Data | None) -> None:
        match message:
            case Data():
                pipe = self._pipes[message.stream]
                pipe.on_data(message.payload)
                if pipe.uncredited_bytes:
                    self._check_backlog()
            case Credit():
                self._pipes[message.stream].resume_sending()
            case Close():
                self._pipes[message.stream].close()
                self._limit_closed_pipes()
            case Open():
                try:
                    local_socket = self._services[message.service](message)
                except OSError:
                    self.session.close(message.stream)
                else:
                    pipe = _Pipe(self.session, message.stream, message.service, local_socket, self._pipes)
                    self._pipes[message.stream] = pipe
            case JoinRecord():
                self._on_message(message)
            case None:  # the session has handled the frame, which may have been a PONG
                self._update_pacing()

    def _update_pacing(self) -> None:
        for pipe in self._pipes.values():
            pipe.update_pacing()

    def _check_backlog(self) -> None:
        if sum(pipe.uncredited_bytes for pipe in self._pipes.values()) > MAX_BACKLOG_BYTES:
            raise JoinError("too much data that nothing reads")

    def _limit_closed_pipes(self) -> None:
        """Abort the oldest closed pipes, so that a peer cannot pile up sockets whose data nobody reads."""
        closed_pipes = [pipe for pipe in self._pipes.values() if not pipe.is_open]
        for pipe in closed_pipes[:-STREAMS_MAX]:
            pipe.close(abort=True)


class _Pipe(asyncio.BufferedProtocol):
    """Copies bytes in both directions between one stream and its local socket.

    It reads from the socket only as much as the peer has granted credit for, and it returns credit to the peer only
    while the socket keeps up. When it is finished, it removes itself from `pipes`.
    """

    def __init__(
        self, session: JoinSession, stream_id: int, service: str, local_socket: socket.socket, pipes: dict[int, _Pipe]
    ) -> None:
        self.service = service
        self._session = session
        self._stream = stream_id
        self._pipes = pipes
        self._pacer = TransferPacer(session) if service == PIECE else None
        self._read_buffer = memoryview(bytearray(DATA_BYTES_MAX))
        self._transport: asyncio.Transport | None = None
        self._backlog = bytearray()
        """The data that the socket cannot take yet. asyncio's own buffer would keep an object per message."""
        self.uncredited_bytes = 0
        """The received bytes for which the peer has not got its credit back."""
        self._is_writing_paused = True
        self.is_open = True
        self._start_task = asyncio.create_task(self._start(local_socket))

    async def _start(self, local_socket: socket.socket) -> None:
        try:
            if local_socket.family in (socket.AF_INET, socket.AF_INET6):
                local_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await asyncio.get_running_loop().connect_accepted_socket(lambda: self, local_socket)
        except OSError:  # macOS raises it for a connection that has already been reset
            self.close(abort=True)
            local_socket.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(0)
        self.resume_writing()
        if not self.is_open:
            self._transport.close()

    @property
    def _sendable_bytes(self) -> int:
        credit_bytes = self._session.room(self._stream)
        return min(credit_bytes, self._pacer.allowed_bytes) if self._pacer else credit_bytes

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._read_buffer[: self._sendable_bytes]

    def buffer_updated(self, nbytes: int) -> None:
        self._session.send(self._stream, self._read_buffer[:nbytes])
        if self._pacer:
            self._pacer.record_sent(nbytes, time.monotonic())
        if self._transport is not None and not self._sendable_bytes:
            self._transport.pause_reading()

    def update_pacing(self) -> None:
        if self._pacer and self.is_open:
            self._pacer.update(time.monotonic())
            self.resume_sending()

    def resume_sending(self) -> None:
        if self._transport is not None and self._sendable_bytes:
            self._transport.resume_reading()

    def on_data(self, payload: Buffer) -> None:
        self.uncredited_bytes += len(payload)
        if self._transport is None or self._is_writing_paused:
            self._backlog += payload
        elif not self._transport.is_closing():
            self._transport.write(payload)
        self._return_credit()

    def pause_writing(self) -> None:
        self._is_writing_paused = True

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        self._write_backlog()
        self._return_credit()

    def _write_backlog(self) -> None:
        if self._transport is not None and self._backlog:
            backlog = self._backlog
            self._backlog = bytearray()
            self._transport.write(backlog)

    def _return_credit(self) -> None:
        if self.is_open and not self._is_writing_paused:
            self._session.record_consumed(self._stream, self.uncredited_bytes)
            self.uncredited_bytes = 0

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self.close(abort=True)

    def close(self, *, abort: bool = False) -> None:
        """Close the stream. Data that has already arrived is still written to the socket, unless `abort` is set."""
        self.is_open = False
        self._session.close(self._stream)
        if abort:
            self._pipes.pop(self._stream, None)
            self._backlog.clear()
            if self._transport is not None:
                self._transport.abort()
        elif self._transport is not None:
            self._write_backlog()
            self._transport.close()
