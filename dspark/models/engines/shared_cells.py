"""Counts the used cells of a KV cache in which requests share the memory of common prefixes, as in llama.cpp.

A *cell* is the KV entry of one position.

Only prefixes are shared, so the slots form a tree. Its edges are *runs* of cells, which one slot has computed and then
offered to others. A slot holds the beginnings of some runs, one after the other, and all its later cells are its own.
"""

from collections.abc import Mapping
from itertools import count
from typing import NamedTuple


class _HeldRun(NamedTuple):
    """The positions [start, end) that a slot holds of the run `number`. All its holders have the same start."""

    number: int
    start: int
    end: int


class SharedCells:
    """The runs that each slot holds. A count takes time in proportion to their number."""

    def __init__(self) -> None:
        self._runs_by_slot: dict[int, list[_HeldRun]] = {}
        self._run_numbers = count()

    def share(self, source: int, slot: int, end: int, start: int = 0) -> None:
        """Record that `slot` replaces everything from `start` on with the cells [start, end) of another slot.

        The cells count as shared only if all before `start` are too.
        """
        self.cut(slot, start)
        if end and self.count_common(slot, {source: start}) == start:
            source_runs = self._runs_by_slot.setdefault(source, [])
            offered_length = source_runs[-1].end if source_runs else 0
            if offered_length < end:
                source_runs.append(_HeldRun(next(self._run_numbers), offered_length, end))
            self._runs_by_slot[slot] = source_runs
            self.cut(slot, end)

    def cut(self, slot: int, length: int) -> None:
        """Record that the slot shares nothing after its first `length` cells."""
        runs = self._runs_by_slot.pop(slot, ())
        if kept_runs := [_HeldRun(number, start, min(end, length)) for number, start, end in runs if start < length]:
            self._runs_by_slot[slot] = kept_runs

    def count_common(self, slot: int, lengths: Mapping[int, int]) -> int:
        """Count the leading cells of `slot` that other slots hold too, if those have these `lengths`."""
        if slot not in self._runs_by_slot:
            return 0
        _, run_ends = self._measure({other: length for other, length in lengths.items() if other != slot})
        common_ends = (min(end, run_ends.get(number, 0)) for number, _, end in self._runs_by_slot[slot])
        return max(common_ends)

    def count(self, lengths: Mapping[int, int]) -> int:
        """Count the distinct cells of these slots, if they have these `lengths`."""
        return self._measure(lengths)[0] if self._runs_by_slot else sum(lengths.values())

    def _measure(self, lengths: Mapping[int, int]) -> tuple[int, dict[int, int]]:
        """Return the distinct cells of these slots, and the furthest position that any of them holds of each run."""
        cells = sum(lengths.values())
        run_ends: dict[int, int] = {}
        for slot, runs in self._runs_by_slot.items():
            length = lengths.get(slot, 0)
            for number, start, end in runs:
                if start >= length:
                    break
                held_end = min(end, length)
                counted_end = run_ends.get(number, start)
                cells -= min(held_end, counted_end) - start
                run_ends[number] = max(held_end, counted_end)
        return cells, run_ends
