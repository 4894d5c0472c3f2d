"""Sends the router's answer to its HTTP client, and keeps that connection alive while no replica has the request.

Proxies give up on a silent connection, so a waiting stream gets comments of server-sent events. A *frame* is one event.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any

from starlette.types import Message, Receive, Scope, Send

from dspark.app.forwarding.answers import format_error_event
from dspark.app.router.metrics import LossReason
from dspark.app.router.replica_search import ReplicaAttempt, ReplicaSearch
from dspark_spark.requests.errors import ApiError

KEEPALIVE_COMMENT = b": waiting for a replica\n\n"
"""A keepalive is a comment and not an event, since events have sequence numbers that only a replica can assign."""


class RouterClient:
    """Sends one answer over ASGI. A stream's headers may be sent before any replica has the request."""

    def __init__(self, scope: Scope, receive: Receive, send: Send, keepalive_s: float) -> None:
        self.has_headers = False
        self.has_ended = False
        self._scope = scope
        self.receive = receive
        self._send = send
        self._keepalive_s = keepalive_s

    async def send(self, message: Message) -> None:
        """Send an ASGI message, unless it is a second set of headers."""
        if message["type"] == "http.response.body":
            await self._send(message)
            self.has_ended = not message.get("more_body")
        elif not self.has_headers:
            await self._send(message)
            self.has_headers = True

    async def send_frames(self, frames: bytes) -> None:
        """Send a part of the body, and keep the answer open."""
        await self._send({"type": "http.response.body", "body": frames, "more_body": True})

    async def end(self, frames: bytes) -> None:
        """Send the last part of the body."""
        await self.send({"type": "http.response.body", "body": frames})

    async def fail(self, error: ApiError) -> None:
        """End the answer with an error: as an HTTP status if no headers were sent yet, or else as an error event."""
        if not self.has_headers:
            await error.response()(self._scope, self.receive, self._send)
        elif not self.has_ended:
            await self.end(format_error_event(self._scope["path"], error))

    async def wait_for[Result](
        self, search: ReplicaSearch, rival: Coroutine[Any, Any, Result] | None = None
    ) -> ReplicaAttempt | LossReason | Result:
        """Run a search for a replica, and send keepalives meanwhile. If `rival` finishes first, return its result."""
        search_task = asyncio.create_task(search.run())
        rival_task = asyncio.create_task(rival) if rival else None
        tasks: list[asyncio.Task[Any]] = [search_task, rival_task] if rival_task else [search_task]
        is_search_result_used = False
        try:
            while not any(task.done() for task in tasks):
                done, _ = await asyncio.wait(tasks, timeout=self._keepalive_s, return_when=asyncio.FIRST_COMPLETED)
                if not done and self.has_headers:
                    await self.send_frames(KEEPALIVE_COMMENT)
            if rival_task and rival_task.done():
                return rival_task.result()
            is_search_result_used = True
            return search_task.result()
        finally:
            for task in tasks:
                task.cancel()
            if not is_search_result_used:
                search_task.add_done_callback(_close_unused_attempt)


def _close_unused_attempt(search_task: asyncio.Task[ReplicaAttempt | LossReason]) -> None:
    if not search_task.cancelled() and isinstance(attempt := search_task.result(), ReplicaAttempt):
        attempt.close()
