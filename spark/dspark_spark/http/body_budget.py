"""Limits the memory that the bodies of all requests in progress take together.

Invariants:

- A request is charged for the bytes that have arrived, and not for those that it announces. A stalled upload therefore
  holds no more of the budget than it has sent.
- Nothing waits for the budget. A request that does not fit gets 503 at once, and frees its share for the others.
- Bodies with large files cannot use the whole budget, so text still fits beside them. A small body is never refused.
"""

from msgspec import Struct
from starlette.datastructures import Headers
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dspark_spark.http.inline_files import InlineFiles
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.requests.errors import unavailable

SMALL_BODY_BYTES = 256 * 1024
"""The size up to which a body is always admitted. `max_requests` bounds the total size of such bodies."""

_SHARE_KEY = "dspark.body_share"


class _Budget(Struct):
    settings: EndpointSettings
    used_bytes: int = 0


class BodyShare:
    """The part of the budget that one request holds. Only the event loop may use it."""

    def __init__(self, budget: _Budget) -> None:
        self._budget = budget
        self._held_bytes = 0
        self.files = InlineFiles()
        """The files of a large body, which keep all of that body in memory."""

    def check(self, size_bytes: int) -> None:
        """Raise ApiError 503 if this request could not hold `size_bytes` now."""
        if size_bytes <= max(SMALL_BODY_BYTES, self._held_bytes):
            return
        settings = self._budget.settings
        limit_bytes = settings.body_budget_bytes
        if size_bytes <= settings.max_body_bytes:
            limit_bytes += settings.text_reserve_bytes
        if self._budget.used_bytes - self._held_bytes + size_bytes > limit_bytes:
            message = "the server has too many large requests in progress; try again later, or send less"
            raise unavailable(message, "server_busy", settings.retry_after_s)

    def resize(self, size_bytes: int) -> None:
        """Hold `size_bytes` from now on. Raises ApiError 503 if they do not fit."""
        self.check(size_bytes)
        self._budget.used_bytes += size_bytes - self._held_bytes
        self._held_bytes = size_bytes

    def release(self) -> None:
        self.files.release()
        self.resize(0)


def body_budget_share(scope: Scope) -> BodyShare:
    share: BodyShare = scope[_SHARE_KEY]
    return share


class BodyBudget:
    """Middleware that gives each request a `BodyShare`.

    It is held until the answer ends or the route releases it, since a preempted request may need its images again.
    """

    def __init__(self, app: ASGIApp, settings: EndpointSettings) -> None:
        self._app = app
        self._budget = _Budget(settings)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        share = BodyShare(self._budget)
        scope[_SHARE_KEY] = share
        try:
            await self._app(scope, receive, send)
        finally:
            share.release()


class LingeringClose:
    """Middleware that sends a 503 at once, but reads and discards the rest of the upload before closing.

    Most clients read only after they have sent everything, so they would see a broken pipe instead of the 503. uvicorn
    already does this on a keep-alive connection. The server's client timeout bounds the wait.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("method") != "POST" or not _closes_after_answer(scope):
            await self._app(scope, receive, send)
            return
        is_uploading = True
        is_refused = False

        async def receive_and_track() -> Message:
            nonlocal is_uploading
            message = await receive()
            is_uploading = message.get("more_body", False)
            return message

        async def send_without_ending(message: Message) -> None:
            nonlocal is_refused
            if message["type"] == "http.response.start":
                is_refused = message["status"] == 503
            elif is_refused:
                message = {**message, "more_body": True}
            await send(message)

        await self._app(scope, receive_and_track, send_without_ending)
        if is_refused:
            while is_uploading:
                await receive_and_track()
            await send({"type": "http.response.body"})


def _closes_after_answer(scope: Scope) -> bool:
    return scope.get("http_version") == "1.0" or "close" in Headers(scope=scope).get("connection", "").lower()
