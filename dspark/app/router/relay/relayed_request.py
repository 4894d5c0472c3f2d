"""Carries one request through the relay, and moves its stream when the replica is lost.

Invariants:

- The client gets no frame twice, misses none, and sees no entry of the journal.
- A stream ends with its last frame or with its API's error event.
- A request may itself be what ends its replicas. So it is resent after at most `MAX_MOVES` losses, and not after two
  losses between which no token came.

A request that a frozen replica has not yet answered with headers waits until the replica's supervisor ends it, and is
then sent again. If a replica refuses or fails a request during its upload, the relay waits up to 20 s for the rest of
the body, and then sends it to another. If a replica is silent and no other takes the stream, the stream stays, since
that replica may only be slow.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from starlette.types import Receive, Scope, Send

from dspark.app.forwarding.answers import format_error_event, pass_on, pass_on_head
from dspark.app.forwarding.exchange import HOP_HEADERS, Exchange, open_exchange
from dspark.app.router.relay.avoided_seats import AvoidedSeats
from dspark.app.router.relay.held_stream import Budget, HeldStream
from dspark_spark.requests import relay_protocol
from dspark_spark.requests.errors import ApiError, unavailable

logger = logging.getLogger(__name__)

MAX_MOVES = 2
MAX_REFUSALS = 3
"""How often a new request is resent to a replica with room, and how often a stream is offered to an unfit one again."""

_LOST_STATUSES = (502, 504)
_BUSY_STATUSES = (429, 503)
_REQUEST_ID_HEADER = b"x-request-id"


@dataclass(frozen=True, slots=True)
class Relay:
    """What all requests of one relay share."""

    address: int | str
    """The router's private frontend."""
    resend_address: int | str
    """The same, with a delay in which a dying replica may close its port."""
    secret: bytes = field(repr=False)
    budget: Budget = field(default_factory=Budget)
    max_silence_s: float = 14.0
    """The time without an entry after which a replica counts as lost. The router has marked it down by then."""
    move_timeout_s: float = 20.0
    """The time for which a stream waits for a replica that is ready and has room, or for the rest of its body."""
    retry_interval_s: float = 0.1


class RelayedRequest:
    """A client's request, from its first byte until its answer has ended or the client has left."""

    def __init__(self, relay: Relay, scope: Scope, receive: Receive, send: Send) -> None:
        self._relay = relay
        self._scope = scope
        self._receive = receive
        self._send = send
        self._held = HeldStream(relay.budget)
        self._headers = {
            name: value
            for name, value in _join_repeated(scope["headers"]).items()
            if name not in HOP_HEADERS and not name.startswith(relay_protocol.HEADER_PREFIX)
        }
        self._headers[relay_protocol.SECRET_HEADER] = relay.secret
        self._is_body_settled = asyncio.Event()
        """Set when the body has arrived whole, or has turned out too large to hold."""
        self._avoided_before_answer = AvoidedSeats()
        self._loss_count = 0
        self._delta_count_at_loss: int | None = None
        self._exchange: Exchange

    async def run(self) -> None:
        is_chunked = b"content-length" not in self._headers
        framing = {b"transfer-encoding": b"chunked"} if is_chunked else {}
        try:
            self._exchange = await self._open(self._relay.address, framing | self._avoided_before_answer.as_headers())
        except OSError as error:
            message = f"the router takes no new requests ({error}); try again later"
            await unavailable(message, "no_replica", 1).response()(self._scope, self._receive, self._send)
            return
        answering = asyncio.create_task(self._answer())
        following = asyncio.create_task(self._follow_client(self._exchange, is_chunked))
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
        path = self._scope["path"]
        if not await self._await_first_answer():
            await _describe_loss("before it answered").response()(self._scope, self._receive, self._send)
        elif self._exchange.headers.pop(relay_protocol.JOURNAL_HEADER, None):
            await pass_on_head(self._exchange, self._send)
            if request_id := self._exchange.headers.get(_REQUEST_ID_HEADER):  # so that both replicas' logs have it
                self._headers[_REQUEST_ID_HEADER] = request_id
            last_frame = await self._pass_on_frames()
            await self._send({"type": "http.response.body", "body": last_frame})
        else:
            self._held.release()
            await pass_on(self._exchange, self._send, path, _describe_loss("during the answer"))

    async def _await_first_answer(self) -> bool:
        """Wait for an answer, and resend the request as the router does others. Return False if none has come."""
        avoided = self._avoided_before_answer
        refusal_count = 0
        while True:
            has_answer = False
            with suppress(OSError):
                await self._exchange.wait_for_answer()
                has_answer = True
            if not has_answer or self._exchange.status in _LOST_STATUSES:
                avoided.add_unfit(self._exchange)
                may_resend = self._count_loss()
            else:
                avoided.add_busy(self._exchange)
                refusal_count += 1
                may_resend = self._exchange.status == 503 and refusal_count <= MAX_REFUSALS
            if not (may_resend and await self._await_whole_body()):
                return has_answer
            try:
                self._replace_exchange(await self._resend(avoided))
            except OSError:
                return has_answer

    async def _await_whole_body(self) -> bool:
        """Wait for the rest of a body whose replica has already refused or failed it. Return whether all is held."""
        if not self._is_body_settled.is_set():
            self._exchange.close()  # a replica that reads no more would block the upload
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_body_settled.wait(), self._relay.move_timeout_s)
        return self._is_body_settled.is_set() and self._held.is_held

    async def _pass_on_frames(self) -> bytes:
        """Send the client the frames of one replica after another, and return the last ones or an error event."""
        held = self._held
        while True:
            self._exchange.max_silence_s = self._relay.max_silence_s
            try:
                while held.failure is None and (data := await self._exchange.read()):
                    frames = held.take(data)
                    if held.has_ended:
                        return frames
                    if frames:
                        await self._send({"type": "http.response.body", "body": frames, "more_body": True})
            except TimeoutError:
                # A replica that is only slow, or the only one, may still finish. Its supervisor ends it if it hangs.
                if self._may_lose_another() and await self._move("is silent"):
                    self._count_loss()
                continue
            except OSError:
                pass
            if not (self._count_loss() and await self._move("has failed" if held.failure else "has gone")):
                logger.warning("%s ends with an error: its replica is lost, and it cannot move", self._name)
                return held.failure or format_error_event(self._scope["path"], _describe_loss("during the answer"))

    def _may_lose_another(self) -> bool:
        """Return whether the request could still be resent if it lost its replica now."""
        has_progressed = self._held.delta_count != self._delta_count_at_loss
        return has_progressed and self._loss_count < MAX_MOVES

    def _count_loss(self) -> bool:
        """Count a replica that this request has lost, and return whether it may be sent to another."""
        may_resend = self._may_lose_another()
        self._delta_count_at_loss = self._held.delta_count
        self._loss_count = self._loss_count + 1 if may_resend else MAX_MOVES
        return may_resend

    async def _move(self, reason: str) -> bool:
        """Continue on whichever replica the router chooses, and return False if none takes the stream in time."""
        relay = self._relay
        deadline_s = time.monotonic() + relay.move_timeout_s
        avoided = AvoidedSeats()
        avoided.add_unfit(self._exchange)
        while self._held.is_held and time.monotonic() < deadline_s and avoided.futile_count < MAX_REFUSALS:
            try:
                exchange = await self._offer_stream(avoided)
            except TimeoutError:  # that replica has frozen too
                self._loss_count += 1
                if self._loss_count > MAX_MOVES:
                    return False
                continue
            except OSError:  # the router is stopping, or this replica has died too
                return False
            if exchange.headers.pop(relay_protocol.JOURNAL_HEADER, None):
                self._replace_exchange(exchange)
                self._held.change_replica()
                logger.info("%s has moved, because its replica %s", self._name, reason)
                return True
            exchange.close()
            if exchange.status in _LOST_STATUSES:
                self._loss_count = MAX_MOVES  # a second loss without a token, also if the first replica is only silent
                return False
            if exchange.status in _BUSY_STATUSES:
                avoided.add_busy(exchange)
            else:
                avoided.add_unfit(exchange)
                refusal = b"" if exchange.is_stream else await exchange.read()
                logger.info("%s is refused by a replica: %d %r", self._name, exchange.status, refusal[:300])
            await asyncio.sleep(relay.retry_interval_s)
        return False

    async def _offer_stream(self, avoided: AvoidedSeats) -> Exchange:
        """Send the request with its journal, and return the exchange once it has an answer. Raises OSError."""
        async with asyncio.timeout(self._relay.max_silence_s):
            exchange = await self._resend(avoided)
            try:
                await exchange.wait_for_answer()
            except BaseException:
                exchange.close()
                raise
        return exchange

    async def _resend(self, avoided: AvoidedSeats) -> Exchange:
        """Send the whole request again, with as much of a journal as there is. Raises OSError."""
        journal = bytes(self._held.journal)
        pieces = [*self._held.body, journal]
        headers = {b"content-length": b"%d" % sum(map(len, pieces))} | avoided.as_headers()
        if journal:
            headers[relay_protocol.JOURNAL_BYTES_HEADER] = b"%d" % len(journal)
        exchange = await self._open(self._relay.resend_address, headers)
        try:
            for piece in pieces:
                await exchange.write(piece)
        except BaseException:
            exchange.close()
            raise
        return exchange

    async def _open(self, address: int | str, extra_headers: dict[bytes, bytes]) -> Exchange:
        scope = self._scope
        target = scope["raw_path"] + (b"?" + scope["query_string"] if scope["query_string"] else b"")
        return await open_exchange(address, scope["method"], target, (self._headers | extra_headers).items())

    def _replace_exchange(self, exchange: Exchange) -> None:
        self._exchange.close()
        self._exchange = exchange

    @property
    def _name(self) -> str:
        return f"the stream {self._headers.get(_REQUEST_ID_HEADER, b'-').decode('latin-1')}"


def _join_repeated(headers: Sequence[tuple[bytes, bytes]]) -> dict[bytes, bytes]:
    """Return the headers by their names. HTTP lets the values of a repeated one be joined by commas."""
    joined: dict[bytes, bytes] = {}
    for name, value in headers:
        joined[name] = joined[name] + b", " + value if name in joined else value
    return joined


def _describe_loss(moment: str) -> ApiError:
    return ApiError(
        502, f"the replica was lost {moment}; send the request again", type="api_error", code="replica_lost"
    )
