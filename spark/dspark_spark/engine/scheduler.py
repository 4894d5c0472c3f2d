"""Continuous batching: which requests wait, which run, and which are preempted.

A running request has a *slot*, its region of the KV cache. The *KV pool* is the memory that all slots share.

Requests are ordered by priority, lowest number first, and then by arrival. Within a priority, streams resumed from
another replica come first. The last running request in that order is preempted when a more urgent request does not fit,
or when the running requests outgrow the KV pool. Before that, cached prefixes of ended requests are evicted.

A request that does not fit into the KV pool is *blocked*. Later requests of the same priority that fit may overtake it,
up to `MAX_OVERTAKES` times, so that a short request does not wait for a whole long answer.

Invariants:

- A preempted request keeps its text, its random numbers and its place in the order. When it resumes, it recomputes
  whatever the prefix cache has lost.
- After `admit`, the tokens of all running requests fit into the KV pool.
- No decision looks at a draft.
"""

from bisect import bisect_left, insort
from collections.abc import Callable
from itertools import count

from dspark_spark.engine.cache.prefix_cache import PrefixCache
from dspark_spark.engine.events import Sink
from dspark_spark.engine.sequence import Sequence

type Entry = tuple[Sequence, Sink]
"""A request, and the callback that receives its deltas."""

HEADROOM_TOKENS = 16
"""The KV entries that must stay free per request on admission. Otherwise a new request would be preempted at once."""
MAX_OVERTAKES = 8
"""How many requests may overtake a blocked request. Each can delay it, so the limit prevents starvation."""
MAX_BLOCKED = 16
"""The number of blocked requests that the scheduler looks past. Each costs a lookup in the prefix cache."""


def _scheduling_order(entry: Entry) -> tuple[int, bool, int]:
    sequence, _ = entry
    is_new = not sequence.request.is_moved  # a resumed stream has already waited on another replica
    return sequence.request.priority, is_new, sequence.arrival


def _may_overtake(sequence: Sequence, blocked: list[Sequence]) -> bool:
    return len(blocked) <= MAX_BLOCKED and all(
        other.request.priority == sequence.request.priority and other.times_overtaken < MAX_OVERTAKES
        for other in blocked
    )


class Scheduler:
    """The waiting queue and the running requests.

    `on_start` is called when a request has got a slot. `on_stop` is called before a request is suspended, with whether
    that is a preemption. Call `attach_cache` before anything is scheduled.
    """

    def __init__(
        self,
        on_start: Callable[[Sequence], None],
        on_stop: Callable[[Sequence, bool], None],
    ) -> None:
        self.waiting: list[Entry] = []
        self._waiting_by_id: dict[str, Entry] = {}
        """An index of `waiting`, which may hold thousands of requests."""
        self.running: dict[str, Entry] = {}
        """The requests that have a slot, by request id and in their order of admission."""
        self.parked: dict[str, Entry] = {}
        """The requests that exceed the whole KV pool, and wait for a target with more memory (see `overlong`).
        They hold up no other request."""
        self._on_start = on_start
        self._on_stop = on_stop
        self._arrivals = count()
        self._may_start = True
        """Whether anything has happened that could let a waiting request start. Decoding only fills the KV pool."""

    @property
    def free(self) -> list[int]:
        """The slots without a request."""
        return list(self._cache.free)

    def attach_cache(self, cache: PrefixCache) -> None:
        self._cache = cache
        self._may_start = True

    def detach_cache(self) -> None:
        """Move all running requests back to the queue, and drop the cache.

        The cache is not told, because a lost target may have left it in the middle of a change.
        """
        for sequence, sink in self.running.values():
            self._on_stop(sequence, False)
            sequence.suspend()
            self._enqueue((sequence, sink))
        self.running.clear()
        del self._cache

    def sequences(self) -> list[Sequence]:
        """Return the running requests."""
        return [sequence for sequence, _ in self.running.values()]

    def list_requests(self) -> list[Sequence]:
        return [sequence for sequence, _ in (*self.running.values(), *self.waiting, *self.parked.values())]

    def locate_session(self, session: int) -> tuple[int, int] | None:
        """Return the slot and the number of committed KV entries of the decoding request with this session id.

        A *session* is a request as its draft worker knows it. This serves a drafter that reads the target's KV cache.
        """
        for sequence, _ in self.running.values():
            if sequence.lease is not None and sequence.lease.session == session and sequence.decoding:
                return sequence.slot, sequence.computed
        return None

    def ready(self) -> list[Sequence]:
        """Return the running requests that wait neither for the prefix cache nor for the image encoder."""
        is_blocked = self._cache.transfers.is_blocked
        return [
            sequence
            for sequence, _ in self.running.values()
            if not (sequence.loading or sequence.awaits_image or is_blocked(sequence.slot))
        ]

    def awaits_encoder(self) -> bool:
        """Return whether all running requests wait for the embeddings of an image, and for nothing else."""
        running = self.sequences()
        return bool(running) and all(sequence.awaits_image for sequence in running) and not self._cache.transfers.busy

    def add(self, sequence: Sequence, sink: Sink) -> None:
        """Queue a new request. Raises ValueError for an id that is in use."""
        request_id = sequence.request.request_id
        if request_id in self.running or self.is_queued(request_id):
            raise ValueError(f"request_id {request_id!r} is running already: give every request its own")
        sequence.arrival = next(self._arrivals)
        self._may_start = True
        self._enqueue((sequence, sink))

    def admit(self, has_transfer_time: bool) -> None:
        """Start the waiting requests that fit, and keep all within the KV pool.

        `has_transfer_time` says whether the prefix cache may spend time on copying KV entries now.
        """
        if self.waiting and self._may_start:
            self._start_waiting()
        while not self._cache.slots.fit_within(self.sequences(), self._cache.pool.capacity_tokens):
            self._preempt_last()
        for sequence in self._cache.advance(has_transfer_time):  # the hits of these requests could not be copied
            sequence.lost_hit = True
            self.suspend(sequence, preempted=False)

    def withdraw(self, request_id: str) -> Entry | None:
        """Remove and return the waiting or parked request with this id."""
        if (entry := self._waiting_by_id.get(request_id)) is None:
            return self.parked.pop(request_id, None)
        self._may_start = True
        return self._dequeue(bisect_left(self.waiting, _scheduling_order(entry), key=_scheduling_order))

    def drop_queue(self) -> None:
        """Forget the waiting and the parked requests."""
        self.waiting.clear()
        self._waiting_by_id.clear()
        self.parked.clear()

    def is_queued(self, request_id: str) -> bool:
        """Return whether the request of this id is waiting or parked."""
        return request_id in self._waiting_by_id or request_id in self.parked

    def park(self, sequence: Sequence) -> None:
        """Keep a request from running until `unpark_within` finds that it fits."""
        request_id = sequence.request.request_id
        if request_id in self.running:
            self.suspend(sequence)
        if request_id not in self.parked and (entry := self.withdraw(request_id)) is not None:
            self.parked[request_id] = entry

    def unpark_within(self, kv_cache_tokens: float) -> None:
        """Give each parked request that fits a KV pool of this size its old place in the queue."""
        for request_id, (sequence, _) in list(self.parked.items()):
            if len(sequence.tokens) <= kv_cache_tokens:
                self._enqueue(self.parked.pop(request_id))
                self._may_start = True

    def release(self, sequence: Sequence, keep: bool = True) -> Sink:
        """Free the slot of a running request, and return its sink. With `keep`, its KV entries stay cached."""
        self._cache.release(sequence, keep)
        self._may_start = True
        return self.running.pop(sequence.request.request_id)[1]

    def suspend(self, sequence: Sequence, *, preempted: bool = True) -> None:
        """Move a running request back to the queue. Its KV entries stay cached only if it is `preempted`."""
        self._on_stop(sequence, preempted)
        sink = self.release(sequence, keep=preempted)
        sequence.suspend()
        self._enqueue((sequence, sink))

    def _enqueue(self, entry: Entry) -> None:
        insort(self.waiting, entry, key=_scheduling_order)
        self._waiting_by_id[entry[0].request.request_id] = entry

    def _dequeue(self, index: int) -> Entry:
        sequence, _ = self.waiting.pop(index)
        return self._waiting_by_id.pop(sequence.request.request_id)

    def _start_waiting(self) -> None:
        # The KV entries that are held for each request that waits until another has computed their shared prefix.
        reserved_tokens: list[int] = []
        blocked: list[Sequence] = []
        while (index := len(reserved_tokens) + len(blocked)) < len(self.waiting):
            sequence, _ = self.waiting[index]
            if not _may_overtake(sequence, blocked):
                break
            # A preempted request overtakes nobody, since it would soon be preempted again.
            was_preempted = sequence.cached_tokens is not None
            if (blocked and was_preempted) or not self._preempt_for(sequence, reserved_tokens):
                blocked.append(sequence)
            elif self._cache.should_defer(sequence):
                reserved_tokens.append(self._cache.count_new_cells(sequence, self.sequences()))
            else:
                self._cache.allocate(sequence)
                self.running[sequence.request.request_id] = self._dequeue(index)
                self._on_start(sequence)
                sequence.lost_hit = False
                for other in blocked:
                    other.times_overtaken += 1
        # Prefill and transfers can lengthen the hit of a waiting request, and so reduce what it needs.
        is_prefilling = not all(other.decoding for other in self.sequences())
        self._may_start = bool(reserved_tokens) or is_prefilling or self._cache.transfers.busy

    def _preempt_for(self, sequence: Sequence, reserved_tokens: list[int]) -> bool:
        """Preempt less urgent requests, if that lets `sequence` run. Return whether it fits now."""
        protected_requests = [
            other for other in self.sequences() if other.request.priority <= sequence.request.priority
        ]
        while self._fits(sequence, reserved_tokens, protected_requests):
            if len(protected_requests) == len(self.running) or self._fits(sequence, reserved_tokens, self.sequences()):
                return True
            self._preempt_last()
        return False

    def _fits(self, sequence: Sequence, reserved: list[int], staying: list[Sequence]) -> bool:
        """Return whether a slot and enough KV entries are left beside the `reserved` and `staying` requests."""
        cache = self._cache
        request_count = 1 + len(reserved) + len(staying)
        if request_count > len(cache.free) + len(self.running):
            return False
        usable_tokens = cache.pool.capacity_tokens - sum(reserved) - HEADROOM_TOKENS * request_count
        if request_count == 1 or cache.slots.fit_within(staying, usable_tokens - len(sequence.tokens)):
            return True
        return cache.slots.fit_within(staying, usable_tokens - cache.count_new_cells(sequence, staying))

    def _preempt_last(self) -> None:
        sequence, _ = max(self.running.values(), key=_scheduling_order)
        self.suspend(sequence)
