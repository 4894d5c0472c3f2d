"""Carries one request through the router, from the queue to the end of its answer.

A replica follows each server-sent event (*frame*) with an entry for the router. These entries are the stream's
*journal*, from which another replica can continue it.

Invariants:

- The client gets no frame twice, misses none, and sees no entry of the journal.
- A stream ends with its last frame or with its API's error event.
- A queued request learns within about a second if it is invalid. If it is a valid stream, it gets its headers then.
"""

import asyncio
import logging
from contextlib import closing, suppress
from copy import replace

import msgspec
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from dspark.app.forwarding.answers import pass_on, pass_on_head
from dspark.app.forwarding.exchange import ForwardedExchange
from dspark.app.router.client import KEEPALIVE_COMMENT, RouterClient
from dspark.app.router.fleet import ReplicaFleet
from dspark.app.router.journaled_answer import JournaledAnswer
from dspark.app.router.metrics import LossReason, UnmovableReason
from dspark.app.router.replica_search import OutgoingRequest, ReplicaAttempt, ReplicaSearch
from dspark.app.router.scheduler import RoutingTicket
from dspark_spark.http.middleware import access_record
from dspark_spark.http.shutdown import explain_shutdown, interrupt_at_shutdown
from dspark_spark.http.stream import STREAM_HEADERS
from dspark_spark.requests import router_protocol
from dspark_spark.requests.errors import ApiError, ErrorBody, unavailable

logger = logging.getLogger(__name__)

_LOSS_PHRASES = {
    LossReason.SUSPECTED: "it may itself be what ends its replicas",
    LossReason.NO_REPLICA: "no other has had room for it",
    LossReason.REFUSED: "all others refuse it",
    LossReason.UNMOVABLE: "it has no journal, or is too large to move",
}


class RoutedRequest(Response):
    """The response that some replica gives to `request`."""

    def __init__(self, fleet: ReplicaFleet, request: OutgoingRequest, *, is_stream: bool) -> None:
        self._fleet = fleet
        self._request = request
        self._is_stream = is_stream
        self._interruption: asyncio.Timeout | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self._scope = scope
        self._client = RouterClient(scope, receive, send, self._fleet.timing.keepalive_s)
        try:
            async with asyncio.timeout(None) as self._interruption:
                interrupt_at_shutdown(scope, self)
                await self._answer()
        except TimeoutError:
            await self._client.fail(explain_shutdown(retry_after_s=1))
        finally:
            self._interruption = None
            self._request.journal.discard()

    def interrupt(self) -> None:
        """End the request with an error, because the router's drain is over."""
        if self._interruption is not None and not self._interruption.expired():
            self._interruption.reschedule(0)

    async def _answer(self) -> None:
        search = ReplicaSearch(self._fleet, self._request)
        validation = self._check_while_queued(search) if self._request.ticket.sequences else None
        search_result = await self._client.wait_for(search, rival=validation)
        if isinstance(search_result, Response):
            await search_result(self._scope, self._client.receive, self._client.send)
        elif isinstance(search_result, ReplicaAttempt):
            with closing(search_result):
                await self._pass_on(search_result)
        elif search.has_lost_replica:
            self._report_loss(search_result)
            await self._client.fail(_describe_loss("before it answered"))
        else:
            message = f"no replica{self._fleet.of_model} is ready; try again later, or see `dspark status`"
            await self._client.fail(unavailable(message, "no_replica", retry_after_s=1))

    async def _check_while_queued(self, search: ReplicaSearch) -> Response:
        """Have a replica validate a request that waits. Return its refusal, or never return if it is valid."""
        await asyncio.sleep(self._fleet.timing.validate_queued_after_s)
        while not search.is_queued:
            await asyncio.sleep(self._fleet.timing.validate_queued_after_s)
        headers: dict[str, str] = {}
        with suppress(OSError), closing(ReplicaAttempt(self._fleet, RoutingTicket())) as check_attempt:
            if check_attempt.placement.done() and check_attempt.placement.result().is_dspark:
                check_headers = [*self._request.headers, (router_protocol.CHECK_HEADER, b"1")]
                async with asyncio.timeout(self._fleet.timing.max_silence_s):
                    await check_attempt.send(replace(self._request, headers=check_headers))
                    body = await check_attempt.exchange.read()
                exchange = check_attempt.exchange
                headers = {name.decode(): value.decode("latin-1") for name, value in exchange.headers.items()}
                # The Responses API reports too long a prompt in a stream, which arrives whole.
                if 400 <= exchange.status < 500 or exchange.is_stream:
                    return Response(body, exchange.status, headers)
        if self._is_stream and search.is_queued:
            headers = {name: value for name, value in headers.items() if name.startswith("x-dspark-")}
            headers |= STREAM_HEADERS | {"content-type": "text/event-stream; charset=utf-8"}
            raw_headers = [(name.lower().encode(), value.encode("latin-1")) for name, value in headers.items()]
            await self._client.send({"type": "http.response.start", "status": 200, "headers": raw_headers})
            await self._client.send_frames(KEEPALIVE_COMMENT)
        return await asyncio.Future()  # the caller cancels this once the request has its replica

    async def _pass_on(self, attempt: ReplicaAttempt) -> None:
        exchange = attempt.exchange
        access_record(self._scope)["replica"] = attempt.replica.backend_id
        if self._client.has_headers and not exchange.is_stream:
            await self._client.fail(await _read_refusal(exchange))
        elif exchange.headers.pop(router_protocol.JOURNAL_HEADER, None):
            await self._pass_on_with_journal(attempt)
        else:
            if exchange.is_stream:
                self._fleet.metrics.unmovable.labels(UnmovableReason.NO_JOURNAL).inc()
            if not await pass_on(exchange, self._client.send, self._scope["path"], _describe_loss("during the answer")):
                self._report_loss(LossReason.UNMOVABLE)

    async def _pass_on_with_journal(self, attempt: ReplicaAttempt) -> None:
        journal = self._request.journal
        if not self._fleet.moves_streams:
            journal.discard()
        await pass_on_head(attempt.exchange, self._client.send)
        try:
            with closing(JournaledAnswer(self._fleet, self._request, attempt, self._client)) as answer:
                reason = await answer.pass_on()
        finally:
            if self._fleet.moves_streams and not journal.is_whole:
                self._fleet.metrics.unmovable.labels(UnmovableReason.TOO_LARGE).inc()
        if reason is None:
            return
        self._report_loss(reason)
        if journal.failure:
            await self._client.end(journal.failure)
        else:
            await self._client.fail(_describe_loss("during the answer"))

    def _report_loss(self, reason: LossReason) -> None:
        self._fleet.metrics.lost.labels(reason).inc()
        request_id = self._request.request_id
        logger.warning("request %s ends with an error: its replica is lost, and %s", request_id, _LOSS_PHRASES[reason])


async def _read_refusal(exchange: ForwardedExchange) -> ApiError:
    """Return the error in a replica's whole answer."""
    try:
        error = msgspec.json.decode(await exchange.read(), type=ErrorBody).error
    except msgspec.DecodeError:
        message = f"a replica answered with status {exchange.status} and no stream; send the request again"
        return ApiError(502, message, type="api_error", code="replica_lost")
    return ApiError(exchange.status, error.message, type=error.type, param=error.param, code=error.code)


def _describe_loss(moment: str) -> ApiError:
    message = f"the replica was lost {moment}; send the request again"
    return ApiError(502, message, type="api_error", code="replica_lost")
