"""A session with sockets for its streams: what is written to one here comes out of its partner on the other machine.

Bytes are copied through this process and ZeroMQ's thread. That is the price of one encrypted port for everything,
with a worker that needs to know nothing of it.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections.abc import Callable, Mapping
from typing import cast

from dspark_proto.buffers import Buffer
from dspark_proto.join.fields import JoinError, Part
from dspark_proto.join.messages import DATA_BYTES_MAX, Bye, Close, Credit, Data, Open
from dspark_proto.join.session import PING_S, STREAMS_MAX, ByeError, Session

logger = logging.getLogger(__name__)

Service = Callable[[Open], socket.socket]
"""Connects to what a stream asks for, at once. Raises OSError to refuse it."""


class Link:
    """send: False if the frame cannot go. on_message: gets HELLO, TASK and STATUS. `ended` gets the reason."""

    def __init__(
        self,
        send: Callable[[bytes], bool],
        services: Mapping[str, Service],
        on_message: Callable[[Part], None],
        *,
        is_host: bool,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.ended: asyncio.Future[JoinError] = self._loop.create_future()
        self._send_frame = send
        self._services = services
        self._on_message = on_message
        self._pipes: dict[int, _Pipe] = {}
        """Also those of closed streams, until their sockets have taken the last byte."""
        self._is_broken = False
        self.session = Session(self._send, list(services), time.monotonic(), is_host=is_host)
        self._timer = self._loop.call_later(PING_S / 4, self._tick)

    def take(self, frame: Buffer) -> None:
        if self.ended.done():
            return
        try:
            self._act(self.session.receive(frame, time.monotonic()))
        except ByeError as error:
            self.end(error)
        except JoinError as error:
            self.end(JoinError(f"it sent {error}"), Bye(reason="fault"))
        except Exception as error:
            logger.exception("a link to a paired machine has failed")
            self.end(JoinError(repr(error)), Bye(reason="fault"))

    def attach(self, local: socket.socket, service: str, digest: bytes | None = None, offset: int = 0) -> None:
        """Join a connected socket to a service of the other machine. It is closed if that cannot be."""
        if self.ended.done() or (stream := self.session.open(service, digest, offset)) is None:
            local.close()
        else:
            self._pipes[stream] = _Pipe(self.session, stream, local, self._pipes)

    def end(self, reason: JoinError, bye: Bye | None = None) -> None:
        if self.ended.done():
            return
        if bye is not None:
            self.session.tell(bye)
        self._is_broken = True
        self.ended.set_result(reason)
        self._timer.cancel()
        for pipe in list(self._pipes.values()):
            pipe.close(at_once=True)

    def _send(self, frame: bytes) -> None:
        if not self._is_broken and not self._send_frame(frame):
            self._is_broken = True  # nothing follows a gap
            self._loop.call_soon(self.end, JoinError("the connection has ended"))

    def _tick(self) -> None:
        self._timer = self._loop.call_later(PING_S / 4, self._tick)
        try:
            self.session.tick(time.monotonic())
        except JoinError as error:
            self.end(error, Bye(reason="fault"))

    def _act(self, message: Part | Data | None) -> None:
        match message:
            case Data():
                self._pipes[message.stream].deliver(message.payload)
            case Credit():
                self._pipes[message.stream].go_on()
            case Close():
                self._pipes[message.stream].close()
                for unread in [pipe for pipe in self._pipes.values() if not pipe.is_open][:-STREAMS_MAX]:
                    unread.close(at_once=True)
            case Open():
                try:
                    local = self._services[message.service](message)
                except OSError:
                    self.session.close(message.stream)
                else:
                    self._pipes[message.stream] = _Pipe(self.session, message.stream, local, self._pipes)
            case Part():
                self._on_message(message)


class _Pipe(asyncio.BufferedProtocol):
    """Reads its socket as far as credit goes, and gives credit back as far as the socket takes what has come."""

    def __init__(self, session: Session, stream: int, local: socket.socket, pipes: dict[int, _Pipe]) -> None:
        self._session = session
        self._stream = stream
        self._pipes = pipes
        self._buffer = memoryview(bytearray(DATA_BYTES_MAX))
        self._transport: asyncio.Transport | None = None
        self._early = bytearray()
        self._held = 0
        self._is_full = True
        self.is_open = True
        self._starting = asyncio.create_task(self._start(local))

    async def _start(self, local: socket.socket) -> None:
        try:
            if local.family in (socket.AF_INET, socket.AF_INET6):
                local.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await asyncio.get_running_loop().connect_accepted_socket(lambda: self, local)
        except OSError:  # as macOS says of a connection that is reset already
            self.close(at_once=True)
            local.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._is_full = False
        self._transport.write(bytes(self._early))
        self._early.clear()
        self._give_credit()
        if not self.is_open:
            self._transport.close()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer[: self._session.room(self._stream)]

    def buffer_updated(self, nbytes: int) -> None:
        self._session.send(self._stream, self._buffer[:nbytes])
        if self._transport is not None and not self._session.room(self._stream):
            self._transport.pause_reading()

    def go_on(self) -> None:
        if self._transport is not None and self._session.room(self._stream):
            self._transport.resume_reading()

    def deliver(self, payload: Buffer) -> None:
        self._held += len(payload)
        if self._transport is None:
            self._early += payload
        elif not self._transport.is_closing():
            self._transport.write(payload)
        self._give_credit()

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._give_credit()

    def _give_credit(self) -> None:
        if self.is_open and not self._is_full:
            self._session.passed_on(self._stream, self._held)
            self._held = 0

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self.close(at_once=True)

    def close(self, *, at_once: bool = False) -> None:
        """Unless `at_once`, the socket still gets what has come for it."""
        self.is_open = False
        self._session.close(self._stream)
        if at_once:
            self._pipes.pop(self._stream, None)
            self._early.clear()
        if self._transport is not None:
            (self._transport.abort if at_once else self._transport.close)()
