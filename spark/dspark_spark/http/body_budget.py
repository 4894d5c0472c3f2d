"""Limits the memory that all requests in progress take together.

A request is charged for its body, for what the server makes of it (see `request_memory`), and for its answer.

Invariants:

- A request is charged for the bytes that have arrived, and not for those that it announces. A stalled upload therefore
  holds no more of the budget than it has sent.
- Nothing waits for the budget. A request that does not fit gets 503 at once, and frees its share for the others.
- A request that has reached the engine is never refused. If its answer outgrows the budget, later requests are.
- Ordinary requests have a reserve beyond the budget. Large files cannot use it, and neither can bulk requests, however
  far they exceed the budget.
- A small request is never refused, and every request fits into an empty budget.
"""

from msgspec import Struct
from starlette.datastructures import Headers
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dspark_spark.engine.turns import find_size_class
from dspark_spark.http.inline_files import InlineFiles
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.requests.errors import unavailable

SMALL_SHARE_BYTES = 256 * 1024
"""The memory up to which a request is always admitted. `max_requests` bounds the total of such requests."""
_ORDINARY_REQUESTS_IN_RESERVE = 16
"""A request may use the reserve if this many of its size would fit there."""

_SHARE_KEY = "dspark.body_share"


class _Budget(Struct):
    settings: EndpointSettings
    used_bytes: int = 0
    bulk_bytes: int = 0
    """The part of `used_bytes` that bulk requests hold."""


class BodyShare:
    """The part of the budget that one request holds. Only the event loop may use it."""

    def __init__(self, budget: _Budget) -> None:
        self._budget = budget
        self._body_bytes = 0
        self._derived_bytes = 0
        """All that it holds beside its body."""
        self._prepaid_answer_bytes = 0
        """The part of `_derived_bytes` that its answer has yet to fill."""
        self._is_bulk = False
        self.files = InlineFiles()
        """The files of a large body, which keep all of that body in memory."""

    def check(self, body_bytes: int) -> None:
        """Raise ApiError 503 if this request could not hold a body of `body_bytes` now."""
        if body_bytes > self._body_bytes:
            self._require_room(body_bytes, self._derived_bytes)

    def resize(self, body_bytes: int) -> None:
        """Hold a body of `body_bytes` from now on. Raises ApiError 503 if it does not fit."""
        self.check(body_bytes)
        self._count(body_bytes - self._body_bytes)
        self._body_bytes = body_bytes

    def set_sequence_count(self, sequence_count: int) -> None:
        """Take note of the request's choices, documents or inputs, which tell whether it is a bulk request."""
        if find_size_class(sequence_count) > 0 and not self._is_bulk:
            self._is_bulk = True
            self._budget.bulk_bytes += self._body_bytes + self._derived_bytes

    def add(self, size_bytes: int) -> None:
        """Hold `size_bytes` more. Raises ApiError 503 if they do not fit."""
        if size_bytes:
            self._require_room(self._body_bytes, self._derived_bytes + size_bytes)
            self._charge(size_bytes)

    def prepay_answer(self, size_bytes: int) -> None:
        """Hold `size_bytes` for an answer that does not exist yet. Raises ApiError 503 if they do not fit."""
        self.add(size_bytes)
        self._prepaid_answer_bytes += size_bytes

    def add_answer(self, size_bytes: int) -> None:
        """Hold `size_bytes` more of the answer, whether or not they fit."""
        prepaid_bytes = min(size_bytes, self._prepaid_answer_bytes)
        self._prepaid_answer_bytes -= prepaid_bytes
        self._charge(size_bytes - prepaid_bytes)

    def release(self) -> None:
        self.files.release()
        self.resize(0)
        self._charge(-self._derived_bytes)

    def _charge(self, size_bytes: int) -> None:
        self._derived_bytes += size_bytes
        self._count(size_bytes)

    def _count(self, size_bytes: int) -> None:
        self._budget.used_bytes += size_bytes
        if self._is_bulk:
            self._budget.bulk_bytes += size_bytes

    def _require_room(self, body_bytes: int, derived_bytes: int) -> None:
        settings = self._budget.settings
        # The cap lets the largest request in, which would otherwise be told to try again for ever.
        size_bytes = body_bytes + min(derived_bytes, settings.body_budget_bytes // 2)
        if size_bytes <= SMALL_SHARE_BYTES:
            return
        limit_bytes = settings.body_budget_bytes
        max_ordinary_bytes = max(settings.max_body_bytes, settings.text_reserve_bytes // _ORDINARY_REQUESTS_IN_RESERVE)
        if not self._is_bulk and body_bytes <= settings.max_body_bytes and size_bytes <= max_ordinary_bytes:
            limit_bytes = max(limit_bytes, self._budget.bulk_bytes) + settings.text_reserve_bytes
        others_bytes = self._budget.used_bytes - self._body_bytes - self._derived_bytes
        if others_bytes + size_bytes > limit_bytes:
            message = "the requests in progress fill the server's memory for requests; try again later, or send less"
            raise unavailable(message, "server_busy", settings.retry_after_s)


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
