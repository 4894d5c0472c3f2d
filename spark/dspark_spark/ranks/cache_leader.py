"""Rank 0's side of a KV cache that is sharded over several processes.

It turns each cache operation of a `Target` into a *plan*, which is a message that every rank executes.

When KV entries or a recurrent state are offloaded, each rank keeps its own part, under an integer *name*. Rank 0 holds
only a handle. It collects the parts, as `Saved` arrays, only to write a file of the prefix cache.
"""

import itertools
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import cast
from weakref import WeakValueDictionary

from dspark.models.description import PANEL, ModelDescription
from dspark.models.saved import RemoteSaved, Saved
from dspark.models.segments import WindowTarget
from dspark.parallel.group import RankGroup
from dspark_spark.ranks import plans
from dspark_spark.ranks.named_caches import NamedCaches

_HEADER_BYTES = 4096
"""An upper bound for the size of the header in one process's `Saved` arrays."""


@dataclass(frozen=True)
class CacheHandle:
    """A handle to the ranks' KV caches. Once it is garbage-collected, the next `new_cache` frees them."""

    name: int


@dataclass(frozen=True)
class SavedHandle(RemoteSaved):
    """A handle to data that the ranks have offloaded. Once it is garbage-collected, the next save frees the data."""

    leader: CacheLeader
    name: int
    max_bytes: int
    is_state: bool

    def collect(self) -> Saved:
        return self.leader.collect(self.name, self.max_bytes + _HEADER_BYTES, is_state=self.is_state)


class CacheLeader(ABC):
    """Implements the KV cache methods of a `Target` on several processes. `local` holds rank 0's own shards.

    A subclass says how a plan reaches the other processes.
    """

    def __init__(self, group: RankGroup, local: NamedCaches, description: ModelDescription) -> None:
        self.description = description
        self._group = group
        self._local = local
        self._handles: WeakValueDictionary[int, CacheHandle | SavedHandle] = WeakValueDictionary()
        self._names = itertools.count(1)

    @property
    def step_deadline_s(self) -> float:
        """The timeout for another process's reply. Large requests to a pipeline stage get a longer timeout."""
        return self._group.step_deadline_s

    def check(self) -> None:
        """Raise GroupBrokenError if a rank or a pipeline stage has failed."""
        self._group.check()

    @abstractmethod
    def collect(self, name: int, max_share_bytes: int, *, is_state: bool) -> Saved:
        """Gather what all processes have saved under this name, in the format of the prefix cache's files."""

    @abstractmethod
    def _change(self, plan: plans.CachePlan) -> None:
        """Have all processes run this plan."""

    @abstractmethod
    def _restore_stored(self, plan: plans.RestoreRows | plans.RestoreState, stored: Saved) -> bool:
        """Give each process its part of what `collect` has returned, and return whether all could restore it."""

    def new_cache(
        self, slots: int, length: int, pool: int | None = None, max_prefill_tokens: int | None = None
    ) -> CacheHandle:
        cache = CacheHandle(next(self._names))
        gone = self._list_unreferenced(self._local.caches)
        self._change(plans.NewCache(cache.name, slots, length, pool, gone, max_prefill_tokens))
        self._handles[cache.name] = cache
        return cache

    def copy_kv(self, cache: CacheHandle, source: int, slot: int, count: int, start: int = 0) -> None:
        self._change(plans.CopyRows(cache.name, source, slot, count, start))

    def save_kv(self, cache: CacheHandle, slot: int, count: int, start: int = 0) -> SavedHandle:
        plan = plans.SaveRows(
            cache.name, slot, count, start, next(self._names), self._list_unreferenced(self._local.saved)
        )
        max_tokens = count - start + PANEL  # saved entries are padded to whole panels
        return self._save(plan, max_tokens * self.description.position_bytes)

    def restore_kv(self, cache: CacheHandle, saved: SavedHandle | Saved, slot: int, count: int, start: int = 0) -> None:
        self._restore(plans.RestoreRows(cache.name, _name_of(saved), slot, count, start), saved)

    def save_state(self, cache: CacheHandle, slot: int, position: int) -> SavedHandle:
        plan = plans.SaveState(
            cache.name, slot, position, next(self._names), self._list_unreferenced(self._local.saved)
        )
        return self._save(plan, self.description.saved_state_bytes)

    def restore_state(self, cache: CacheHandle, state: SavedHandle | Saved, slot: int) -> None:
        self._restore(plans.RestoreState(cache.name, _name_of(state), slot), state)

    def starts(self, cache: CacheHandle, slot: int) -> range:
        """Return the positions at which the slot still has a sliding window. They are the same on all ranks."""
        return cast(WindowTarget, self._local.model).starts(self._local.caches[cache.name], slot)

    def free_slot(self, cache: CacheHandle, slot: int, keep: int = 0) -> None:
        self._change(plans.FreeSlot(cache.name, slot, keep))

    def _list_unreferenced(self, by_name: dict[int, object]) -> list[int]:
        """Return the names whose handles have been garbage-collected, so that the ranks can free their data."""
        return [name for name in by_name if name not in self._handles]

    def _save(self, plan: plans.SaveRows | plans.SaveState, max_bytes: int) -> SavedHandle:
        self._change(plan)
        handle = SavedHandle(self, plan.name, max_bytes, is_state=isinstance(plan, plans.SaveState))
        self._handles[plan.name] = handle
        return handle

    def _restore(self, plan: plans.RestoreRows | plans.RestoreState, saved: SavedHandle | Saved) -> None:
        """Restore offloaded data, or a file's content. Invalid content raises ValueError, and the group survives."""
        if isinstance(saved, SavedHandle):
            self._change(plan)
        elif not self._restore_stored(plan, saved):
            raise ValueError("these bytes were not saved by this group of ranks")


def _name_of(saved: SavedHandle | Saved) -> int:
    """Return the name under which the processes hold `saved`, or 0 for the content of a file."""
    return saved.name if isinstance(saved, SavedHandle) else 0
