"""Counts the used cells of a KV cache in which requests share the memory of common prefixes, as in llama.cpp.

A *cell* is the KV entry of one position, and a *slot* is one request's part of the KV cache.

Only prefixes are shared, so the slots form a tree. Each slot adds the cells after the longest prefix that it has in
common with any slot that was counted before it.
"""

from collections.abc import Mapping


class SharedCells:
    """The number of leading cells that each pair of slots has in common."""

    def __init__(self) -> None:
        self._shared_lengths: dict[int, dict[int, int]] = {}
        """`[a][b]` is the length of the prefix that the slots a and b share. It is symmetric, and omits zeros."""

    def share(self, source: int, slot: int, end: int, start: int = 0) -> None:
        """Record that `slot` replaces everything from `start` on with the cells [start, end) of another slot.

        The cells count as shared only if all before `start` are too.
        """
        self.cut(slot, start)
        if end and self._shared_lengths.get(source, {}).get(slot, 0) == start:
            for other, shared_length in {**self._shared_lengths.get(source, {}), source: end}.items():
                if other != slot:
                    self._set_shared_length(slot, other, min(shared_length, end))

    def cut(self, slot: int, length: int) -> None:
        """Record that the slot shares nothing after its first `length` cells."""
        if slot in self._shared_lengths:
            for other, shared_length in list(self._shared_lengths[slot].items()):
                if shared_length > length:
                    self._set_shared_length(slot, other, length)

    def count_common(self, slot: int, lengths: Mapping[int, int]) -> int:
        """Count the leading cells of `slot` that other slots hold too, if those have these `lengths`."""
        pairs = self._shared_lengths.get(slot, {}).items()
        return max((min(shared_length, lengths.get(other, 0)) for other, shared_length in pairs), default=0)

    def count(self, lengths: Mapping[int, int]) -> int:
        """Count the distinct cells of these slots, if they have these `lengths`."""
        if not self._shared_lengths:
            return sum(lengths.values())
        cells = 0
        counted_lengths: dict[int, int] = {}
        for slot, length in lengths.items():
            cells += max(0, length - self.count_common(slot, counted_lengths))
            counted_lengths[slot] = length
        return cells

    def _set_shared_length(self, slot: int, other: int, shared_length: int) -> None:
        for first, second in (slot, other), (other, slot):
            if shared_length:
                self._shared_lengths.setdefault(first, {})[second] = shared_length
            else:
                del self._shared_lengths[first][second]
                if not self._shared_lengths[first]:
                    del self._shared_lengths[first]
