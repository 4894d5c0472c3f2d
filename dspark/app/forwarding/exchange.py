"""Forwards one HTTP request to a model's server, and reads its response, for the router and the multi-model gateway.

This runs for every streamed token, on the cores that compute the next token. So it drives the parser httptools
directly, instead of an HTTP client. Closing the connection early tells the server that the client has left.
"""

import asyncio
import errno
import math
from collections.abc import Callable, Collection, Iterable
from typing import cast

import httptools

LOOPBACK = "127.0.0.1"
_HOP_HEADERS = frozenset(
    {b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade", b"expect", b"te", b"trailer"}
)
LOCAL_SHORTAGES = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL, errno.EAGAIN)
"""The errors that mean that this machine lacks descriptors, buffers or ports. The other server is not at fault."""

_CHUNK_BYTES = 256 * 1024

Headers = Iterable[tuple[bytes, bytes]]


def drop_hop_headers(headers: Collection[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return the headers without those that concern only one connection (RFC 9110, 7.6.1). Names are in lower case."""
    hop_names = _HOP_HEADERS
    for name, value in headers:
        if name == b"connection":
            hop_names = hop_names.union(map(bytes.strip, value.lower().split(b",")))
    return [header for header in headers if header[0] not in hop_names]


class ForwardedExchange(asyncio.Protocol):
    """A request that is being sent, and its answer. httptools calls `on_header`, `on_body` and the like.

    A stream of events is read in parts. Any other answer is collected whole, so that its failure can still be answered
    with a status code.
    """

    def __init__(self) -> None:
        self.status = 0
        self.headers: dict[bytes, bytes] = {}
        """The last value of each header."""
        self.repeated_headers: list[tuple[bytes, bytes]] = []
        """The earlier values of the headers that came more than once."""
        self.is_stream = False
        self.max_silence_s = math.inf
        """The time after which `read` stops waiting."""
        self.on_server_ahead: Callable[[], None] | None = None
        """Called once, when `is_server_ahead` becomes true."""
        self._loop = asyncio.get_running_loop()
        self._parser: httptools.HttpResponseParser | None = httptools.HttpResponseParser(self)
        self._arriving_headers: list[tuple[bytes, bytes]] = []
        self._has_data = False
        self._ends_with_connection = False
        self._is_aborted = False
        self._unread_pieces: list[bytes] = []
        self._unread_bytes = 0
        self._has_whole_answer = False
        self._keeps_alive = False
        self._is_closed = False
        self._is_paused = False
        self._data_arrived: asyncio.Future[None] | None = None
        self._waiting_since_s = 0.0
        self._silence_timer: asyncio.TimerHandle | None = None
        self._can_write = asyncio.Event()
        self._can_write.set()

    @classmethod
    def on(cls, transport: asyncio.Transport) -> ForwardedExchange:
        """Return a new exchange on an open connection, and detach the connection's earlier protocol."""
        previous_protocol = transport.get_protocol()
        exchange = cls()
        transport.set_protocol(exchange)
        exchange.connection_made(transport)
        previous_protocol.connection_lost(None)
        return exchange

    @property
    def is_reusable(self) -> bool:
        """Whether the connection can carry another request."""
        return self.is_complete and self._keeps_alive and not (self._is_closed or self.transport.is_closing())

    @property
    def is_closed_in_silence(self) -> bool:
        """Whether the server has closed the connection before it sent anything."""
        return self._is_closed and not (self._has_data or self._is_aborted)

    @property
    def is_complete(self) -> bool:
        """Whether the whole answer has been read."""
        return self._has_whole_answer and not self._unread_pieces

    @property
    def is_server_ahead(self) -> bool:
        """Whether the server is ahead of the reader: the whole answer has arrived, or the read buffer is full."""
        return self._has_whole_answer or self._is_paused

    def write_head(self, method: str, target: bytes, headers: Headers) -> None:
        """Send the request line and the headers. `target` is the path with its query."""
        request_line = b"%s %s HTTP/1.1" % (method.encode(), target)
        self.transport.write(b"\r\n".join([request_line, *(b"%s: %s" % header for header in headers), b"", b""]))

    async def write(self, body: bytes | memoryview) -> None:
        """Send more of the request. Nothing is sent to a server that has hung up, whose answer may still say why."""
        for start in range(0, len(body), _CHUNK_BYTES):  # in pieces, so that a body with images is not copied whole
            await self._can_write.wait()
            if self.transport.is_closing():
                return
            self.transport.write(bytes(body[start : start + _CHUNK_BYTES]))

    async def wait_for_answer(self) -> None:
        """Wait for the head of a stream, or for all of any other answer. Raises OSError."""
        while not (self._has_whole_answer or self.is_stream):
            await self._wait_for_data()

    async def read(self) -> bytes:
        """Return what has arrived of the body, or b"" at its end. Raises OSError if the answer breaks off.

        After a TimeoutError for `max_silence_s`, it may be called again.
        """
        while not (self._unread_pieces or self._has_whole_answer):
            await self._wait_for_data()
        part = b"".join(self._unread_pieces)
        self._unread_pieces.clear()
        self._unread_bytes = 0
        if self._is_paused and not self.transport.is_closing():
            self._is_paused = False
            self.transport.resume_reading()
        return part

    def close(self) -> None:
        self._is_aborted = True
        self.transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_closed = True
        if self._ends_with_connection and exc is None and not self._is_aborted:
            self._has_whole_answer = True
        # Both refer to this object, and that reference cycle would have to wait for the garbage collector.
        self._parser = self.on_server_ahead = None
        if self._silence_timer is not None:
            self._silence_timer.cancel()
        self._can_write.set()
        self._wake()

    def data_received(self, data: bytes) -> None:
        assert self._parser is not None
        self._has_data = True
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError, httptools.HttpParserUpgrade:
            self.close()
        if self.is_stream and self._unread_bytes > _CHUNK_BYTES and not self._is_paused:  # the client reads slowly
            self._is_paused = True
            self.transport.pause_reading()
        self._wake()
        if self.is_server_ahead and (callback := self.on_server_ahead):
            self.on_server_ahead = None
            callback()

    def pause_writing(self) -> None:
        self._can_write.clear()

    def resume_writing(self) -> None:
        self._can_write.set()

    def on_header(self, name: bytes, value: bytes) -> None:
        self._arriving_headers.append((name.lower(), value))  # trailers come here too, and are never read

    def on_headers_complete(self) -> None:
        assert self._parser is not None
        headers = self._arriving_headers
        self._arriving_headers = []
        if (status := self._parser.get_status_code()) < 200:  # the real answer follows (RFC 9110, 15.2)
            return
        self.status = status
        # RFC 9112, 6.3
        self._ends_with_connection = not any(name in (b"content-length", b"transfer-encoding") for name, _ in headers)
        for name, value in drop_hop_headers(headers):
            if name in self.headers:
                self.repeated_headers.append((name, self.headers[name]))
            if name != b"date":
                self.headers[name] = value
        self._keeps_alive = self._parser.should_keep_alive()
        self.is_stream = self.headers.get(b"content-type", b"").startswith(b"text/event-stream")

    def on_body(self, body: bytes) -> None:
        self._unread_pieces.append(body)
        self._unread_bytes += len(body)

    def on_message_complete(self) -> None:
        self._has_whole_answer = self.status != 0

    def _wait_for_data(self) -> asyncio.Future[None]:
        if self._is_closed:
            raise ConnectionError("the server has closed the connection")
        self._data_arrived = self._loop.create_future()
        self._waiting_since_s = self._loop.time()
        if self._silence_timer is None and self.max_silence_s < math.inf:
            self._silence_timer = self._loop.call_later(self.max_silence_s, self._check_silence)
        return self._data_arrived

    def _wake(self) -> None:
        if self._data_arrived is not None and not self._data_arrived.done():
            self._data_arrived.set_result(None)

    def _check_silence(self) -> None:
        """End a wait that has lasted too long. One timer serves many waits, since a timer for each token is slow."""
        self._silence_timer = None
        if self._data_arrived is None or self._data_arrived.done():
            return
        remaining_s = self._waiting_since_s + self.max_silence_s - self._loop.time()
        if remaining_s > 0:
            self._silence_timer = self._loop.call_later(remaining_s, self._check_silence)
        else:
            self._data_arrived.set_exception(TimeoutError(f"the server has been silent for {self.max_silence_s:g} s"))


async def open_exchange(port: int, method: str, target: bytes, headers: Headers) -> ForwardedExchange:
    """Connect to a loopback port, and send a request's head. Raises OSError."""
    _, exchange = await asyncio.get_running_loop().create_connection(ForwardedExchange, LOOPBACK, port)
    exchange.write_head(method, target, headers)
    return exchange
