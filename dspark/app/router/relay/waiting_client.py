"""Keeps the connection of a client alive while its new stream waits for a slot.

A replica has checked the request and has named the stream's headers, as `dspark_spark.requests.load_protocol`
describes. Clients and proxies give up on a silent connection, so the relay sends those headers itself, and then
comments. From then on, a refusal can reach the client only as its API's error event.
"""

import asyncio
import time
from contextlib import suppress

import msgspec
from starlette.types import Message, Send

from dspark.app.forwarding.exchange import Exchange
from dspark.app.router.relay.outgoing_request import KEEPALIVE_COMMENT, Relay
from dspark_spark.requests.errors import ApiError, ErrorBody


class WaitingClient:
    """The client of a stream whose headers are those of the answer `head`."""

    def __init__(self, relay: Relay, head: Exchange, send: Send) -> None:
        self.has_headers = False
        """Whether the client has got them."""
        self._headers = [
            pair for pair in (*head.repeated_headers, *head.headers.items()) if pair[0] != b"content-length"
        ]
        self._send = send
        self._keepalive_s = relay.keepalive_s
        self._next_write_at_s = time.monotonic() + relay.head_delay_s

    async def wait_for_answer(self, exchange: Exchange) -> None:
        """Wait as `exchange.wait_for_answer` does, and write to the client whenever that is due. Raises OSError."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._next_write_at_s - time.monotonic()):
                    await exchange.wait_for_answer()
                    return
            await self.send({"type": "http.response.start", "status": 200, "headers": self._headers})
            await self.send({"type": "http.response.body", "body": KEEPALIVE_COMMENT, "more_body": True})
            self._next_write_at_s = time.monotonic() + self._keepalive_s

    async def send(self, message: Message) -> None:
        """Send a message to the client, unless it is a second set of headers."""
        if message["type"] == "http.response.start":
            if self.has_headers:
                return
            self.has_headers = True
        await self._send(message)


async def read_refusal(exchange: Exchange) -> ApiError:
    """Return the error in a whole answer of a replica or of the router."""
    try:
        error = msgspec.json.decode(await exchange.read(), type=ErrorBody).error
    except msgspec.DecodeError:
        message = f"a replica answered with status {exchange.status} and no stream; send the request again"
        return ApiError(502, message, type="api_error", code="replica_lost")
    return ApiError(exchange.status, error.message, type=error.type, param=error.param, code=error.code)
