"""Carries one request through the relay, and moves its stream when the replica is lost.

Invariants:

- The client gets no frame twice, misses none, and sees no entry of the journal.
- A stream ends with its last frame or with its API's error event.
- A stream that waits for a slot is never silent for long. See `waiting_client.py`.
- A request may itself be what ends its replicas, so `loss_guard` limits how often it is sent again.

A request that a frozen replica has not yet answered with headers waits until the replica's supervisor ends it, and is
then sent again. If a replica refuses or fails a request during its upload, the relay waits up to 20 s for the rest of
the body, and then sends it to another.
"""

import asyncio
import logging
from contextlib import closing, suppress

from starlette.types import Receive, Scope, Send

from dspark.app.forwarding.answers import format_error_event, pass_on, pass_on_head
from dspark.app.forwarding.exchange import Exchange
from dspark.app.router.relay.avoided_seats import AvoidedSeats
from dspark.app.router.relay.held_stream import HeldStream
from dspark.app.router.relay.journaled_answer import JournaledAnswer
from dspark.app.router.relay.loss_guard import Loss, LossGuard
from dspark.app.router.relay.outgoing_request import LOST_STATUSES, OutgoingRequest, Relay
from dspark.app.router.relay.stream_metrics import LossReason, UnmovableReason
from dspark.app.router.relay.waiting_client import WaitingClient, read_refusal
from dspark_spark.requests import load_protocol, relay_protocol
from dspark_spark.requests.errors import ApiError, unavailable

logger = logging.getLogger(__name__)

MAX_REFUSALS = 3
"""How often a new request is resent to a replica with room."""

_REASON_WORDS = {
    LossReason.SUSPECTED: "it may itself be what ends its replicas",
    LossReason.NO_REPLICA: "no other has had room for it",
    LossReason.REFUSED: "all others refuse it",
    LossReason.UNMOVABLE: "it has no journal, or is too large to move",
    LossReason.SLOW_CLIENT: "its client has read too slowly, and has reached its limit since",
}


class RelayedRequest:
    """A client's request, from its first byte until its answer has ended or the client has left."""

    def __init__(self, relay: Relay, scope: Scope, receive: Receive, send: Send) -> None:
        self._relay = relay
        self._scope = scope
        self._receive = receive
        self._send = send
        self._held = HeldStream(relay.budget)
        self._request = OutgoingRequest(relay, scope, self._held)
        self._is_body_settled = asyncio.Event()
        """Set when the body has arrived whole, or has turned out too large to hold."""
        self._avoided = AvoidedSeats()
        self._guard = LossGuard()
        self._exchange: Exchange
        self._waiting_client: WaitingClient | None = None

    async def run(self) -> None:
        try:
            self._exchange = await self._request.open(self._avoided.as_headers())
        except OSError as error:
            message = f"the router takes no new requests ({error}); try again later"
            await unavailable(message, "no_replica", 1).response()(self._scope, self._receive, self._send)
            return
        answering = asyncio.create_task(self._answer())
        following = asyncio.create_task(self._follow_client(self._exchange, self._request.is_chunked))
        try:
            done, _ = await asyncio.wait((answering, following), return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            answering.cancel()
            following.cancel()
            await asyncio.gather(answering, following, return_exceptions=True)
            self._exchange.close()
            self._held.release()

    async def _follow_client(self, exchange: Exchange, is_chunked: bool) -> None:
        """Pass the body on as it arrives, so that a replica can refuse it early. Return when the client has left."""
        while (message := await self._receive())["type"] == "http.request":
            if piece := message.get("body", b""):
                self._held.add_body(piece)
            is_last = not message.get("more_body", False)
            if is_last or not self._held.is_held:
                self._is_body_settled.set()
            if is_chunked:
                piece = b"%x\r\n%s\r\n" % (len(piece), piece) if piece else b""
                piece += b"0\r\n\r\n" if is_last else b""
            await exchange.write(piece)

    async def _answer(self) -> None:
        if not await self._await_first_answer():
            await self._refuse(_describe_loss("before it answered"))
            return
        exchange = self._exchange
        if _is_only_head(exchange):  # the body has not fitted after all, or the router is stopping
            await self._refuse(unavailable("the router cannot queue the request; try again later", "server_busy", 1))
            return
        if self._has_sent_headers and not exchange.is_stream:
            await self._refuse(await read_refusal(exchange))
            return
        self._request.note_first_answer(exchange)
        if exchange.is_stream:
            self._request.record_queue_time(exchange)
        if exchange.headers.pop(relay_protocol.JOURNAL_HEADER, None):
            await self._pass_on_with_journal()
            return
        self._held.release()
        if exchange.is_stream:
            self._relay.metrics.unmovable.labels(UnmovableReason.NO_JOURNAL).inc()
        if not await pass_on(exchange, self._send, self._scope["path"], _describe_loss("during the answer")):
            self._report_loss(LossReason.UNMOVABLE)

    @property
    def _has_sent_headers(self) -> bool:
        return self._waiting_client is not None and self._waiting_client.has_headers

    async def _refuse(self, error: ApiError) -> None:
        """Answer with an error: by its status if that is still possible, and else by an event."""
        if self._has_sent_headers:
            await self._send({"type": "http.response.body", "body": format_error_event(self._scope["path"], error)})
        else:
            await error.response()(self._scope, self._receive, self._send)

    async def _pass_on_with_journal(self) -> None:
        await pass_on_head(self._exchange, self._send)
        try:
            with closing(JournaledAnswer(self._request, self._guard, self._exchange, self._send)) as answer:
                ending = await answer.pass_on()
        finally:
            if not self._held.is_held:
                self._relay.metrics.unmovable.labels(UnmovableReason.TOO_LARGE).inc()
        if isinstance(ending, LossReason):
            self._report_loss(ending)
            ending = self._held.failure or format_error_event(self._scope["path"], _describe_loss("during the answer"))
        await self._send({"type": "http.response.body", "body": ending})

    async def _await_first_answer(self) -> bool:
        """Wait for an answer, and resend the request as the router does others. Return False if none has come."""
        refusal_count = 0
        while True:
            has_answer = False
            with suppress(OSError):
                await self._wait_for_answer()
                has_answer = True
            is_lost = not has_answer or self._exchange.status in LOST_STATUSES
            if is_lost:
                self._avoided.add_unfit(self._exchange)
                # No replica has prepared this request yet, and its images or its grammar may be deadly too.
                may_resend = self._guard.count(Loss.WHILE_RUNNING, delta_count=0)
            else:
                self._avoided.add_busy(self._exchange)
                refusal_count += 1
                may_resend = self._exchange.status == 503 and refusal_count <= MAX_REFUSALS
            if may_resend and await self._try_to_resend():
                continue
            if is_lost and not may_resend:
                self._report_loss(LossReason.SUSPECTED)
            elif is_lost:
                self._report_loss(LossReason.NO_REPLICA if self._held.is_held else LossReason.UNMOVABLE)
            return has_answer

    async def _wait_for_answer(self) -> None:
        """Wait for the answer to the present attempt, through any wait for a slot. Raises OSError."""
        if self._waiting_client is None:
            await self._exchange.wait_for_answer()
            if not _is_only_head(self._exchange):
                return
            self._request.note_head(self._exchange)
            self._waiting_client = WaitingClient(self._relay, self._exchange, self._send)
            self._send = self._waiting_client.send
            if not await self._try_to_resend(is_delayed=False):
                return
        await self._waiting_client.wait_for_answer(self._exchange)

    async def _try_to_resend(self, *, is_delayed: bool = True) -> bool:
        """Wait for the rest of a body whose replica has refused or failed it, and return whether it was sent again."""
        if not self._is_body_settled.is_set():
            self._exchange.close()  # a replica that reads no more would block the upload
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_body_settled.wait(), self._relay.move_timeout_s)
        if not (self._is_body_settled.is_set() and self._held.is_held):
            return False
        try:
            exchange = await self._request.resend(self._avoided.as_headers(), is_delayed=is_delayed)
        except OSError:
            return False
        self._exchange.close()
        self._exchange = exchange
        return True

    def _report_loss(self, reason: LossReason) -> None:
        self._relay.metrics.lost.labels(reason).inc()
        logger.warning("%s ends with an error: its replica is lost, and %s", self._request.name, _REASON_WORDS[reason])


def _is_only_head(answer: Exchange) -> bool:
    return answer.status == load_protocol.HEAD_STATUS and answer.is_stream


def _describe_loss(moment: str) -> ApiError:
    return ApiError(
        502, f"the replica was lost {moment}; send the request again", type="api_error", code="replica_lost"
    )
