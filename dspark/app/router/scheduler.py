"""The router's policy: which replica gets a request, and which request waits. It does no I/O.

A *moved* stream has lost its replica, and needs another.

- A request waits only for the slots of its own size class, as `dspark_spark.engine.turns` describes.
- The queue is in the order of priority, then moved streams, then arrival.
- A request takes the replica with the smallest share of its slots in use. A replica with a full KV cache comes last.
- The engine preempts a request of a lower priority, so that request's slot counts as free.
- A conversation's later turn takes its *home*, the replica that has its prefix. If only another replica has room, the
  turn waits for its home as long as a new prefill would take. It then loses at most twice the time of the better
  choice, although nobody knows when a slot will be free.
"""

import bisect
import math
import time
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from dspark.app.router.model_vote import ServedModel, find_outvoted
from dspark.models.identity import IdentityPart
from dspark_spark.engine import turns

MAX_WAIT_S = 240.0
"""The wait after which a request enters a replica's own queue. Only a replica can send heartbeat events, and the idle
timers of some clients, which commonly allow five minutes, ignore the router's comments."""
SECOND_CHOICE_AFTER_S = 1.0
"""The wait after which a request accepts a replica that has failed it, or that only other clients have filled."""
MAX_HOME_WAIT_S = 30.0
MAX_CONVERSATIONS = 200_000
"""The number of conversations whose home is remembered."""
_OVERLOAD_FACTOR = 1.25
_OVERLOAD_MARGIN_REQUESTS = 2
"""A home counts as overloaded from `_OVERLOAD_FACTOR` times the replicas' mean open requests, plus this margin."""


@dataclass(frozen=True, slots=True)
class LoadReport:
    """What a replica says of its load. A replica without `slots`, such as vLLM, takes any number of requests."""

    slots: int | None = None
    running: int = 0
    waiting: int = 0
    prefill_s_per_token: float = 0.0
    model: ServedModel | None = None
    """The replica's model, or None if the router need not compare it."""
    spellings: frozenset[str] = frozenset()
    """All names that it accepts for its model, case-folded."""
    is_language_model: bool = False
    is_stalled: bool = False
    """Whether its server answers, but its engine does not. The engine may hang, or only be in a very long step."""


@dataclass(eq=False, slots=True)
class RoutingTicket:
    """A request's entry in the scheduler: what it needs, and once it is placed, its `replica`."""

    sequences: int = 0
    """Its choices, prompts or documents. A request that generates nothing has none, and never waits for a slot."""
    priority: int = 0
    """A smaller number is served first."""
    conversation: int | None = None
    """A hash that all turns of its conversation share."""
    is_later_turn: bool = False
    prompt_tokens: int = 0
    """An estimate of the prompt's length, from the size of the body."""
    is_moved: bool = False
    avoided_urls: frozenset[str] = frozenset()
    """The replicas that have failed the request, and are its second choice."""
    excluded_urls: frozenset[str] = frozenset()
    arrived_s: float = 0.0
    """When the request reached the router. A request that is sent again keeps its place in the queue."""
    submitted_s: float = 0.0
    """When this ticket entered the queue."""
    passed_over_s: float | None = None
    """When it first declined a free slot in order to wait for its home."""
    replica: ReplicaState | None = None
    slots: int = 0
    """The slots that it holds at its `replica`."""

    @property
    def size_class(self) -> int:
        return turns.find_size_class(self.sequences)


@dataclass(eq=False, slots=True)
class ReplicaState:
    """What the router knows of one replica."""

    url: str
    backend_id: int
    """The replica's number in metrics, logs and `dspark status --json`."""
    is_listed: bool = True
    """Whether it gets new requests. A withdrawn replica only finishes its open requests."""
    report: LoadReport | None = None
    """The latest report, or None while it is down."""
    problem: str | None = None
    """Why its latest report keeps requests from it, if it does."""
    outvoted_part: IdentityPart | None = None
    """The part of its model that differs from the majority's among its target's replicas, if any does."""
    open_requests: int = 0
    given_slots: Counter[tuple[int, int]] = field(default_factory=Counter)
    """The slots that this router has given out, by the priority and the size class of their requests."""
    last_used_s: float = -math.inf
    """When it last got a request that generates. Equal replicas take turns, so that all prefix caches fill."""
    foreign_slots: int = 0
    """The slots that direct clients and other routers use."""
    peak_slots: deque[int] = field(default_factory=lambda: deque([0], maxlen=2))
    """The most slots that this router had given out at once: [between the last two reports, since the last]."""

    @property
    def is_up(self) -> bool:
        return self.is_listed and self.report is not None and self.outvoted_part is None

    @property
    def used_slots(self) -> int:
        return self.foreign_slots + self.given_slots.total()

    def has_room(self, ticket: RoutingTicket) -> bool:
        """Return whether the ticket finds a slot that it may take. The replica must be up."""
        assert self.report is not None
        if self.report.slots is None:
            return True
        own_class = ticket.size_class
        rival_slots = sum(
            count
            for (priority, size_class), count in self.given_slots.items()
            if priority <= ticket.priority and size_class == own_class
        )
        return self.foreign_slots + rival_slots < self.report.slots

    @property
    def is_kv_cache_full(self) -> bool:
        """Whether a request waits in its engine although a slot is free."""
        assert self.report is not None
        return self.report.waiting > 0 and self.report.running < (self.report.slots or 0)


class RouterScheduler:
    """A model's queue and replicas. `on_placed` is called for each ticket that gets a replica.

    The schedulers of several models may share their `homes`.
    """

    def __init__(
        self,
        on_placed: Callable[[RoutingTicket], None],
        clock: Callable[[], float] = time.monotonic,
        homes: OrderedDict[int, str] | None = None,
    ) -> None:
        self.replicas: dict[str, ReplicaState] = {}
        """The replicas by their URLs. A withdrawn replica stays until its last request has ended."""
        self.queue: list[RoutingTicket] = []
        self.homes = OrderedDict() if homes is None else homes
        """The URL of each conversation's replica, the least recently used first."""
        self.is_stopping = False
        self.clock = clock
        self._on_placed = on_placed
        self._open_conversations: Counter[int | None] = Counter()

    def set_replicas(self, backends: Iterable[tuple[int, str]]) -> None:
        """Send new requests only to these (backend id, URL) pairs. A new replica is down until its first report."""
        backend_id_by_url = {url: backend_id for backend_id, url in backends}
        if not backend_id_by_url:  # the last replicas finish the queue in their drain, or else nobody would
            self._dispatch(ignores_slots=True)
        for url, backend_id in backend_id_by_url.items():
            self.replicas.setdefault(url, ReplicaState(url, backend_id)).backend_id = backend_id
        for replica in list(self.replicas.values()):
            replica.is_listed = replica.url in backend_id_by_url
            if not replica.is_listed:
                replica.report = None
                self._forget_if_drained(replica)
        self._compare_models()

    def record_report(self, replica: ReplicaState, report: LoadReport | None) -> None:
        """Take a replica's report, or None if it is down. Reports also drive all that depends on time."""
        earlier_model = replica.report and replica.report.model
        replica.report = report
        if (report and report.model) != earlier_model:
            self._compare_models()
        if report is not None:
            # A report lags behind. So only what exceeds this router's recent peak is certain to be foreign.
            replica.foreign_slots = max(0, report.running + report.waiting - max(replica.peak_slots))
            replica.peak_slots.append(replica.given_slots.total())
        self._dispatch()

    def submit(self, ticket: RoutingTicket) -> None:
        """Queue a ticket, and place it at once if it may. `release` must follow."""
        ticket.submitted_s = self.clock()
        bisect.insort(self.queue, ticket, key=lambda queued: (queued.priority, not queued.is_moved, queued.arrived_s))
        self._dispatch()

    def release(self, ticket: RoutingTicket) -> None:
        """Take a ticket out of the queue, or free its slots."""
        replica = ticket.replica
        if replica is None:
            self.queue.remove(ticket)
            return
        replica.open_requests -= 1
        replica.given_slots -= {(ticket.priority, ticket.size_class): ticket.slots}
        self._open_conversations[ticket.conversation] -= 1
        if not self._open_conversations[ticket.conversation]:
            del self._open_conversations[ticket.conversation]
        self._forget_if_drained(replica)
        self._dispatch()

    def stop_queueing(self) -> None:
        """Divide the queue among the replicas, which may stop with this router or get a successor's requests."""
        self.is_stopping = True
        self._dispatch()

    def count_ready_replicas(self) -> int:
        return sum(replica.is_up for replica in self.replicas.values())

    def has_candidate(self, ticket: RoutingTicket) -> bool:
        """Return whether any replica that is up may take the ticket, now or later."""
        return any(replica.is_up and url not in ticket.excluded_urls for url, replica in self.replicas.items())

    def _compare_models(self) -> None:
        reports = {url: replica.report for url, replica in self.replicas.items()}
        models = {url: report.model for url, report in reports.items() if report and report.model}
        part_by_url = find_outvoted(models)
        for url, replica in self.replicas.items():
            replica.outvoted_part = part_by_url.get(url)

    def _forget_if_drained(self, replica: ReplicaState) -> None:
        if not (replica.is_listed or replica.open_requests):
            del self.replicas[replica.url]

    def _dispatch(self, *, ignores_slots: bool = False) -> None:
        now_s = self.clock()
        up_replicas = [replica for replica in self.replicas.values() if replica.is_up]
        # By size class, the priority from which no replica can take a request. That keeps a long queue cheap.
        blocked_priorities: defaultdict[int, float] = defaultdict(lambda: math.inf)
        waiting_tickets = []
        for ticket in self.queue:
            is_overdue = now_s - ticket.submitted_s >= MAX_WAIT_S
            needs_slot = ticket.sequences > 0 and not (ignores_slots or self.is_stopping or is_overdue)
            replica = None
            size_class = ticket.size_class
            if not needs_slot or ticket.priority < blocked_priorities[size_class]:
                replica = self._choose_replica(ticket, up_replicas, now_s, needs_slot)
                if replica is None and all(other.open_requests and not other.has_room(ticket) for other in up_replicas):
                    blocked_priorities[size_class] = min(blocked_priorities[size_class], ticket.priority)
            if replica is None:
                waiting_tickets.append(ticket)
            else:
                self._place(ticket, replica)
        self.queue = waiting_tickets

    def _choose_replica(
        self, ticket: RoutingTicket, up_replicas: list[ReplicaState], now_s: float, needs_slot: bool
    ) -> ReplicaState | None:
        takes_second_choice = now_s - ticket.submitted_s >= SECOND_CHOICE_AFTER_S
        candidates = [replica for replica in up_replicas if replica.url not in ticket.excluded_urls]
        if not takes_second_choice:
            candidates = [replica for replica in candidates if replica.url not in ticket.avoided_urls] or candidates
        replicas_with_room = [replica for replica in candidates if replica.has_room(ticket)]
        if not replicas_with_room and not needs_slot:
            replicas_with_room = candidates
        elif not replicas_with_room and takes_second_choice:  # or a busier router could starve this one
            replicas_with_room = [replica for replica in candidates if not replica.open_requests]
        if not replicas_with_room:
            return None

        home = self._find_home(ticket, candidates)
        if home in replicas_with_room:
            return home
        if home is not None and needs_slot:
            assert home.report is not None
            if ticket.passed_over_s is None:
                ticket.passed_over_s = now_s
            prefill_s = ticket.prompt_tokens * home.report.prefill_s_per_token
            if now_s - ticket.passed_over_s < min(prefill_s, MAX_HOME_WAIT_S):
                return None
        return _find_least_loaded(replicas_with_room, ticket)

    def _find_home(self, ticket: RoutingTicket, candidates: list[ReplicaState]) -> ReplicaState | None:
        """Return the replica that has the ticket's prefix, unless following it would pile requests up there."""
        if ticket.conversation is None or not ticket.is_later_turn:
            return None
        home = self.replicas.get(self.homes.get(ticket.conversation, ""))
        if home is None or home.report is None or home not in candidates or home.url in ticket.avoided_urls:
            return None
        # Many requests at once with the same first message are no conversation, but a popular few-shot prompt.
        can_pile_up = home.report.slots is None or ticket.conversation in self._open_conversations
        mean_requests = sum(replica.open_requests for replica in candidates) / len(candidates)
        is_overloaded = home.open_requests >= _OVERLOAD_FACTOR * mean_requests + _OVERLOAD_MARGIN_REQUESTS
        return None if can_pile_up and is_overloaded else home

    def _place(self, ticket: RoutingTicket, replica: ReplicaState) -> None:
        ticket.replica = replica
        replica.open_requests += 1
        if ticket.sequences:
            assert replica.report is not None
            replica.last_used_s = self.clock()
            ticket.slots = turns.count_at_once(ticket.sequences, replica.report.slots or 0)
        replica.given_slots[ticket.priority, ticket.size_class] += ticket.slots
        replica.peak_slots[-1] = max(replica.peak_slots[-1], replica.given_slots.total())
        self._open_conversations[ticket.conversation] += 1
        if ticket.conversation is not None:
            self.homes[ticket.conversation] = replica.url
            self.homes.move_to_end(ticket.conversation)
            if len(self.homes) > MAX_CONVERSATIONS:
                self.homes.popitem(last=False)
        self._on_placed(ticket)


def _find_least_loaded(replicas: list[ReplicaState], ticket: RoutingTicket) -> ReplicaState:
    """Return the replica with the smallest share of its slots in use, or else with the fewest open requests."""
    slots_by_replica = {
        replica: replica.report.slots for replica in replicas if replica.report and replica.report.slots
    }
    compares_slots = ticket.sequences > 0 and len(slots_by_replica) == len(replicas)

    def rank(replica: ReplicaState) -> tuple[bool, bool, float, float]:
        load = (replica.used_slots + 1) / slots_by_replica[replica] if compares_slots else replica.open_requests
        return replica.url in ticket.avoided_urls, replica.is_kv_cache_full, load, replica.last_used_s

    return min(replicas, key=rank)
