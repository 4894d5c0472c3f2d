"""The accounting of the KV pool, which is the memory that all slots share (`--kv-cache-tokens`).

A *slot* is one request's region of the KV cache. It can grow to the whole context, but only written entries take
memory.

Memory is freed lazily: a slot keeps whatever it has once written until another slot needs that memory.

If the target `shares_cells`, slots point to the same KV entries (*cells*) for a common prefix, which then counts once.
The counts are upper bounds on the real use.
"""

import math
from collections.abc import Iterable
from typing import Any

from dspark.models.engines.shared_cells import SharedCells
from dspark.models.segments import Target


class KVPool:
    """The number of KV entries that each slot occupies, and the limit on their sum."""

    def __init__(self, model: Target, kv_cache: Any, slots: int, capacity_tokens: int | None) -> None:
        self.allocated = [0] * slots
        """The number of KV entries that may be in memory, by slot."""
        self.capacity_tokens = capacity_tokens or math.inf
        """The limit for all slots together. The KV cache itself is slightly larger (see `saved.pool_slack`)."""
        self._model = model
        self._kv_cache = kv_cache
        self._shared_cells = SharedCells()

    def exceeds(self, limit_tokens: float) -> bool:
        """Return whether the slots together occupy more than this many KV entries."""
        return sum(self.allocated) > limit_tokens and self._count_distinct(self.allocated) > limit_tokens

    def can_grow(self, slot: int, length: int) -> bool:
        """Return whether the slot can hold `length` tokens while the others keep what they have."""
        growth = length - self.allocated[slot]
        return growth <= 0 or not self.exceeds(self.capacity_tokens - growth)

    def shortfall(self, needed_tokens: list[int]) -> int:
        """Return how many KV entries must be freed before every slot can hold its `needed_tokens`."""
        lengths = list(map(max, self.allocated, needed_tokens, strict=True))
        if sum(lengths) <= self.capacity_tokens:
            return 0
        return int(max(0, self._count_distinct(lengths) - self.capacity_tokens))

    def grow(self, slot: int, length: int) -> None:
        """Record that the slot occupies at least `length` entries. The capacity is not checked."""
        if length > self.allocated[slot]:
            self.allocated[slot] = length

    def shrink(self, slot: int, length: int, ahead_end: int = 0) -> None:
        """Free the slot's memory after its first `length` entries.

        Those before `ahead_end` belong to a step in flight. They stay, and take the pool's slack, as drafts do.
        """
        self.allocated[slot] = length
        self._shared_cells.cut(slot, length)
        self._model.free_slot(self._kv_cache, slot, max(length, ahead_end))

    def share(self, source: int, slot: int, length: int, shared_length: int) -> None:
        """Replace the slot's contents with the first `length` cells of `source`, which takes no memory yet.

        Only the first `shared_length` count as shared, since the others may be copied when the slot writes.
        """
        self.shrink(slot, 0)
        self._model.copy_kv(self._kv_cache, source, slot, length)
        self.allocated[slot] = length
        self._shared_cells.share(source, slot, shared_length)

    def detach(self, slot: int, length: int, shared_length: int) -> None:
        """Stop sharing cells after the first `shared_length`, because a new request is about to overwrite the slot.

        If the slot shared more than that, its entries after the first `length` are freed.
        """
        if self._shared_cells.count_common(slot, dict(enumerate(self.allocated))) > shared_length:
            self.shrink(slot, min(length, self.allocated[slot]))
            self._shared_cells.cut(slot, shared_length)

    def _count_distinct(self, lengths: Iterable[int]) -> int:
        """Count the KV entries of slots with these lengths. Shared cells count once."""
        return self._shared_cells.count(dict(enumerate(lengths)))
