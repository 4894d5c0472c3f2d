"""Extends uvicorn's HTTP connection with the limits that middleware cannot enforce, since it sees only parsed requests.

It limits the size of a request's *head* (its request line and headers), slow clients and the number of connections, and
declines offers to upgrade the protocol. It also starts TLS, so that the same limits hold during a handshake.
"""

import asyncio
import logging
import math
import ssl
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Any

import httptools
import msgspec
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

from dspark import system
from dspark_spark.http.send_buffer import SendBuffer
from dspark_spark.requests import router_protocol
from dspark_spark.requests.errors import JSON_TYPE, ApiError, bad_request, unavailable

logger = logging.getLogger(__name__)

MIN_WANTED_CONNECTIONS = 8192
_STALLED_AFTER_S = 1.0
"""The age from which an incomplete request is evicted for a new connection, when all connections are in use."""
_TLS_CLOSE_TIMEOUT_S = 2.0


def choose_max_connections(max_requests: int = 0, files_per_connection: int = 1) -> int:
    """Return how many connections the server accepts, after raising its soft limit on open files for them.

    The goal is a connection for each of `max_requests`, and as many again for idle clients, probes and refusals. A
    quarter of the file descriptors stays free, for the connections to workers and for the API key file.
    """
    wanted_connections = max(MIN_WANTED_CONNECTIONS, 2 * max_requests)
    system.raise_max_open_files(4 * wanted_connections)  # a gateway needs a second descriptor for each request
    max_open_files = system.max_open_files()
    if max_open_files is None:
        return wanted_connections
    return min(wanted_connections, max_open_files * 3 // 4 // files_per_connection)


class ConnectionLimits(msgspec.Struct, frozen=True):
    """The limits on HTTP connections.

    `client_timeout_s` is the time that a client has to send a whole request, and the longest pause in its reading once
    the socket's buffers are full. During shutdown, an idle connection stays open for `linger_s`, since a request may be
    in transit.
    """

    client_timeout_s: float = 60.0
    max_head_bytes: int = 64 * 1024
    max_connections: int = msgspec.field(default_factory=choose_max_connections)
    linger_s: float = 0.0


class LimitedConnection(HttpToolsProtocol):
    """uvicorn's connection with `ConnectionLimits`. Its errors have OpenAI's JSON format.

    With `tls`, it accepts only HTTPS. With `router_tls`, `dspark router` may ask for TLS in its first bytes.
    """

    def __init__(
        self,
        limits: ConnectionLimits,
        tls: ssl.SSLContext | None = None,
        router_tls: ssl.SSLContext | None = None,
        **arguments: Any,
    ) -> None:
        super().__init__(**arguments)
        self._tls = tls
        self._router_tls = router_tls  # None after the first bytes
        self._handshake: asyncio.Task[None] | None = None
        self._early_data = b""  # request bytes that arrive before the TLS handshake's task has finished
        self._is_shutting_down = False
        self._request_began_s = 0.0
        self._limits = limits
        self._head_bytes_left: int | None = limits.max_head_bytes  # None while a body is being received
        self._trailer_bytes = 0  # what has arrived of a chunked request since the last byte of its body
        self._is_receiving = False
        self._head_without_upgrade = b""
        """The head of a request without its `Upgrade` header, which waits to be parsed again (see `_parse`)."""
        self._read_timer: asyncio.TimerHandle | None = None
        self._send_buffer = SendBuffer(limits.client_timeout_s)
        self.app = partial(self._send_buffer.call_and_flush, self.app)

    @property
    def answering(self) -> bool:
        return self.cycle is not None and not self.cycle.response_complete

    @property
    def idle(self) -> bool:
        return not (self._is_receiving or self.answering or self.transport.is_closing())

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._send_buffer.transports.append(transport)
        self._restart_read_timer()
        if len(self.connections) > self._limits.max_connections and not self._evict_another():
            message = "the server has too many connections; try again later"
            self._refuse(unavailable(message, "too_many_connections", 1))
        elif self._tls is not None:
            self._start_tls(self._tls)

    def _evict_another(self) -> bool:
        """Close the connection that has been idle or stalled for longest, and return whether there was one."""
        stalled_since_s = self.loop.time() - _STALLED_AFTER_S
        others = [other for other in self.connections if other is not self and isinstance(other, LimitedConnection)]
        evictable = [other for other in others if other.idle or other._is_stalled(stalled_since_s)]
        if evictable:
            min(evictable, key=lambda other: other._request_began_s).transport.close()
        return bool(evictable)

    def _is_stalled(self, since_s: float) -> bool:
        is_open = not self.transport.is_closing()
        return is_open and self._is_receiving and not self._is_pipelined and self._request_began_s < since_s

    def _start_tls(self, context: ssl.SSLContext) -> None:
        # The task starts at once, or else the client's first bytes could still reach this protocol.
        self._handshake = asyncio.Task(self._do_tls_handshake(context), loop=self.loop, eager_start=True)

    async def _do_tls_handshake(self, context: ssl.SSLContext) -> None:
        transport = None
        with suppress(OSError):
            if not self.transport.is_closing():
                transport = await self.loop.start_tls(
                    self.transport, self, context, server_side=True, ssl_shutdown_timeout=_TLS_CLOSE_TIMEOUT_S
                )
        self._handshake = None
        if transport is None or self not in self.connections:
            self.transport.abort()
            self.connection_lost(None)  # the event loop does not report a failed handshake
            return
        self.transport = transport
        self._send_buffer.transports.append(transport)
        self.flow = FlowControl(self.transport)
        self.scheme = "https"
        self.data_received(self._early_data)
        self._early_data = b""

    def shutdown(self) -> None:
        """Close the connection after its answer. With `linger_s`, announce that, or wait that long if idle."""
        if not self._limits.linger_s:
            super().shutdown()
            return
        self._is_shutting_down = True
        self.timeout_keep_alive = math.ceil(self._limits.linger_s)
        if self.answering and not self.cycle.response_started:
            self.cycle.keep_alive = False
        elif not self.answering:
            self._unset_keepalive_if_required()
            self.timeout_keep_alive_task = self.loop.call_later(self._limits.linger_s, self.timeout_keep_alive_handler)

    def connection_lost(self, exc: Exception | None) -> None:
        _cancel(self._read_timer)
        self._send_buffer.close()
        super().connection_lost(exc)

    def data_received(self, data: bytes | memoryview) -> None:
        """Feed the parser at most `max_head_bytes` of a head, since it would buffer a header of any length."""
        data = bytes(data)
        if self._handshake is not None:  # the first request can arrive before the handshake's task has resumed
            self._early_data += data
            return
        router_tls, self._router_tls = self._router_tls, None
        if router_tls is not None and data == router_protocol.TLS_REQUEST:
            self.transport.write(router_protocol.TLS_ANSWER)
            self._start_tls(router_tls)
            return
        while data and not self.transport.is_closing():
            size = len(data)
            if self._head_bytes_left == 0:
                self._refuse_as_large("request line and headers")
                return
            if self._head_bytes_left is None:
                self._trailer_bytes += size
            else:
                size = min(size, self._head_bytes_left)
                self._head_bytes_left -= size
            data = self._parse(data[:size]) + data[size:]
            if self._trailer_bytes > self._limits.max_head_bytes:
                self._refuse_as_large("trailers")

    def _refuse_as_large(self, part: str) -> None:
        message = f"the {part} are larger than {self._limits.max_head_bytes} bytes; send less"
        self._refuse(ApiError(431, message, code="headers_too_large"))

    def _parse(self, data: bytes) -> bytes:
        """Feed `data` to the parser, and return the bytes that it must get next.

        A server may ignore an `Upgrade` header, such as the offer of HTTP/2 that Java's client makes by default. But
        httptools takes all that follows such a head for the other protocol, including the body. So a new parser reads
        the request again without that header.
        """
        self._unset_keepalive_if_required()
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserError as error:
            self.send_400_response(str(error))
        except httptools.HttpParserUpgrade as upgrade:
            if not self._head_without_upgrade:  # the parser also stops after CONNECT, which no route takes
                return b""
            body_start: int = upgrade.args[0]
            unparsed = self._head_without_upgrade + data[body_start:]
            self._head_without_upgrade = b""
            self._head_bytes_left = self._limits.max_head_bytes
            self.parser = httptools.HttpRequestParser(self)
            self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as uvicorn sets up its own
            return unparsed
        return b""

    def on_message_begin(self) -> None:
        super().on_message_begin()
        self._is_receiving = True
        self._restart_read_timer()

    def on_header(self, name: bytes, value: bytes) -> None:
        """Drop trailers, which uvicorn would add to the headers after those have been checked (RFC 9110, 6.5.1)."""
        if self._head_bytes_left is not None:
            super().on_header(name, value)

    def on_headers_complete(self) -> None:
        if self.parser.should_upgrade() and any(name == b"upgrade" for name, _ in self.headers):
            version = self.parser.get_http_version().encode()
            request_line = b"%s %s HTTP/%s" % (self.parser.get_method(), self.url, version)
            headers = [b"%s:%s" % (name, value) for name, value in self.headers if name != b"upgrade"]
            self._head_without_upgrade = b"\r\n".join([request_line, *headers, b"", b""])
            return
        super().on_headers_complete()
        if self.scope["http_version"] == "1.0":
            _send_without_chunks(self.cycle)
        if self._is_shutting_down:
            self.cycle.keep_alive = False
        self._head_bytes_left = None

    def on_body(self, body: bytes) -> None:
        super().on_body(body)
        self._trailer_bytes = 0

    def on_message_complete(self) -> None:
        if self._head_without_upgrade:
            return
        super().on_message_complete()
        self._trailer_bytes = 0
        self._is_receiving = False
        self._head_bytes_left = self._limits.max_head_bytes
        _cancel(self._read_timer)

    def pause_writing(self) -> None:
        super().pause_writing()
        self._send_buffer.watch()

    def send_400_response(self, msg: str) -> None:
        message = "the request is not valid HTTP/1.1: check its syntax, and that it has exactly one Host header"
        self._refuse(bad_request(message, None, "invalid_http"))

    @property
    def _is_pipelined(self) -> bool:
        """Whether the request that is being read waits for the answer to an earlier one."""
        return bool(self.pipeline) or (self._head_bytes_left is not None and self.answering)

    def _restart_read_timer(self) -> None:
        self._request_began_s = self.loop.time()
        _cancel(self._read_timer)
        self._read_timer = self.loop.call_later(self._limits.client_timeout_s, self._on_read_timeout)

    def _on_read_timeout(self) -> None:
        if self._is_pipelined:
            self._restart_read_timer()
        elif self._is_receiving:
            message = f"the request did not arrive within {self._limits.client_timeout_s:g} seconds; send it faster"
            self._refuse(ApiError(408, message, code="request_timeout"))
        else:
            self.transport.close()

    def _refuse(self, error: ApiError) -> None:
        """Send `error` and close the connection. Send nothing if another answer has begun or is still due."""
        logger.info("closed the connection of %s: %s", self.client[0] if self.client else "-", error)
        has_answer_begun = self._head_bytes_left is None and self.cycle.response_started
        if not (has_answer_begun or self._is_pipelined or self.transport.is_closing()):
            body = msgspec.json.encode(error.body)
            headers = {"content-type": JSON_TYPE, "content-length": len(body), "connection": "close"}
            lines = "".join(f"{name}: {value}\r\n" for name, value in (headers | error.headers).items())
            head = f"HTTP/1.1 {error.status} {HTTPStatus(error.status).phrase}\r\n{lines}\r\n"
            self.transport.write(head.encode() + body)
        self.transport.close()


def _send_without_chunks(cycle: RequestResponseCycle) -> None:
    """Let an answer end with its connection, since a client of HTTP/1.0 cannot read chunks (RFC 9112, 6.1)."""
    send = cycle.send

    async def send_unframed(message: Any) -> None:
        cycle.expected_content_length = len(message.get("body", b""))  # uvicorn knows only chunks or a length
        await send(message)

    cycle.chunked_encoding = False
    cycle.send = send_unframed  # type: ignore[method-assign]


def _cancel(timer: asyncio.TimerHandle | None) -> None:
    if timer is not None:
        timer.cancel()
