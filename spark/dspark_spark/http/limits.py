"""Limits the requests in progress on the server (503), and each caller's concurrency and rate (429).

A caller is an API key, or a client address if the server has no keys. Only requests that cause work count, so that
health probes and metrics scrapes reach a server that is full. `dspark router` applies the callers' limits itself, so
only the limit on all requests applies to a request from it.
"""

import asyncio
import math
import time
from collections import Counter, OrderedDict
from collections.abc import Callable
from contextlib import ExitStack

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dspark_spark.http.journal import find_journal
from dspark_spark.http.middleware import access_record
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.requests.errors import ApiError, unavailable

_MINUTE_S = 60.0
_CONCURRENCY_WAIT_S = 0.25
"""How long a request waits if its caller is at the concurrency limit, before it gets a 429.

A client that closes a stream at `[DONE]`, or cancels it, can ask again before the server has noticed the close.
"""
_CONCURRENCY_POLL_S = 0.01


class RateLimit:
    """A token bucket for each caller, which holds a minute's requests."""

    def __init__(self, per_minute: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._bucket_size = per_minute
        self._clock = clock
        self.buckets: OrderedDict[object, tuple[float, float]] = OrderedDict()
        """Each caller's (time of the last admission, requests left at that time), with the oldest first."""

    def take(self, caller: object) -> float:
        """Count a request and return 0, or return the seconds until there is room for one."""
        now_s = self._clock()
        per_second = self._bucket_size / _MINUTE_S
        while self.buckets:
            admitted_s, _ = next(iter(self.buckets.values()))
            if now_s - admitted_s < _MINUTE_S:
                break
            self.buckets.popitem(last=False)  # the bucket is full again, like a new caller's
        admitted_s, requests_left = self.buckets.get(caller, (now_s, self._bucket_size))
        requests_left = min(self._bucket_size, requests_left + (now_s - admitted_s) * per_second)
        if requests_left < 1:
            return (1 - requests_left) / per_second
        self.buckets[caller] = (now_s, requests_left - 1)
        self.buckets.move_to_end(caller)
        return 0.0


class RequestLimits:
    """Middleware after the API key check. A request counts as running until its answer or stream has ended."""

    def __init__(self, app: ASGIApp, settings: EndpointSettings) -> None:
        self._app = app
        self._settings = settings
        self._rate = RateLimit(settings.http.requests_per_minute) if settings.http.requests_per_minute else None
        self._running_by_caller: Counter[object] = Counter()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("method") != "POST" and scope.get("path") not in self._settings.limited_get_paths:
            await self._app(scope, receive, send)
            return
        record = access_record(scope)
        # A request with a journal comes from the router. Its caller is None, which has no per-caller limits.
        caller = None if find_journal(scope) else record.get("key") or record["client"]
        deadline_s = time.monotonic() + _CONCURRENCY_WAIT_S
        while self._is_at_limit(caller) and time.monotonic() < deadline_s:
            await asyncio.sleep(_CONCURRENCY_POLL_S)
        if refusal := self._admit_or_refuse(caller):
            await refusal.response()(scope, receive, send)
            return
        self._running_by_caller[caller] += 1
        with ExitStack() as release_stack:
            release_stack.callback(self._release, caller)
            # The client may ask again as soon as it has the last byte, while the app still cleans up.
            await self._app(scope, receive, _call_when_complete(send, release_stack.close))

    def _release(self, caller: object) -> None:
        self._running_by_caller[caller] -= 1
        if not self._running_by_caller[caller]:
            del self._running_by_caller[caller]

    def _is_at_limit(self, caller: object) -> bool:
        limit = self._settings.http.max_requests_per_key
        return bool(caller and limit and self._running_by_caller[caller] >= limit)

    def _admit_or_refuse(self, caller: object) -> ApiError | None:
        limits = self._settings.http
        retry_after_s = self._settings.retry_after_s
        if self._is_at_limit(caller):
            return _rate_limit_error(f"{limits.max_requests_per_key} requests at once", retry_after_s)
        if self._running_by_caller.total() >= limits.max_requests:
            return unavailable("the server is busy; try again later", "server_busy", retry_after_s)
        if caller and self._rate is not None and (wait_s := self._rate.take(caller)):
            return _rate_limit_error(f"{limits.requests_per_minute} requests a minute", math.ceil(wait_s))
        return None


def _call_when_complete(send: Send, on_complete: Callable[[], None]) -> Send:
    """Wrap `send`, so that it calls `on_complete` after the last message, or after the last byte of a known length."""
    unsent_bytes = math.inf

    async def counting_send(message: Message) -> None:
        nonlocal unsent_bytes
        await send(message)
        if message["type"] == "http.response.start":
            unsent_bytes = float(dict(message.get("headers", ())).get(b"content-length", math.inf))
        elif message["type"] == "http.response.body":
            unsent_bytes -= len(message.get("body", b""))
            if unsent_bytes <= 0 or not message.get("more_body"):
                on_complete()

    return counting_send


def _rate_limit_error(limit: str, wait_s: int) -> ApiError:
    message = f"your limit of {limit} is reached; try again in {wait_s} s"
    headers = {"Retry-After": str(wait_s)}
    return ApiError(429, message, type="rate_limit_error", code="rate_limit_exceeded", headers=headers)
