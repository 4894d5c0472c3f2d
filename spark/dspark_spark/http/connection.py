"""An HTTP connection, with what only the parser's side can do.

It limits large heads, slow clients and the number of connections, and declines offers to upgrade the protocol. It also
answers a router's probes of load, whose answers are not HTTP.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

import httptools
import msgspec

from dspark import system
from dspark_spark.requests import load_protocol
from dspark_spark.requests.errors import ApiError, bad_request, unavailable
from dspark_spark.requests.optional_host import OptionalHostConnection

logger = logging.getLogger(__name__)

AnswerProbe = Callable[[load_protocol.Probe], Awaitable[bytes]]
"""Takes a router's probe, and returns the line for its agent check."""

MIN_WANTED_CONNECTIONS = 8192


def count_affordable_connections(max_requests: int = 0) -> int:
    """Return how many connections a server takes, after raising its soft limit on open files for them.

    It wants one for each of `max_requests`, and as many again for idle clients, probes and refusals. A quarter of the
    limit on open files stays free, since the process must still connect to workers and read the key file.
    """
    wanted = max(MIN_WANTED_CONNECTIONS, 2 * max_requests)
    system.raise_max_open_files(4 * wanted)  # a gateway needs a second descriptor for each request
    files = system.max_open_files()
    return wanted if files is None else min(wanted, files * 3 // 4)


@dataclass(frozen=True, slots=True)
class ConnectionLimits:
    """The limits on HTTP connections.

    `client_timeout_s` is the time that a client has to send a whole request, and to resume reading once the socket's
    buffers are full.
    """

    client_timeout_s: float = 60.0
    max_head_bytes: int = 64 * 1024
    max_connections: int = field(default_factory=count_affordable_connections)


class LimitedConnection(OptionalHostConnection):
    """uvicorn's connection with `ConnectionLimits`; its refusals have OpenAI's shape too."""

    def __init__(self, limits: ConnectionLimits, answer_probe: AnswerProbe | None = None, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._answer_probe = answer_probe  # None after the first bytes
        self._probe_task: asyncio.Task[None] | None = None
        self._limits = limits
        self._head_bytes_left: int | None = limits.max_head_bytes  # None while a body comes
        self._receiving = False
        self._head_without_offer = b""
        self._read_timer: asyncio.TimerHandle | None = None
        self._write_timer: asyncio.TimerHandle | None = None

    @property
    def answering(self) -> bool:
        return self.cycle is not None and not self.cycle.response_complete

    @property
    def idle(self) -> bool:
        return not (self._receiving or self.answering or self.transport.is_closing())

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._await_request()
        if len(self.connections) <= self._limits.max_connections:
            return
        for other in self.connections:
            if other is not self and isinstance(other, LimitedConnection) and other.idle:
                other.transport.close()
                return
        self._refuse(unavailable("the server has too many connections; try again later", "too_many_connections", 1))

    def connection_lost(self, exc: Exception | None) -> None:
        _cancel(self._read_timer)
        _cancel(self._write_timer)
        if self._probe_task is not None:
            self._probe_task.cancel()
        super().connection_lost(exc)

    def data_received(self, data: bytes | memoryview) -> None:
        """The parser collects a header of any length before it reports it, so it gets no more than a head may have."""
        data = bytes(data)
        if self._take_probe(data):
            return
        while data and not self.transport.is_closing():
            size = len(data)
            if self._head_bytes_left == 0:
                message = f"the request line and headers are larger than {self._limits.max_head_bytes} bytes; send less"
                self._refuse(ApiError(431, message, code="headers_too_large"))
                return
            if self._head_bytes_left is not None:
                size = min(size, self._head_bytes_left)
                self._head_bytes_left -= size
            data = self._parse(data[:size]) + data[size:]

    def _take_probe(self, data: bytes) -> bool:
        """Return whether this connection is a router's probe, and begin to answer a new one."""
        answer_probe = self._answer_probe
        self._answer_probe = None
        if answer_probe is not None and (probe := load_protocol.parse_probe(data)):
            self._probe_task = self.loop.create_task(self._send_capacity(answer_probe, probe))
        return self._probe_task is not None

    async def _send_capacity(self, answer_probe: AnswerProbe, probe: load_protocol.Probe) -> None:
        answer = await answer_probe(probe)
        if not self.transport.is_closing():
            self.transport.write(answer)
            self.transport.close()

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
            if not self._head_without_offer:  # the parser also stops after CONNECT, which no route takes
                return b""
            body_start: int = upgrade.args[0]
            unparsed = self._head_without_offer + data[body_start:]
            self._head_without_offer = b""
            self._head_bytes_left = self._limits.max_head_bytes
            self.parser = httptools.HttpRequestParser(self)
            self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as uvicorn sets up its own
            return unparsed
        return b""

    def on_message_begin(self) -> None:
        super().on_message_begin()
        self._receiving = True
        self._await_request()

    def on_headers_complete(self) -> None:
        if self.parser.should_upgrade() and any(name == b"upgrade" for name, _ in self.headers):
            version = self.parser.get_http_version().encode()
            request_line = b"%s %s HTTP/%s" % (self.parser.get_method(), self.url, version)
            headers = [b"%s:%s" % (name, value) for name, value in self.headers if name != b"upgrade"]
            self._head_without_offer = b"\r\n".join([request_line, *headers, b"", b""])
            return
        super().on_headers_complete()
        self._head_bytes_left = None

    def on_message_complete(self) -> None:
        if self._head_without_offer:
            return
        super().on_message_complete()
        self._receiving = False
        self._head_bytes_left = self._limits.max_head_bytes
        _cancel(self._read_timer)

    def pause_writing(self) -> None:
        super().pause_writing()
        self._write_timer = self.loop.call_later(self._limits.client_timeout_s, self.transport.abort)

    def resume_writing(self) -> None:
        super().resume_writing()
        _cancel(self._write_timer)

    def send_400_response(self, msg: str) -> None:
        self._refuse(bad_request("the request is not valid HTTP/1.1", None, "invalid_http"))

    @property
    def _is_pipelined(self) -> bool:
        """The request that is being read waits for the answer to an earlier one."""
        return bool(self.pipeline) or (self._head_bytes_left is not None and self.answering)

    def _await_request(self) -> None:
        _cancel(self._read_timer)
        self._read_timer = self.loop.call_later(self._limits.client_timeout_s, self._too_slow)

    def _too_slow(self) -> None:
        if self._is_pipelined:
            self._await_request()
        elif self._receiving:
            message = f"the request did not arrive within {self._limits.client_timeout_s:g} seconds; send it faster"
            self._refuse(ApiError(408, message, code="request_timeout"))
        else:
            self.transport.close()

    def _refuse(self, error: ApiError) -> None:
        """Close the connection; with an answer, unless that would land in or after another one."""
        logger.info("closed the connection of %s: %s", self.client[0] if self.client else "-", error)
        answered = self._head_bytes_left is None and self.cycle.response_started
        if not (answered or self._is_pipelined or self.transport.is_closing()):
            body = msgspec.json.encode(error.body)
            headers = {"content-type": "application/json", "content-length": len(body), "connection": "close"}
            lines = "".join(f"{name}: {value}\r\n" for name, value in (headers | error.headers).items())
            head = f"HTTP/1.1 {error.status} {HTTPStatus(error.status).phrase}\r\n{lines}\r\n"
            self.transport.write(head.encode() + body)
        self.transport.close()


def _cancel(timer: asyncio.TimerHandle | None) -> None:
    if timer is not None:
        timer.cancel()
