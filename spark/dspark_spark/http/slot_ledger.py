"""Counts what the open requests ask of the engine's slots, and tells each router how many requests it may send.

HAProxy counts its own requests exactly and without delay. So a router's limit is the number of slots, corrected only by
what it cannot see: the further choices of one request, and requests that have come another way or from another router.
Ordinary traffic never changes that limit. `dspark_spark.requests.load_protocol` describes how it is sent.

A request with a priority above 0 takes no slot here, since the engine preempts it for any ordinary one. It lowers
the replica's weight instead, so that the router prefers a slot that is really empty.

It changes only on the server's event loop.
"""

import asyncio
import math
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice

from dspark_spark.http.generation import CHOICES_AT_ONCE, Generation
from dspark_spark.requests import load_protocol
from dspark_spark.requests.load_protocol import Probe, RouterState

ROUTER_SILENCE_S = 3.0
"""The time without a health check after which a router counts as gone."""
_STOPPED_ROUTER_SILENCE_S = 1.5
"""A router that stops sends no further health checks. This is the time of three of them."""
_ROUTER_STOP_TIMEOUT_S = 5.0
_POLL_S = 0.05
"""How often a probe looks at what changes without an announcement: finished choices, and the KV pool."""
_MAX_ROUTERS = 64
"""Anybody who reaches the port can pose as a router, so only the latest are remembered."""
_PREFILL_DECAY = 0.9


@dataclass(eq=False, slots=True)
class Claim:
    """One open request."""

    router_id: str | None = None
    """The router that counts it against this replica's limit."""
    is_running: bool = False
    """Whether it is in the engine, or nothing keeps it from there."""
    is_held: bool = False
    """Whether it has had to wait in front of the engine."""
    is_next: bool = False
    """Whether it is held, with the next free slot reserved."""
    is_preemptible: bool = False
    generation: Generation | None = None
    has_waited_in_engine: bool = False

    @property
    def slot_count(self) -> int:
        """The slots that it takes or waits for, and that no ordinary request can take from it."""
        return 0 if self.is_preemptible else self.batch_rows

    @property
    def batch_rows(self) -> int:
        """The slots that it takes or waits for, whatever its priority."""
        if not (self.is_running or self.is_next):
            return 0
        if self.generation is None:
            return 1
        # The last choices are the last to begin, so this seldom looks at many.
        unfinished = (choice for choice in reversed(self.generation.choices) if choice.finish_reason is None)
        return max(1, len(list(islice(unfinished, CHOICES_AT_ONCE))))


@dataclass(slots=True)
class KnownRouter:
    """What a replica remembers of a router."""

    state: RouterState = field(default_factory=RouterState)
    heard_at_s: float = 0.0
    """When `state` arrived."""
    withdrawn_at_s: float = -math.inf
    """When it has last said that other replicas take this one's requests."""
    last_answers: dict[int, bytes] = field(default_factory=dict)
    """The capacity that each of its seats has last been told."""


class SlotLedger:
    """The claims on one engine's slots.

    `is_kv_pool_full` says whether any request waits in the engine although a slot is free.
    """

    def __init__(
        self, slots: int, is_kv_pool_full: Callable[[], bool], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.slots = slots
        self.clock = clock
        self.claims: list[Claim] = []
        """The open requests, in the order in which they get slots."""
        self.is_port_closed = False
        self._is_kv_pool_full = is_kv_pool_full
        self._routers: OrderedDict[str, KnownRouter] = OrderedDict()
        self._waiters: set[asyncio.Event] = set()
        self._prefill_s = 0.0
        self._prefill_tokens = 0.0

    @contextmanager
    def open_claim(self, router_id: str | None) -> Iterator[Claim]:
        """Count a request for the block. One that a router has given a slot takes that at once."""
        claim = Claim(router_id, is_running=router_id is not None)
        self.claims.append(claim)
        try:
            yield claim
        finally:
            self.claims.remove(claim)
            self._record_prefill(claim)
            self.announce_change()

    def start(self, claim: Claim, generation: Generation) -> None:
        """Record that a request has entered the engine."""
        claim.is_running = True
        claim.generation = generation
        claim.is_preemptible = generation.choices[0].request.priority > 0
        claim.has_waited_in_engine = self.count_running_slots() > self.slots
        self.announce_change()

    def reserve_slot(self, claim: Claim, *, is_urgent: bool = False) -> None:
        """Put a held request in line for a slot: at the end, or with `is_urgent` ahead of all that are not running."""
        claim.is_next = True
        self.claims.remove(claim)
        if is_urgent:
            running = [other for other in self.claims if other.is_running]
            held = [other for other in self.claims if not other.is_running]
            self.claims = [*running, claim, *held]
        else:
            self.claims.append(claim)
        self.announce_change()

    def count_slots_ahead(self, claim: Claim) -> int:
        """Return the slots that go to others before this request.

        Later arrivals do not count, even if they have entered the engine's queue, or else they could starve it.
        """
        return sum(other.slot_count for other in self.claims[: self.claims.index(claim)])

    def count_running_slots(self) -> int:
        """Return the slots that requests in the engine take or wait for."""
        return sum(claim.slot_count for claim in self.claims if claim.is_running)

    def count_held(self) -> int:
        """Return the number of requests that wait in front of the engine."""
        return sum(1 for claim in self.claims if claim.is_held and not claim.is_running)

    def count_waiting_outside(self) -> float:
        """Return the held requests, plus this replica's share of its routers' queues. Any thread may call this."""
        heard_since_s = self.clock() - ROUTER_SILENCE_S
        states = [router.state for router in list(self._routers.values()) if router.heard_at_s > heard_since_s]
        return self.count_held() + sum(state.waiting / max(1, state.replicas) for state in states)

    def estimate_prefill_s(self, prompt_tokens: int) -> float:
        """Return the time in which a replica like this one computes a prompt, judged by the recent ones."""
        return prompt_tokens * self._prefill_s / max(1.0, self._prefill_tokens)

    def find_router(self, router_id: str) -> KnownRouter:
        """Return the record of a router, which is empty for a new one."""
        router = self._routers.setdefault(router_id, KnownRouter())
        self._routers.move_to_end(router_id)
        if len(self._routers) > _MAX_ROUTERS:
            self._routers.popitem(last=False)
        return router

    def record_state(self, state: RouterState) -> None:
        router = self.find_router(state.id)
        router.state = state
        router.heard_at_s = self.clock()
        self.announce_change()

    def record_withdrawal(self, router_id: str) -> None:
        self.find_router(router_id).withdrawn_at_s = self.clock()
        self.announce_change()

    def record_closed_port(self) -> None:
        """Record that no router can tell this replica anything more."""
        self.is_port_closed = True
        self.announce_change()

    def describe_capacity(self, router_id: str) -> bytes:
        """Return the weight and the limit that a router should give this replica now."""
        counted_requests = sum(claim.router_id == router_id for claim in self.claims)
        uncounted_slots = sum(claim.slot_count for claim in self.claims if claim.router_id != router_id)
        if uncounted_slots >= self.slots:
            # Others have filled the replica. A router with a queue may still send one request, or it could starve.
            has_queue = self.find_router(router_id).state.waiting > 0
            return load_protocol.format_capacity(1 if has_queue else 0, 1)
        max_requests = counted_requests + self.slots - sum(claim.slot_count for claim in self.claims)
        preemptible_slots = sum(claim.batch_rows for claim in self.claims if claim.is_preemptible)
        # With a full KV pool it is the last choice. It stays a choice, since a short request may still fit.
        weight = 1 if self._is_kv_pool_full() else max(1, max_requests - preemptible_slots)
        return load_protocol.format_capacity(weight, max_requests)

    async def answer_probe(self, probe: Probe) -> bytes:
        """Return the capacity as soon as it differs from what that seat has last been told, or after a while."""
        router = self.find_router(probe.router_id)
        last_answer = router.last_answers.get(probe.seat)
        deadline_s = self.clock() + load_protocol.PROBE_HOLD_S
        while (answer := self.describe_capacity(probe.router_id)) == last_answer and self.clock() < deadline_s:
            await self.wait_for_change(_POLL_S if self.claims else deadline_s - self.clock())
        router.last_answers[probe.seat] = answer
        return answer

    async def wait_for_routers_to_stop(self) -> None:
        """Wait a few seconds at most for all routers to fall silent, unless none can have a queue."""
        if self.count_running_slots() < self.slots and not self.count_waiting_outside():
            return
        deadline_s = self.clock() + _ROUTER_STOP_TIMEOUT_S
        while self.clock() < deadline_s:
            heard_since_s = self.clock() - _STOPPED_ROUTER_SILENCE_S
            if all(router.heard_at_s < heard_since_s for router in self._routers.values()):
                return
            await asyncio.sleep(_POLL_S)

    def announce_change(self) -> None:
        for waiter in self._waiters:
            waiter.set()

    async def wait_for_change(self, timeout_s: float) -> None:
        waiter = asyncio.Event()
        self._waiters.add(waiter)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await waiter.wait()
        finally:
            self._waiters.remove(waiter)

    def _record_prefill(self, claim: Claim) -> None:
        """Add a request's TTFT to the decaying sums. Long prompts weigh most, so fixed costs hardly count."""
        if claim.generation is None or claim.has_waited_in_engine or claim.is_preemptible:
            return
        choice = claim.generation.choices[0]
        if choice.first_at and not choice.request.resumed_ids:
            computed_tokens = len(choice.request.prompt_ids) - choice.cached_tokens
            self._prefill_s = _PREFILL_DECAY * self._prefill_s + choice.first_at - choice.started_at
            self._prefill_tokens = _PREFILL_DECAY * self._prefill_tokens + computed_tokens
