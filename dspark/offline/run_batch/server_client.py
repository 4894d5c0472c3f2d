"""Sends a batch to a running server or a cluster, with a thread for each request in flight.

A request is retried if the server is busy, restarting or unreachable, but not before its `Retry-After`. A request that
keeps failing on a healthy server gets its error instead, so that it cannot hold up the batch.

The threads are daemons, so Ctrl-C ends the process at once. Closing their connections cancels their requests.
"""

import json
import queue
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from copy import replace
from email.utils import mktime_tz, parsedate_tz
from http import HTTPStatus
from http.client import HTTPException

from dspark import system
from dspark.app import console
from dspark.errors import UserError, is_out_of_memory
from dspark.models import identity
from dspark.offline.engine_client import InFlight, InProcessReply, InProcessRequest, has_room
from dspark.process import http_client
from dspark.system.processes import SIGNAL_POLL_INTERVAL_S

CHECK_TIMEOUT_S = 30.0
REPLY_TIMEOUT_S = 6 * 3600.0
"""The time that one request may take, including its wait behind the others."""
MAX_OUTAGE_S = 600.0
"""The time without any reply after which a failing request is not sent again."""
FIRST_RETRY_DELAY_S = 0.25
MAX_RETRY_DELAY_S = 10.0
MAX_RETRY_AFTER_S = 600.0
"""The longest `Retry-After` that is waited for. A longer one ends the run, which can be resumed."""
MAX_FAILURES_WHILE_HEALTHY = 3
"""How often a request may fail on a server that is healthy and not busy. It may be too slow for a proxy, say."""
_THREAD_STACK_BYTES = 2**20
_BUSY_STATUSES = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)
_RETRIED_STATUSES = (*_BUSY_STATUSES, HTTPStatus.BAD_GATEWAY, HTTPStatus.GATEWAY_TIMEOUT)


class _RequestThreads:
    """Calls `send` in a thread for each request, and `on_reply` with its key and reply in the caller's thread."""

    def __init__(
        self, send: Callable[[InProcessRequest], InProcessReply], on_reply: Callable[[int, InProcessReply], None]
    ) -> None:
        self.in_flight: dict[int, InFlight] = {}
        self._send = send
        self._on_reply = on_reply
        self._outcomes: queue.SimpleQueue[tuple[int, InProcessReply | Exception]] = queue.SimpleQueue()

    def start(self, key: int, request: InProcessRequest) -> None:
        """Deliver replies until there is room for the request, and send it."""
        while self.in_flight and not (self._outcomes.empty() and has_room(self.in_flight, request)):
            self.deliver_next()
        while True:
            try:
                threading.Thread(target=self._run, args=(key, request), name="dspark-batch", daemon=True).start()
                break
            except RuntimeError:  # a limit on threads or memory allows only the requests that are in flight
                if not self.in_flight:
                    raise
                self.deliver_next()
        self.in_flight[key] = InFlight(key, request.choices, len(request.body))

    def deliver_next(self) -> None:
        """Wait briefly for a request to end, and deliver its reply or raise its error."""
        try:
            key, outcome = self._outcomes.get(timeout=SIGNAL_POLL_INTERVAL_S)
        except queue.Empty:
            return
        if isinstance(outcome, Exception):
            raise outcome
        del self.in_flight[key]
        self._on_reply(key, outcome)

    def _run(self, key: int, request: InProcessRequest) -> None:
        try:
            self._outcomes.put((key, self._send(request)))
        except Exception as error:  # the caller's thread raises it
            self._outcomes.put((key, error))


class ServerClient:
    """A client of the server at `url`. The constructor raises UserError unless that answers and accepts the key."""

    def __init__(self, url: str, api_key: str | None) -> None:
        self._url = http_client.to_base_url(url)
        if not self._url.startswith(("http://", "https://")):
            raise UserError(f"--url {url}: give the server's base URL, such as http://127.0.0.1:8000")
        key = (api_key or "").strip()
        if not key.isprintable():  # the library's own error would quote it
            raise UserError("an API key is one line of text")
        self._headers = {"Authorization": f"Bearer {key}".encode().decode("latin-1")} if key else {}
        self._last_reply_s = time.monotonic()
        self._has_noted_outage = False
        try:
            reply, _ = self._send(InProcessRequest("/v1/models"), CHECK_TIMEOUT_S)
        except (OSError, HTTPException, ValueError) as error:
            raise UserError(f"cannot reach {self._url}: {error}") from None
        if reply.status not in (HTTPStatus.OK, *_RETRIED_STATUSES):
            raise UserError(f"{self._url}/v1/models answers {reply.status}: {reply.error_message}")

    def exchange(
        self, requests: Iterable[tuple[int, InProcessRequest]], on_reply: Callable[[int, InProcessReply], None]
    ) -> None:
        """Send the requests as there is room, and call `on_reply` with each key and reply. Raises UserError."""
        threads = _RequestThreads(self._send_until_answered, on_reply)
        self._last_reply_s = time.monotonic()
        try:
            with system.shrink_threads(_THREAD_STACK_BYTES):
                for key, request in requests:
                    threads.start(key, request)
            while threads.in_flight:
                threads.deliver_next()
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error):
                raise
            remedy = "free some memory, or raise `ulimit -v` and `ulimit -u`"
            raise UserError("no memory is left to send a request", remedy=remedy) from None

    def _send_until_answered(self, request: InProcessRequest) -> InProcessReply:
        delay_s = FIRST_RETRY_DELAY_S
        first_failure_s = None
        healthy_server_failures = 0
        while True:
            try:
                reply, retry_after_s = self._send(request, REPLY_TIMEOUT_S)
            except (OSError, HTTPException) as error:
                reply = _make_error_reply(HTTPStatus.BAD_GATEWAY, f"the connection has failed: {error}")
                retry_after_s = 0.0
            if reply.status in _RETRIED_STATUSES and reply.status not in _BUSY_STATUSES and self._is_healthy():
                healthy_server_failures += 1
            if reply.status not in _RETRIED_STATUSES or healthy_server_failures == MAX_FAILURES_WHILE_HEALTHY:
                self._last_reply_s = time.monotonic()
                return reply
            failure = reply.error_message
            first_failure_s = first_failure_s or time.monotonic()
            if time.monotonic() - max(first_failure_s, self._last_reply_s) > MAX_OUTAGE_S:
                raise UserError(f"{self._url} has answered no request for {MAX_OUTAGE_S:g} s: {failure}")
            if retry_after_s > MAX_RETRY_AFTER_S:
                raise UserError(
                    f"{self._url} asks to wait {retry_after_s:.0f} s: {failure}. Run the command again then"
                )
            if not self._has_noted_outage:
                self._has_noted_outage = True
                console.note(f"{self._url}: {failure}. Such requests are sent again.")
            time.sleep(max(delay_s, retry_after_s))
            delay_s = min(2 * delay_s, MAX_RETRY_DELAY_S)

    def _is_healthy(self) -> bool:
        try:
            with http_client.request(f"{self._url}/health", headers=self._headers, timeout_s=CHECK_TIMEOUT_S) as answer:
                return answer.status == HTTPStatus.OK
        except OSError, HTTPException:
            return False

    def _send(self, request: InProcessRequest, timeout_s: float) -> tuple[InProcessReply, float]:
        """Send the request once, and return the reply and the seconds of its `Retry-After`.

        Raises OSError or HTTPException, and UserError if the key is refused.
        """
        body = json.loads(request.body) if request.body else None
        with http_client.request(self._url + request.path, body, headers=self._headers, timeout_s=timeout_s) as answer:
            if answer.status == HTTPStatus.UNAUTHORIZED:
                problem = "does not know this API key" if self._headers else "asks for an API key"
                raise UserError(f"{self._url} {problem}: give one with --api-key-file or DSPARK_API_KEY")
            reply = _read_reply(answer.status, answer.read(), answer.headers.get("x-dspark-ignored-params", ""))
            reply = replace(reply, identity=answer.headers.get(identity.HEADER, ""))
            return reply, _read_retry_after_s(answer.headers.get("retry-after", ""))


def _read_retry_after_s(value: str) -> float:
    """Return the wait that a `Retry-After` header gives as a number or as a date, or 0 if it gives none."""
    with suppress(ValueError, OverflowError):
        date = parsedate_tz(value)
        return max(0.0, float(value) if date is None else mktime_tz(date) - time.time())
    return 0.0


def _read_reply(status: int, raw: bytes, ignored_fields: str) -> InProcessReply:
    """Parse a response. A body that is not in the API's format, such as a proxy's page, becomes an API error."""
    try:
        body = json.loads(raw)
    except ValueError:
        body = None
    match body:
        case dict() | list() if status == HTTPStatus.OK:
            return InProcessReply(status, body, ignored_fields)
        case {"error": {"message": str()}}:
            return InProcessReply(status, body, ignored_fields)
    message = f"the answer is not one of the API: {raw[:200].decode(errors='replace')}"
    return _make_error_reply(HTTPStatus.INTERNAL_SERVER_ERROR if status == HTTPStatus.OK else status, message)


def _make_error_reply(status: int, message: str) -> InProcessReply:
    return InProcessReply(status, {"error": {"message": message}}, "")
