"""The KV caches and offloaded prefixes of one rank or pipeline stage, under the integer names that rank 0 gave them."""

from typing import Any, cast

from dspark.models.segments import PagedWindowTarget, RecurrentTarget, SavingTarget, Target
from dspark_spark.ranks import plans


class NamedCaches:
    """Executes rank 0's cache messages (*plans*) on `model`, which is this process's part of the target."""

    def __init__(self, model: Target) -> None:
        self.model = model
        self.caches: dict[int, Any] = {}
        self.saved: dict[int, Any] = {}
        """The offloaded KV entries and recurrent states, by name."""

    def change_cache(self, plan: plans.CachePlan) -> None:
        if isinstance(plan, plans.NewCache | plans.SaveRows | plans.SaveState):
            by_name = self.caches if isinstance(plan, plans.NewCache) else self.saved
            for name in plan.gone:  # rank 0 no longer uses these
                del by_name[name]
        match plan:
            case plans.NewCache(cache, slots, length, pool, _, prefill_tokens) if self.model.description.is_paged:
                self.caches[cache] = cast(PagedWindowTarget, self.model).new_cache(slots, length, pool, prefill_tokens)
            case plans.NewCache(cache, slots, length, pool):
                self.caches[cache] = self.model.new_cache(slots, length, pool)
            case plans.CopyRows(cache, source, slot, count, start):
                self.model.copy_kv(self.caches[cache], source, slot, count, start)
            case plans.FreeSlot(cache, slot, keep):
                self.model.free_slot(self.caches[cache], slot, keep)
            case plans.SaveRows(cache, slot, count, start, name):
                self.saved[name] = cast(SavingTarget, self.model).save_kv(self.caches[cache], slot, count, start)
            case plans.SaveState(cache, slot, position, name):
                self.saved[name] = cast(RecurrentTarget, self.model).save_state(self.caches[cache], slot, position)
            case plans.RestoreRows() | plans.RestoreState():
                self._restore(plan, self.saved[plan.name])

    def try_restore(self, plan: plans.RestoreRows | plans.RestoreState, stored: object) -> bool:
        """Restore this process's part of a prefix that was read from disk. Return False if the bytes are invalid."""
        try:
            self._restore(plan, stored)
        except ValueError:
            return False
        return True

    def _restore(self, plan: plans.RestoreRows | plans.RestoreState, saved: object) -> None:
        cache = self.caches[plan.cache]
        if isinstance(plan, plans.RestoreRows):
            cast(SavingTarget, self.model).restore_kv(cache, saved, plan.slot, plan.count, plan.start)
        else:
            cast(RecurrentTarget, self.model).restore_state(cache, saved, plan.slot)
