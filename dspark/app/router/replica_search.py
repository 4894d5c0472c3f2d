"""Sends a request to one replica after another, until a replica answers it or continues its stream.

Each *attempt* queues a *ticket* with the router's scheduler, and waits for a replica with a free slot. A stream that
has lost its replica *moves*: its request is sent again with its *journal*, which says what the client has already got.
The `guard` stops a request that keeps crashing replicas.
"""

import asyncio
import logging
import math
from contextlib import suppress
from copy import replace
from dataclasses import dataclass

from dspark.app.forwarding.exchange import LOCAL_SHORTAGES, ForwardedExchange, Headers
from dspark.app.router.fleet import ReplicaFleet
from dspark.app.router.loss_guard import LossGuard, LossKind
from dspark.app.router.metrics import LossReason
from dspark.app.router.replica_link import ReplicaLink, UnreachableError
from dspark.app.router.scheduler import MAX_WAIT_S, ReplicaState, RoutingTicket
from dspark.app.router.stream_journal import StreamJournal
from dspark_spark.requests import router_protocol

logger = logging.getLogger(__name__)

MAX_REFUSALS = 3
"""How often a new request is sent again after status 503."""
_BUSY_ANSWER = router_protocol.format_entry(router_protocol.BUSY)


@dataclass(frozen=True, slots=True)
class OutgoingRequest:
    """All that the router keeps of a request in order to send it, for the first time or again."""

    request_id: str
    method: str
    target: bytes
    """The HTTP request target: the path and the query string."""
    headers: Headers
    body: bytes | memoryview
    ticket: RoutingTicket
    """The template from which the ticket of each attempt is copied."""
    journal: StreamJournal
    guard: LossGuard


class ReplicaAttempt:
    """A request at one replica, whose slots it holds until `close` at the latest."""

    def __init__(self, fleet: ReplicaFleet, ticket: RoutingTicket) -> None:
        self.first_data = b""
        """The part of a moved stream's answer that has been read."""
        self._fleet = fleet
        self._ticket: RoutingTicket | None = ticket
        self.placement = fleet.submit(ticket)
        """Resolves to the link of the replica that the scheduler chooses."""
        self.replica: ReplicaState
        self.exchange: ForwardedExchange
        self._link: ReplicaLink | None = None

    async def send(self, request: OutgoingRequest) -> None:
        """Send the request with any journal to the replica that it has got, and wait for an answer. Raises OSError."""
        assert self._ticket is not None
        assert self._ticket.replica is not None
        self.replica = self._ticket.replica
        link = self.placement.result()
        journal = bytes(request.journal.lines)
        headers = [*request.headers]
        if journal:
            headers.append((router_protocol.JOURNAL_BYTES_HEADER, b"%d" % len(journal)))
        body = [request.body, journal]
        self.exchange = await link.send(
            request.method, request.target, headers, body, is_last_try=request.guard.has_crashed
        )
        self._link = link
        # Free the slots once the replica is ahead of a slow client. If it still computes, its load reports show that.
        self.exchange.on_server_ahead = self.release_slots
        if self.exchange.is_server_ahead:
            self.release_slots()

    def release_slots(self) -> None:
        if self._ticket is not None:
            self._fleet.release(self._ticket)
            self._ticket = None

    def close(self) -> None:
        if self._link is not None:
            self._link.release(self.exchange)
            self._link = None
        self.release_slots()


class ReplicaSearch:
    """One search for a replica that takes a request.

    A stream that moves avoids its `previous_replica` if it can. With `may_leave`, the stream is still running on that
    replica, which is then excluded altogether.
    """

    def __init__(
        self,
        fleet: ReplicaFleet,
        request: OutgoingRequest,
        previous_replica: ReplicaState | None = None,
        *,
        may_leave: bool = False,
    ) -> None:
        self.is_queued = False
        """Whether the request waits for a slot now, or for the return of the replicas that were full."""
        self.has_lost_replica = False
        self._fleet = fleet
        self._timing = fleet.timing
        self._request = request
        self._is_move = previous_replica is not None
        self._avoided_urls = {previous_replica.url} if previous_replica else set()
        self._excluded_urls = set(self._avoided_urls) if may_leave else set()
        self._loss_reason = LossReason.NO_REPLICA
        self._busy_count = 0
        self._first_busy_s = math.inf

    async def run(self) -> ReplicaAttempt | LossReason:
        """Return the attempt whose answer the client gets, or why there is none."""
        if self._is_move and not self._request.journal.is_whole:
            return LossReason.UNMOVABLE
        answer_timeout_s = self._timing.max_silence_s if self._is_move else None
        while True:
            ticket = replace(
                self._request.ticket,
                is_moved=self._is_move,
                avoided_urls=frozenset(self._avoided_urls),
                excluded_urls=frozenset(self._excluded_urls),
            )
            attempt = ReplicaAttempt(self._fleet, ticket)
            outcome: ReplicaAttempt | LossReason | None = None
            try:
                if not await self._wait_for_slot(attempt, ticket):
                    return self._loss_reason
                async with asyncio.timeout(answer_timeout_s):
                    await attempt.send(self._request)
                    if self._is_move:
                        with suppress(OSError):  # its headers show that the stream has reached the engine
                            attempt.first_data = await attempt.exchange.read()
                outcome = self._judge_answer(attempt)
            except OSError as error:
                if answer_timeout_s and isinstance(error, TimeoutError):
                    answer_timeout_s *= 2  # the replica may be frozen, or the request may be slow to prepare
                outcome = self._judge_failure(attempt, error)
            finally:
                if outcome is not attempt:
                    attempt.close()
            if outcome is not None:
                return outcome
            self._avoided_urls.add(attempt.replica.url)
            if self._busy_count:
                await asyncio.sleep(self._timing.retry_interval_s)

    async def _wait_for_slot(self, attempt: ReplicaAttempt, ticket: RoutingTicket) -> bool:
        """Return True when the attempt has its replica, or False if no replica has been up for too long."""
        scheduler = self._fleet.scheduler
        candidate_seen_s = scheduler.clock()
        while not attempt.placement.done():
            if scheduler.has_candidate(ticket):
                self.is_queued = True
                candidate_seen_s = scheduler.clock()
            elif scheduler.clock() - candidate_seen_s >= self._patience_s:
                return False
            await asyncio.wait([attempt.placement], timeout=self._timing.no_replica_timeout_s / 2)
        self.is_queued = False
        return True

    @property
    def _patience_s(self) -> float:
        """How long the request waits while no replica is up."""
        if self._fleet.scheduler.is_stopping:
            return self._timing.no_replica_timeout_s
        if self._is_move:
            return self._timing.move_timeout_s
        return MAX_WAIT_S if self.is_queued else self._timing.no_replica_timeout_s

    def _judge_answer(self, attempt: ReplicaAttempt) -> ReplicaAttempt | LossReason | None:
        """Return the result of the search, or None to try again."""
        exchange = attempt.exchange
        if exchange.status == 503 or attempt.first_data.startswith(_BUSY_ANSWER):
            if self._is_move:
                return self._count_busy()
            self._busy_count += 1
            return attempt if self._busy_count > MAX_REFUSALS else None
        if not self._is_move or router_protocol.JOURNAL_HEADER in exchange.headers:
            return attempt
        refusal = attempt.first_data[:300]
        backend_id = attempt.replica.backend_id
        logger.info("replica %d refuses the stream %s: %r", backend_id, self._request.request_id, refusal)
        self._excluded_urls.add(attempt.replica.url)
        self._loss_reason = LossReason.REFUSED
        return None

    def _judge_failure(self, attempt: ReplicaAttempt, error: OSError) -> LossReason | None:
        """Return the reason to give up after a replica has given no answer, or None to try again."""
        if error.errno not in LOCAL_SHORTAGES:
            self._fleet.suspend(attempt.replica)
        if isinstance(error, UnreachableError):
            return self._count_busy()
        self.has_lost_replica = True
        # A moved stream runs only after its headers. A new request can crash a replica earlier, by an image or grammar.
        loss = LossKind.WHILE_WAITING if self._is_move else LossKind.WHILE_RUNNING
        return None if self._request.guard.count(loss, self._request.journal.delta_count) else LossReason.SUSPECTED

    def _count_busy(self) -> LossReason | None:
        self._busy_count += 1
        now_s = self._fleet.scheduler.clock()
        self._first_busy_s = min(self._first_busy_s, now_s)
        is_overdue = now_s - self._first_busy_s > self._timing.move_timeout_s
        return LossReason.NO_REPLICA if is_overdue and self._busy_count > MAX_REFUSALS else None
