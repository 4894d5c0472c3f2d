"""Connects a model's scheduler, which does no I/O, to that model's real replicas, its *fleet*.

The fleet polls each replica for a load *report*, and wakes a request when the scheduler gives it a slot. A *ticket* is
a request's entry in the scheduler. A stream's *journal* is the record of its progress, with which the stream can *move*
if its replica is lost.
"""

import asyncio
import logging
import ssl
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from dspark.app.forwarding.exchange import LOCAL_SHORTAGES
from dspark.app.router.checkpoint_tracker import CheckpointTracker
from dspark.app.router.metrics import RouterMetrics
from dspark.app.router.replica_link import ReplicaLink, UnreachableError
from dspark.app.router.reports import ReplicaReporter
from dspark.app.router.scheduler import ReplicaState, RouterScheduler, RoutingTicket
from dspark.app.router.stream_journal import JournalBudget

logger = logging.getLogger(__name__)

_MAX_REPORTS_PER_S = 200
"""The limit on polls of all replicas together, so that reports take only a small part of the router's CPU time."""


@dataclass(frozen=True, slots=True)
class RouterTiming:
    report_interval_s: float = 0.2
    report_timeout_s: float = 12.0
    """The time without a report after which a replica counts as frozen. Its unanswered requests are resent."""
    max_silence_s: float = 14.0
    """The time without any data from its replica after which a stream looks for another replica."""
    no_replica_timeout_s: float = 1.0
    """How long a new request waits if no replica is up. A replica that lost a connection is down until it reports."""
    move_timeout_s: float = 20.0
    """How long a stream that must move waits if no replica is up, or all are busy."""
    retry_interval_s: float = 0.1
    validate_queued_after_s: float = 1.0
    """The time in the queue after which a replica validates a request, and a streaming client gets its headers."""
    keepalive_s: float = 15.0
    """The interval between the SSE comments that a client gets while its stream has no replica."""


@dataclass(slots=True)
class FleetResources:
    """What the fleets of a router's models share."""

    router_id: str
    secret: str = field(repr=False)
    tls: ssl.SSLContext
    timing: RouterTiming
    moves_streams: bool
    metrics: RouterMetrics
    journal_budget: JournalBudget
    homes: OrderedDict[int, str]
    """The URL of each conversation's replica."""
    replica_count: int = 0


class ReplicaFleet:
    """The scheduler and the replica links that the requests for one model share."""

    def __init__(self, resources: FleetResources) -> None:
        self.timing = resources.timing
        self.moves_streams = resources.moves_streams
        self.metrics = resources.metrics
        self.journal_budget = resources.journal_budget
        self.scheduler = RouterScheduler(self._wake, homes=resources.homes)
        self.names: Sequence[str] = ()
        """The names that the router has been given for the model. The only model of a router has none."""
        self.spellings: frozenset[str] = frozenset()
        """The case-folded names that a replica has last reported. They stay while all replicas are down."""
        self.has_language_model = False
        self.last_cards: list[dict[str, Any]] = []
        """What a replica has last listed in /v1/models."""
        self.checkpoints = CheckpointTracker(lambda url: self.suspend(self.scheduler.replicas[url]))
        self._resources = resources
        self._links: dict[str, ReplicaLink] = {}
        self._poll_tasks: dict[str, asyncio.Task[None]] = {}
        self._first_reports: dict[str, asyncio.Event] = {}
        self._placements: dict[RoutingTicket, asyncio.Future[ReplicaLink]] = {}

    @property
    def name(self) -> str:
        """The model's main name, or "" for the only model of a router."""
        return self.names[0] if self.names else ""

    @property
    def of_model(self) -> str:
        """The words that follow "replica" in a message, to say which of the router's several models is meant."""
        return f" of {self.name}" if self.name else ""

    @property
    def is_up(self) -> bool:
        return self.scheduler.count_ready_replicas() > 0

    def set_replicas(self, backends: Iterable[tuple[int, str]]) -> None:
        """Send new requests only to these (backend id, URL) pairs. Running requests are not disturbed."""
        self.scheduler.set_replicas(backends)
        listed_replicas = {url: replica for url, replica in self.scheduler.replicas.items() if replica.is_listed}
        for url in self._links.keys() - listed_replicas.keys():
            self._poll_tasks.pop(url).cancel()
            self._first_reports.pop(url).set()
            self._links.pop(url).close()
            self.checkpoints.forget(url)
        for url in listed_replicas.keys() - self._links.keys():
            self._links[url] = ReplicaLink(url, self._resources.secret, self._resources.tls)
            self._first_reports[url] = asyncio.Event()
            self._poll_tasks[url] = asyncio.create_task(self._poll_reports(listed_replicas[url]))

    async def wait_for_reports(self) -> None:
        """Wait until each replica has been polled once, successfully or not."""
        for event in list(self._first_reports.values()):
            await event.wait()

    def list_links(self) -> dict[int, ReplicaLink]:
        """Return the link to each replica that is up, by backend id."""
        up_replicas = [replica for replica in self.scheduler.replicas.values() if replica.is_up]
        return {replica.backend_id: self._links[replica.url] for replica in up_replicas}

    def submit(self, ticket: RoutingTicket) -> asyncio.Future[ReplicaLink]:
        """Queue a ticket, and return a future of the link to its replica. The caller must call `release` later."""
        placement = self._placements[ticket] = asyncio.get_running_loop().create_future()
        self.scheduler.submit(ticket)
        return placement

    def release(self, ticket: RoutingTicket) -> None:
        """Give back a ticket's slots, or take it out of the queue."""
        self._placements.pop(ticket, None)
        self.scheduler.release(ticket)

    def suspend(self, replica: ReplicaState) -> None:
        """Send a replica nothing until its next report. A dead replica would seem idle, and get every request."""
        self.scheduler.record_report(replica, None)

    def _wake(self, ticket: RoutingTicket) -> None:
        assert ticket.replica is not None
        self._placements.pop(ticket).set_result(self._links[ticket.replica.url])
        if ticket.sequences > 0:  # a request that generates nothing takes no slot, and never waits for one
            self.metrics.queue_time.observe(self.scheduler.clock() - ticket.submitted_s)

    async def _poll_reports(self, replica: ReplicaState) -> None:
        """Give the scheduler the replica's report at each interval, or None if it is down, and log each change."""
        reporter = ReplicaReporter(self._links[replica.url], self.timing.report_timeout_s, self.checkpoints)
        while True:
            problem = await self._poll_once(replica, reporter)
            if part := replica.outvoted_part:
                problem = f"its {part.title} differ from the other replicas': restart it with their {part.files}"
            if problem != replica.problem:
                state = f"gets no requests: {problem}" if problem else "gets requests again"
                logger.info("replica %d%s at %s %s", replica.backend_id, self.of_model, replica.url, state)
                replica.problem = problem
            self._first_reports[replica.url].set()
            await asyncio.sleep(max(self.timing.report_interval_s, self._resources.replica_count / _MAX_REPORTS_PER_S))

    async def _poll_once(self, replica: ReplicaState, reporter: ReplicaReporter) -> str | None:
        """Record one report of a replica, and return why it gets no requests, if it gets none."""
        link = self._links[replica.url]
        queued_per_replica = len(self.scheduler.queue) / max(1, self.scheduler.count_ready_replicas())
        try:
            report = await reporter.fetch(f"{self._resources.router_id} {queued_per_replica}".encode())
        except (OSError, msgspec.DecodeError) as error:
            link.close_idle()  # the replica's machine may have restarted, which breaks the idle connections
            cause = error.__cause__ if isinstance(error, UnreachableError) else error
            if isinstance(cause, TimeoutError) and self._has_other_replica(replica):
                link.abort_unanswered()  # so that the unanswered requests are resent to another replica
            is_router_fault = isinstance(error, OSError) and error.errno in LOCAL_SHORTAGES
            self.scheduler.record_report(replica, replica.report if is_router_fault else None)
            return str(error) or f"it has not answered for {self.timing.report_timeout_s:g} s"
        # The engine may only be slow. So the last replica stays, and no request is made to fail for this.
        if report.is_stalled and self._has_other_replica(replica):
            link.abort_unanswered(spares_last_tries=True)
            self.scheduler.record_report(replica, None)
            return "its engine does not respond"
        self.scheduler.record_report(replica, report)
        self.spellings = report.spellings or self.spellings
        self.has_language_model |= report.is_language_model
        return None

    def _has_other_replica(self, replica: ReplicaState) -> bool:
        """Return whether another replica is up, and its engine responds."""
        others = (other for other in self.scheduler.replicas.values() if other is not replica and other.is_up)
        return any(other.report and not other.report.is_stalled for other in others)
