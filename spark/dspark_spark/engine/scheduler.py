"""Which requests wait, which run, and which must make room.

Requests are ordered by priority, then by arrival. The last running one is preempted when a request of a better
priority finds no room, or when the running ones outgrow the memory. It keeps its text, its random numbers and its place
in the order, and later computes again what the cache has lost. None of this looks at a draft.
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

HEADROOM = 16
"""Positions that every request must be able to grow by when one is admitted: else it would be preempted at once."""


def _order(entry: Entry) -> tuple[int, int]:
    return entry[0].request.priority, entry[0].arrival


class Scheduler:
    """`running` is by request id, in order of admission.

    on_start: told when a request has got a slot. on_stop: told before it loses one, and whether it is preempted.
    """

    def __init__(
        self,
        cache: PrefixCache,
        on_start: Callable[[Sequence], None],
        on_stop: Callable[[Sequence, bool], None],
    ) -> None:
        self.waiting: list[Entry] = []
        self.running: dict[str, Entry] = {}
        self._cache = cache
        self._on_start = on_start
        self._on_stop = on_stop
        self._arrivals = count()

    @property
    def free(self) -> list[int]:
        return list(self._cache.free)

    def sequences(self) -> list[Sequence]:
        return [sequence for sequence, _ in self.running.values()]

    def place_of(self, session: int) -> tuple[int, int] | None:
        """Slot and committed rows of the decoding request with this lease, for a drafter that reads the cache."""
        leased = (one for one, _ in self.running.values() if one.lease is not None and one.lease.session == session)
        return next(((one.slot, one.computed) for one in leased if one.decoding), None)

    def ready(self) -> list[Sequence]:
        """The running requests that do not wait for the prefix cache."""
        waits = self._cache.moves.waits
        return [sequence for sequence, _ in self.running.values() if not (sequence.loading or waits(sequence.slot))]

    def add(self, sequence: Sequence, sink: Sink) -> None:
        """Let a new request wait. Raises ValueError for an id that is in use."""
        name = sequence.request.request_id
        if name in self.running or any(other.request.request_id == name for other, _ in self.waiting):
            raise ValueError(f"request_id {name!r} is running already: give every request its own")
        sequence.arrival = next(self._arrivals)
        insort(self.waiting, (sequence, sink), key=_order)

    def admit(self, copies: bool) -> None:
        """Start waiting requests in their order, as far as there is room, and keep all within the memory.

        copies: there is time for a piece of the prefix cache's copies.
        """
        deferred: list[Sequence] = []  # room is kept for them while another request computes their prompt
        while len(deferred) < len(self.waiting):
            sequence = self.waiting[len(deferred)][0]
            if not self._make_room([*deferred, sequence]):
                break
            if self._cache.is_coming(sequence):
                deferred.append(sequence)
                continue
            self._cache.take(sequence)
            self.running[sequence.request.request_id] = self.waiting.pop(len(deferred))
            self._on_start(sequence)
            sequence.lost_hit = False
        while sum([len(sequence.tokens) for sequence, _ in self.running.values()]) > self._cache.pool.limit:
            self._preempt()
        for sequence in self._cache.work(copies):
            sequence.lost_hit = True
            self.suspend(sequence, preempted=False)

    def withdraw(self, request_id: str) -> Entry | None:
        """Take the request of this id out of the waiting list."""
        for index, (sequence, _) in enumerate(self.waiting):
            if sequence.request.request_id == request_id:
                return self.waiting.pop(index)
        return None

    def release(self, sequence: Sequence, keep: bool = True) -> Sink:
        """Free the slot of a running request. keep: its rows stay cached."""
        self._cache.release(sequence, keep)
        return self.running.pop(sequence.request.request_id)[1]

    def suspend(self, sequence: Sequence, *, preempted: bool = True) -> None:
        """Let a running request wait again. Unless it is preempted, its slot holds nothing of use."""
        self._on_stop(sequence, preempted)
        sink = self.release(sequence, keep=preempted)
        sequence.suspend()
        insort(self.waiting, (sequence, sink), key=_order)

    def _make_room(self, new: list[Sequence]) -> bool:
        """Preempt requests of a worse priority, if that is enough to let these run."""
        priority = new[-1].request.priority
        if not self._fits(new, [s for s in self.sequences() if s.request.priority <= priority]):
            return False
        while not self._fits(new, self.sequences()):
            self._preempt()
        return True

    def _fits(self, new: list[Sequence], staying: list[Sequence]) -> bool:
        requests = len(new) + len(staying)
        if requests > len(self._cache.free) + len(self.running):
            return False
        needed = sum(len(sequence.tokens) for sequence in (*new, *staying)) + HEADROOM * requests
        return requests == 1 or needed <= self._cache.pool.limit

    def _preempt(self) -> None:
        self.suspend(max(self.running.values(), key=_order)[0])
