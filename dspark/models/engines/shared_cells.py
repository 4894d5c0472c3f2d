"""Counts the cells of a KV cache whose slots can share their prefixes, as those of llama.cpp do.

Only prefixes are shared, so the slots form a tree. Each slot adds the cells after the longest prefix that it has in
common with any slot that was counted before it.
"""

from collections.abc import Mapping


class SharedCells:
    """The number of leading cells that each pair of slots has in common."""

    def __init__(self) -> None:
        self._common: dict[int, dict[int, int]] = {}
        """A symmetric table by two different slots. It has no entry for a pair that shares nothing."""

    def share(self, source: int, slot: int, end: int, start: int = 0) -> None:
        """Record that `slot` replaces everything from `start` on with the cells [start, end) of another slot.

        The cells count as shared only if all before `start` are too.
        """
        self.cut(slot, start)
        if end and self._common.get(source, {}).get(slot, 0) == start:
            for other, common in {**self._common.get(source, {}), source: end}.items():
                if other != slot:
                    self._set(slot, other, min(common, end))

    def cut(self, slot: int, length: int) -> None:
        """Record that the slot shares nothing after its first `length` cells."""
        if slot in self._common:
            for other, common in list(self._common[slot].items()):
                if common > length:
                    self._set(slot, other, length)

    def count_common(self, slot: int, lengths: Mapping[int, int]) -> int:
        """Count the leading cells of `slot` that other slots hold too, if those have these `lengths`."""
        pairs = self._common.get(slot, {}).items()
        return max((min(common, lengths.get(other, 0)) for other, common in pairs), default=0)

    def count(self, lengths: Mapping[int, int]) -> int:
        """Count the distinct cells of these slots, if they have these `lengths`."""
        if not self._common:
            return sum(lengths.values())
        cells = 0
        counted: dict[int, int] = {}
        for slot, length in lengths.items():
            cells += max(0, length - self.count_common(slot, counted))
            counted[slot] = length
        return cells

    def _set(self, slot: int, other: int, common: int) -> None:
        for first, second in (slot, other), (other, slot):
            if common:
                self._common.setdefault(first, {})[second] = common
            else:
                del self._common[first][second]
                if not self._common[first]:
                    del self._common[first]
