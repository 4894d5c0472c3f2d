"""Connects the router's scheduler, which does no I/O, to the real replicas.

The fleet polls each replica for a load *report*, and wakes a request when the scheduler gives it a slot.
A *ticket* is a request's entry in the scheduler, and a *slot* is the room for one running request in a replica.
A stream's *journal* is the record of its progress, with which the stream can *move* if its replica is lost.
"""

import asyncio
import logging
import secrets
from collections.abc import Iterable
from copy import replace
from dataclasses import dataclass

import msgspec

from dspark.app.forwarding.exchange import LOCAL_SHORTAGES
from dspark.app.router.control import BackendStatus, RouterStatus
from dspark.app.router.metrics import RouterMetrics
from dspark.app.router.model_vote import ServedModel
from dspark.app.router.replica_link import ReplicaLink, UnreachableError
from dspark.app.router.scheduler import LoadReport, ReplicaState, RouterScheduler, RoutingTicket
from dspark.app.router.stream_journal import JournalBudget
from dspark.models.identity import ModelIdentity
from dspark_proto.transports.secret_keys import tls_context
from dspark_spark.requests import router_protocol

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


class _ReadyAnswer(msgspec.Struct):
    """The fields of a replica's /ready. `cluster_target` is set only if the router must compare its model."""

    engine: dict[str, object]
    cluster_target: str | None = None  # the model's name or path in the cluster file
    identity_options: dict[str, str] = {}
    started: int = 0  # in Unix seconds

    def as_report(self) -> LoadReport:
        """Return the load and the model. Raises msgspec.DecodeError."""
        load = msgspec.convert(self.engine.get("load", {}), LoadReport)
        if self.cluster_target is None:
            return load
        identity = ModelIdentity.from_facts(self.engine)
        return replace(load, model=ServedModel(self.cluster_target, identity, self.started, self.identity_options))


class ReplicaFleet:
    """The scheduler, replica links and metrics that a router's requests share. Only its event loop may use it."""

    def __init__(self, secret: str, *, moves_streams: bool = True, timing: RouterTiming | None = None) -> None:
        self.timing = timing or RouterTiming()
        self.moves_streams = moves_streams
        self.scheduler = RouterScheduler(self._wake)
        self.metrics = RouterMetrics(self.scheduler)
        self.journal_budget = JournalBudget()
        self._router_id = secrets.token_hex(8)
        self._secret = secret
        self._tls = tls_context(secret.encode(), "tls router", is_server=False)
        self._links: dict[str, ReplicaLink] = {}
        self._poll_tasks: dict[str, asyncio.Task[None]] = {}
        self._first_reports: dict[str, asyncio.Event] = {}
        self._placements: dict[RoutingTicket, asyncio.Future[ReplicaLink]] = {}

    def set_replicas(self, backends: Iterable[tuple[int, str]]) -> None:
        """Send new requests only to these (backend id, URL) pairs. Running requests are not disturbed."""
        self.scheduler.set_replicas(backends)
        listed_replicas = {url: replica for url, replica in self.scheduler.replicas.items() if replica.is_listed}
        for url in self._links.keys() - listed_replicas.keys():
            self._poll_tasks.pop(url).cancel()
            self._first_reports.pop(url).set()
            self._links.pop(url).close()
        for url in listed_replicas.keys() - self._links.keys():
            self._links[url] = ReplicaLink(url, self._secret, self._tls)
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

    def describe(self) -> RouterStatus:
        """Return each backend's state and open requests, and the queue's length."""
        backends: dict[int, BackendStatus] = {}
        for replica in self.scheduler.replicas.values():  # a draining replica and its replacement may share an id
            empty_status = BackendStatus(backend_id=replica.backend_id, is_up=False, open_requests=0)
            status = backends.setdefault(replica.backend_id, empty_status)
            status["is_up"] |= replica.is_up
            status["open_requests"] += replica.open_requests
        sorted_backends = [backends[backend_id] for backend_id in sorted(backends)]
        return RouterStatus(backends=sorted_backends, waiting_requests=len(self.scheduler.queue))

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
        if ticket.slots > 0:  # a request that generates nothing takes no slot, and never waits for one
            self.metrics.queue_time.observe(self.scheduler.clock() - ticket.submitted_s)

    async def _poll_reports(self, replica: ReplicaState) -> None:
        """Give the scheduler the replica's report at each interval, or None if it is down, and log each change."""
        link = self._links[replica.url]
        logged_problem = None
        report: LoadReport | None
        while True:
            try:
                report = await self._fetch_report(link)
                problem = None
            except (OSError, msgspec.DecodeError) as error:
                is_router_fault = isinstance(error, OSError) and error.errno in LOCAL_SHORTAGES
                report = replica.report if is_router_fault else None
                problem = str(error) or f"it has not answered for {self.timing.report_timeout_s:g} s"
                link.close_idle()  # the replica's machine may have restarted, which breaks the idle connections
                cause = error.__cause__ if isinstance(error, UnreachableError) else error
                is_frozen = isinstance(cause, TimeoutError)
                if is_frozen and self.scheduler.has_candidate(RoutingTicket(excluded_urls=frozenset({replica.url}))):
                    link.abort_unanswered()  # so that the unanswered requests are resent to another replica
            self.scheduler.record_report(replica, report)
            if part := replica.outvoted_part:
                problem = f"its {part.title} differ from the other replicas': restart it with their {part.files}"
            if problem != logged_problem:
                state = f"gets no requests: {problem}" if problem else "gets requests again"
                logger.info("replica %d at %s %s", replica.backend_id, replica.url, state)
                logged_problem = problem
            self._first_reports[replica.url].set()
            await asyncio.sleep(max(self.timing.report_interval_s, len(self._links) / _MAX_REPORTS_PER_S))

    async def _fetch_report(self, link: ReplicaLink) -> LoadReport:
        """Ask a replica for its load, and tell it its share of the queue, since autoscalers read only replicas."""
        route = "/ready" if link.is_dspark else "/health"
        queued_per_replica = len(self.scheduler.queue) / max(1, self.scheduler.count_ready_replicas())
        headers = [(router_protocol.QUEUE_HEADER, f"{self._router_id} {queued_per_replica}".encode())]
        status, body = await link.fetch(route.encode(), headers, self.timing.report_timeout_s)
        if status != 200:
            raise ConnectionError(f"it answers {route} with status {status}")
        return msgspec.json.decode(body, type=_ReadyAnswer).as_report() if link.is_dspark else LoadReport()
