"""Offers a stream with its journal to the router, until a replica continues it.

An offer without an answer may be in the router's queue, or on a frozen replica, and the relay cannot tell which. So it
is withdrawn after a while and repeated, which makes the router avoid any replica that had it. Each repetition waits
twice as long, so that a replica which needs a long time to prepare the request gets that time.
"""

import asyncio
import logging
import math
import time
from contextlib import suppress
from typing import NamedTuple

from dspark.app.forwarding.exchange import Exchange
from dspark.app.router.relay.avoided_seats import AvoidedSeats
from dspark.app.router.relay.loss_guard import Loss, LossGuard
from dspark.app.router.relay.outgoing_request import LOST_STATUSES, OutgoingRequest, read_number
from dspark.app.router.relay.stream_metrics import LossReason
from dspark_spark.requests import relay_protocol

logger = logging.getLogger(__name__)

MAX_FUTILE_OFFERS = 3
"""How often a stream is offered to an unfit replica again, because no other is up."""

_BUSY_STATUSES = (429, 503)
_BUSY_ANSWER = relay_protocol.format_entry(relay_protocol.BUSY)
_PROMPT_ANSWER_S = 1.0
"""The time after which an offer is taken to be in the router's queue, where `move_timeout_s` does not run."""


class Answer(NamedTuple):
    """A replica's answer to an offer, and the part of its body that has been read."""

    exchange: Exchange
    data: bytes


class ReplicaSearch:
    """One search for a replica, in place of the one that has given the answer `left`.

    With `is_limited`, the stream must pass its caller's limits again.
    """

    def __init__(self, request: OutgoingRequest, guard: LossGuard, left: Exchange, *, is_limited: bool = False) -> None:
        self._request = request
        self._guard = guard
        self._headers = {relay_protocol.LIMITED_HEADER: b"1"} if is_limited else {}
        self._avoided = AvoidedSeats()
        self._avoided.add_unfit(left)
        self._refusal_reason = LossReason.NO_REPLICA

    async def run(self) -> Answer | LossReason:
        """Return the answer of the replica that continues the stream, or why none does."""
        relay = self._request.relay
        if not self._request.held.is_held:
            return LossReason.UNMOVABLE
        queue_deadline_s = time.monotonic() + relay.queue_timeout_s
        refusal_deadline_s = time.monotonic() + relay.move_timeout_s
        patience_s = relay.max_silence_s
        while (offered_s := time.monotonic()) < min(refusal_deadline_s, queue_deadline_s):
            try:
                async with asyncio.timeout(min(patience_s, queue_deadline_s - offered_s)):
                    answer = await self._offer()
            except TimeoutError:
                patience_s *= 2
                refusal_deadline_s += time.monotonic() - offered_s
                continue
            except OSError:  # the router is stopping
                return LossReason.NO_REPLICA
            refusal_deadline_s += max(0.0, time.monotonic() - offered_s - _PROMPT_ANSWER_S)
            if self._is_accepted(answer):
                return answer
            answer.exchange.close()
            if (reason := self._note_refusal(answer)) is not None:
                return reason
            await asyncio.sleep(relay.retry_interval_s)
        return self._refusal_reason

    async def _offer(self) -> Answer:
        """Send the request, and wait for the beginning of its answer. Raises OSError if the router takes none."""
        exchange = await self._request.resend(self._headers | self._avoided.as_headers())
        data = b""
        try:
            with suppress(OSError):  # the status says how far the replica has come
                await exchange.wait_for_answer()
                data = await exchange.read()
        except BaseException:
            exchange.close()
            raise
        return Answer(exchange, data)

    def _is_accepted(self, answer: Answer) -> bool:
        if relay_protocol.JOURNAL_HEADER not in answer.exchange.headers or answer.data.startswith(_BUSY_ANSWER):
            return False
        # A replica of 0.8.0 would end the answer at the end of its own context, and only this header shows that.
        cap_tokens = read_number(answer.exchange, relay_protocol.CAPPED_HEADER)
        return cap_tokens is None or cap_tokens >= (self._request.first_cap_tokens or math.inf)

    def _note_refusal(self, answer: Answer) -> LossReason | None:
        """Avoid the replica that has not taken the stream. Return the reason to give up, if there is one now."""
        exchange = answer.exchange
        if exchange.status in _BUSY_STATUSES or answer.data.startswith(_BUSY_ANSWER):
            self._avoided.add_busy(exchange)
            self._refusal_reason = LossReason.SLOW_CLIENT if exchange.status == 429 else LossReason.NO_REPLICA
            return None
        self._avoided.add_unfit(exchange)
        if not exchange.status or exchange.status in LOST_STATUSES:
            may_go_on = self._guard.count(Loss.WHILE_WAITING, self._request.held.delta_count)
            return None if may_go_on else LossReason.SUSPECTED
        words = b"its context is too short" if exchange.is_stream else answer.data[:300]
        logger.info("%s is refused by a replica: %d %r", self._request.name, exchange.status, words)
        return LossReason.REFUSED if self._avoided.futile_count >= MAX_FUTILE_OFFERS else None
