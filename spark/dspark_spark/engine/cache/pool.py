"""The accounting of the KV pool, which is the memory that all slots share (`--kv-cache-tokens`).

Memory is freed lazily: a slot keeps whatever it has once written until another slot needs that memory.
"""

from __future__ import annotations

import math
from typing import Any

from dspark.models.segments import Target


class KVPool:
    """The number of KV entries that each slot occupies, and the limit on their sum."""

    def __init__(self, model: Target, kv_cache: Any, slots: int, capacity_tokens: int | None) -> None:
        self.allocated = [0] * slots
        """The number of KV entries that may be in memory, by slot."""
        self.capacity_tokens = capacity_tokens or math.inf
        """The limit for all slots together. The KV cache itself is larger by `pool_slack`."""
        self._model = model
        self._kv_cache = kv_cache

    def can_grow(self, slot: int, length: int) -> bool:
        """Return whether the slot can hold `length` tokens while the others keep what they have."""
        growth = length - self.allocated[slot]
        return growth <= 0 or sum(self.allocated) + growth <= self.capacity_tokens

    def shortfall(self, needed_tokens: list[int]) -> int:
        """Return how many KV entries must be freed before every slot can hold its `needed_tokens`."""
        total = sum(map(max, self.allocated, needed_tokens))
        return int(max(0, total - self.capacity_tokens))

    def grow(self, slot: int, length: int) -> None:
        """Record that the slot occupies at least `length` entries. The capacity is not checked."""
        if length > self.allocated[slot]:
            self.allocated[slot] = length

    def shrink(self, slot: int, length: int) -> None:
        """Free the slot's memory after its first `length` entries."""
        self.allocated[slot] = length
        self._model.free_slot(self._kv_cache, slot, length)
