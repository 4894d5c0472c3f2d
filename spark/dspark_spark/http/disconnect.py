"""Cancels all work for a request when its client disconnects, on any route and at any stage."""

import asyncio
import logging

from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dspark_spark.requests import preparation
from dspark_spark.requests.errors import CLIENT_GONE_STATUS

logger = logging.getLogger(__name__)


class CancelOnDisconnect:
    """The innermost middleware. It cancels the route, and its work on `preparation`'s threads, at a disconnect.

    It calls `receive` from the end of the request's body to the end of the answer, so no route may do so in that time.
    While the body arrives, the route's own `receive` reports a disconnect.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        exchange = _WatchedExchange(receive, send)
        try:
            async with exchange.cancellation:
                if scope.get("method") == "GET":  # no route reads a GET's body, so its end would never be seen
                    exchange.start_watching()
                with preparation.new_request():
                    await self._app(scope, exchange.receive, exchange.send)
        except TimeoutError:
            if not exchange.cancellation.expired():
                raise
            if exchange.has_answer_begun:
                logger.info("client left a stream")
            else:
                await Response(status_code=CLIENT_GONE_STATUS)(scope, receive, send)
        finally:
            exchange.stop_watching()


class _WatchedExchange:
    """The messages of one request, and the task that waits for its client to leave."""

    def __init__(self, receive: Receive, send: Send) -> None:
        self.cancellation = asyncio.timeout(None)
        """A timeout without a deadline, which `_watch` expires. It cancels only its block, and not the whole task."""
        self.has_answer_begun = False
        self._receive = receive
        self._send = send
        self._watcher: asyncio.Task[None] | None = None

    async def receive(self) -> Message:
        message = await self._receive()
        if message["type"] == "http.request" and not message.get("more_body"):
            self.start_watching()
        return message

    async def send(self, message: Message) -> None:
        self.has_answer_begun = True
        await self._send(message)
        if message["type"] == "http.response.body" and not message.get("more_body"):
            self.stop_watching()  # uvicorn reports a disconnect after each answer, which must not end the clean-up

    def start_watching(self) -> None:
        self._watcher = asyncio.create_task(self._watch())

    def stop_watching(self) -> None:
        if self._watcher is not None:
            self._watcher.cancel()

    async def _watch(self) -> None:
        while (await self._receive())["type"] != "http.disconnect":
            pass
        self.cancellation.reschedule(0)
