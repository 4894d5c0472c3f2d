"""The memory that the slots really take. A slot keeps what it has once written, until another needs the room."""

from __future__ import annotations

import math
from typing import Any

from dspark.models.segments import Target


class Pool:
    """taken: by slot, the positions that may be in memory. limit: for all slots together, without their slack."""

    def __init__(self, model: Target, rows: Any, slots: int, limit: int | None) -> None:
        self.taken = [0] * slots
        self.limit = limit or math.inf
        self._model = model
        self._rows = rows

    def has_room(self, slot: int, count: int) -> bool:
        return count <= self.taken[slot] or sum(self.taken) - self.taken[slot] + count <= self.limit

    def lack(self, needs: list[int]) -> int:
        """How many positions must be given back before each slot can hold so many."""
        return int(max(0, sum(map(max, self.taken, needs)) - self.limit))

    def grow(self, slot: int, count: int) -> None:
        if count > self.taken[slot]:
            self.taken[slot] = count

    def give_back(self, slot: int, keep: int) -> None:
        self.taken[slot] = keep
        self._model.free_slot(self._rows, slot, keep)
