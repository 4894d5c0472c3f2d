"""Continuous batching: which requests wait, which run, and which are preempted.

Requests are ordered by priority, lowest number first, and then by arrival. The last running one in that order is
preempted when a more urgent request does not fit, or when the running ones outgrow the KV pool.

Invariants:

- A preempted request keeps its text, its random numbers and its place in the order. When it resumes, it recomputes
  whatever the prefix cache has lost.
- After `admit`, the tokens of all running requests fit into the KV pool.
- No decision looks at a draft.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable
from itertools import count
from typing import TypeAlias

from dspark_spark.engine.cache.prefix_cache import PrefixCache
from dspark_spark.engine.events import Sink
from dspark_spark.engine.sequence import Sequence

Entry: TypeAlias = tuple[Sequence, Sink]

HEADROOM_TOKENS = 16
"""The number of tokens by which every request must be able to grow when one is admitted. Without this headroom, the new
one would be preempted at once."""


def _scheduling_order(entry: Entry) -> tuple[int, int]:
    sequence, _ = entry
    return sequence.request.priority, sequence.arrival


class Scheduler:
    """The waiting queue and the running requests.

    `on_start` is called when a request has got a slot. `on_stop` is called before a request is suspended, with whether
    that is a preemption.
    """

    def __init__(
        self,
        cache: PrefixCache,
        on_start: Callable[[Sequence], None],
        on_stop: Callable[[Sequence, bool], None],
    ) -> None:
        self.waiting: list[Entry] = []
        self.running: dict[str, Entry] = {}
        """The requests that have a slot, by request id and in their order of admission."""
        self._cache = cache
        self._on_start = on_start
        self._on_stop = on_stop
        self._arrivals = count()

    @property
    def free(self) -> list[int]:
        """The slots without a request."""
        return list(self._cache.free)

    def sequences(self) -> list[Sequence]:
        return [sequence for sequence, _ in self.running.values()]

    def locate_session(self, session: int) -> tuple[int, int] | None:
        """Return the slot and the number of committed KV entries of the decoding request with this lease.

        This serves a drafter that reads the target's KV cache.
        """
        for sequence, _ in self.running.values():
            if sequence.lease is not None and sequence.lease.session == session and sequence.decoding:
                return sequence.slot, sequence.computed
        return None

    def ready(self) -> list[Sequence]:
        """Return the running requests that do not wait for the prefix cache."""
        is_blocked = self._cache.transfers.is_blocked
        return [
            sequence for sequence, _ in self.running.values() if not (sequence.loading or is_blocked(sequence.slot))
        ]

    def add(self, sequence: Sequence, sink: Sink) -> None:
        """Queue a new request. Raises ValueError for an id that is in use."""
        name = sequence.request.request_id
        if name in self.running or any(other.request.request_id == name for other, _ in self.waiting):
            raise ValueError(f"request_id {name!r} is running already: give every request its own")
        sequence.arrival = next(self._arrivals)
        insort(self.waiting, (sequence, sink), key=_scheduling_order)

    def admit(self, has_transfer_time: bool) -> None:
        """Start waiting requests in their order for as long as they fit, and keep all within the KV pool.

        `has_transfer_time` says whether the prefix cache may copy a piece of its KV transfers now.
        """
        deferred: list[Sequence] = []  # capacity is reserved for them while another request computes their prompt
        while len(deferred) < len(self.waiting):
            sequence = self.waiting[len(deferred)][0]
            if not self._preempt_for([*deferred, sequence]):
                break
            if self._cache.should_defer(sequence):
                deferred.append(sequence)
                continue
            self._cache.allocate(sequence)
            self.running[sequence.request.request_id] = self.waiting.pop(len(deferred))
            self._on_start(sequence)
            sequence.lost_hit = False
        while sum([len(sequence.tokens) for sequence, _ in self.running.values()]) > self._cache.pool.capacity_tokens:
            self._preempt_last()
        for sequence in self._cache.advance(has_transfer_time):
            sequence.lost_hit = True
            self.suspend(sequence, preempted=False)

    def withdraw(self, request_id: str) -> Entry | None:
        """Take the request of this id out of the waiting list."""
        for index, (sequence, _) in enumerate(self.waiting):
            if sequence.request.request_id == request_id:
                return self.waiting.pop(index)
        return None

    def release(self, sequence: Sequence, keep: bool = True) -> Sink:
        """Free the slot of a running request, and return its sink. With `keep`, its KV entries stay cached."""
        self._cache.release(sequence, keep)
        return self.running.pop(sequence.request.request_id)[1]

    def suspend(self, sequence: Sequence, *, preempted: bool = True) -> None:
        """Move a running request back to the queue. Unless it is `preempted`, its slot holds nothing of use."""
        self._on_stop(sequence, preempted)
        sink = self.release(sequence, keep=preempted)
        sequence.suspend()
        insort(self.waiting, (sequence, sink), key=_scheduling_order)

    def _preempt_for(self, new: list[Sequence]) -> bool:
        """Preempt less urgent requests, if that is enough to let the `new` ones run. Return whether they fit now."""
        priority = new[-1].request.priority
        protected = [sequence for sequence in self.sequences() if sequence.request.priority <= priority]
        if not self._fits(new, protected):
            return False
        while not self._fits(new, self.sequences()):
            self._preempt_last()
        return True

    def _fits(self, new: list[Sequence], staying: list[Sequence]) -> bool:
        requests = len(new) + len(staying)
        if requests > len(self._cache.free) + len(self.running):
            return False
        needed_tokens = sum(len(sequence.tokens) for sequence in (*new, *staying)) + HEADROOM_TOKENS * requests
        return requests == 1 or needed_tokens <= self._cache.pool.capacity_tokens

    def _preempt_last(self) -> None:
        sequence, _ = max(self.running.values(), key=_scheduling_order)
        self.suspend(sequence)
