"""The router's connections to one replica, which it keeps open between requests.

A connection to a dspark verifier is always TLS, in which both ends prove that they know the router's secret. So neither
the network nor another user who takes a dead replica's port gets a prompt or a key.
"""

import asyncio
import ssl
import time
from collections.abc import Sequence
from typing import cast
from urllib.parse import urlsplit

from msgspec import Struct

from dspark.app.forwarding.exchange import ForwardedExchange, Headers
from dspark.app.router.control import DSPARK_SCHEME
from dspark.process.http_client import detect_lost_host
from dspark_spark.requests import router_protocol

CONNECT_TIMEOUT_S = 10.0
MAX_IDLE_CONNECTIONS = 32
MAX_CROSSING_S = 2.0
"""The time after a request within which the end of its connection may have been on its way before the request."""


class UnreachableError(OSError):
    """No connection could be made, so the replica has seen nothing of the request."""


class _SilentCloseError(ConnectionError):
    """The replica has closed the connection before any byte of an answer."""


class _WireRequest(Struct):
    """The arguments of `ReplicaLink.send`, with all headers."""

    method: str
    target: bytes
    headers: Headers
    body: Sequence[bytes | memoryview]
    is_last_try: bool


class ReplicaLink:
    """A pool of HTTP connections to the replica at `url`. A `ForwardedExchange` is one request on such a connection."""

    def __init__(self, url: str, secret: str, tls: ssl.SSLContext) -> None:
        parts = urlsplit(url)
        self.url = url
        self.is_dspark = parts.scheme == DSPARK_SCHEME
        self._host = parts.hostname or ""
        self._port = parts.port or 80
        self._host_header = (b"host", parts.netloc.encode())
        self._secret_headers = [(router_protocol.SECRET_HEADER, secret.encode())] if self.is_dspark else []
        self._tls = tls
        self._idle_exchanges: list[ForwardedExchange] = []
        self._unanswered_requests: dict[ForwardedExchange, _WireRequest] = {}
        self._is_closed = False

    async def send(
        self,
        method: str,
        target: bytes,
        headers: Headers,
        body: Sequence[bytes | memoryview],
        *,
        is_last_try: bool = False,
    ) -> ForwardedExchange:
        """Send a request for the path `target`, and wait for the answer to begin. Call `release`. Raises OSError.

        `is_last_try` says that the request would not be sent to another replica.
        """
        headers = [*headers, *self._secret_headers, (b"content-length", b"%d" % sum(map(len, body)))]
        if all(name != b"host" for name, _ in headers):
            headers.append(self._host_header)
        request = _WireRequest(method, target, headers, body, is_last_try)
        exchange = self._take_idle()
        if exchange is None:
            return await self._send_on(await self._connect(), request)
        sent_s = time.monotonic()
        try:
            return await self._send_on(exchange, request)
        except _SilentCloseError:
            if time.monotonic() - sent_s > MAX_CROSSING_S:
                raise
        # A server may close an idle connection at any time. That is a crash only if it takes no new connection either.
        try:
            exchange = await self._connect()
        except UnreachableError as error:
            raise ConnectionError(*error.args) from error  # it may have seen the request
        return await self._send_on(exchange, request)

    async def _send_on(self, exchange: ForwardedExchange, request: _WireRequest) -> ForwardedExchange:
        self._unanswered_requests[exchange] = request
        try:
            exchange.write_head(request.method, request.target, request.headers)
            for piece in request.body:
                await exchange.write(piece)
            await exchange.wait_for_answer()
        except BaseException as error:
            is_silent_close = isinstance(error, ConnectionError) and exchange.is_closed_in_silence
            exchange.close()
            if is_silent_close:
                raise _SilentCloseError(*error.args) from None
            raise
        finally:
            del self._unanswered_requests[exchange]
        return exchange

    def release(self, exchange: ForwardedExchange) -> None:
        """Keep the connection if its answer is complete. Else close it, so the replica learns that the client left."""
        if exchange.is_reusable and not self._is_closed and len(self._idle_exchanges) < MAX_IDLE_CONNECTIONS:
            self._idle_exchanges.append(exchange)
        else:
            exchange.close()

    async def fetch(self, target: bytes, headers: Headers, timeout_s: float) -> tuple[int, bytes]:
        """Return the status and the body of the answer to a GET. Raises OSError."""
        async with asyncio.timeout(timeout_s):
            exchange = await self.send("GET", target, headers, ())
            try:
                return exchange.status, await exchange.read()
            finally:
                self.release(exchange)

    def abort_unanswered(self, *, spares_last_tries: bool = False) -> None:
        """Fail the requests that wait for an answer, so that they are sent to another replica."""
        for exchange, request in list(self._unanswered_requests.items()):
            if not (spares_last_tries and request.is_last_try):
                exchange.close()

    def close_idle(self) -> None:
        while self._idle_exchanges:
            self._idle_exchanges.pop().close()

    def close(self) -> None:
        """Keep no connection from now on. Requests that are under way continue."""
        self._is_closed = True
        self.close_idle()

    def _take_idle(self) -> ForwardedExchange | None:
        while self._idle_exchanges:
            if (idle_exchange := self._idle_exchanges.pop()).is_reusable:
                return ForwardedExchange.on(idle_exchange.transport)
        return None

    async def _connect(self) -> ForwardedExchange:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                loop = asyncio.get_running_loop()
                _, exchange = await loop.create_connection(ForwardedExchange, self._host, self._port)
                try:
                    detect_lost_host(exchange.transport.get_extra_info("socket"))
                    return await self._start_tls(exchange) if self.is_dspark else exchange
                except BaseException:
                    exchange.close()
                    raise
        except ssl.SSLError as error:
            raise UnreachableError(f"it has another {router_protocol.SECRET_VARIABLE} ({error.reason})") from None
        except OSError as error:
            raise UnreachableError(*error.args or ["no connection could be made"]) from error

    async def _start_tls(self, plaintext_exchange: ForwardedExchange) -> ForwardedExchange:
        await plaintext_exchange.write(router_protocol.TLS_REQUEST)
        await plaintext_exchange.wait_for_answer()
        if plaintext_exchange.status != router_protocol.TLS_STATUS:
            raise ConnectionError(f"it lacks {router_protocol.SECRET_VARIABLE}, or is of another release")
        loop = asyncio.get_running_loop()
        transport = await loop.start_tls(plaintext_exchange.transport, plaintext_exchange, self._tls)
        return ForwardedExchange.on(cast(asyncio.Transport, transport))
