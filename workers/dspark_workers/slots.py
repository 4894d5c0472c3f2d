"""The drafter's state, one slot per leased request, and how long each context is.

State is keyed by slot and cleared by `open`; the protocol's ledger guarantees that a slot's generation matches before
anything here is called, and nothing is ever addressed by batch row.

Rollback is rewriting: what a block leaves behind the context end is overwritten by the next context rows before it can
be read.

A context that begins late is stored from row 0 on: rotary attention sees only the distances between positions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from dspark_workers.drafter import Drafter


class ContextFullError(RuntimeError):
    """The request has outgrown the slot: the worker must refuse the step, and the verifier goes on target-only."""


class DraftSlots:
    """`slots` contexts of at most `length` tokens each, in the memory of the drafter."""

    def __init__(self, network: Drafter, slots: int, length: int) -> None:
        self.length, self.slots = length, slots
        self._contexts = network.new_contexts(slots, length)
        self._starts = [0] * slots
        self._ends = [0] * slots  # counted from the start

    def open(self, slot: int, start: int = 0) -> None:
        """Forget whatever the slot held; its context begins at position `start`."""
        self._starts[slot], self._ends[slot] = start, 0

    def context_end(self, slot: int) -> int:
        return self._starts[slot] + self._ends[slot]

    def extend(self, slot: int, first: int, taps: Any) -> None:
        """Append context rows: taps [rows, taps * d] of positions first .. first + rows. Raises ContextFullError."""
        rows = len(taps)
        if first != self.context_end(slot):
            raise AssertionError(f"context of slot {slot} ends at {self.context_end(slot)}, rows start at {first}")
        first = self._ends[slot]
        if first + rows > self.length:
            raise ContextFullError(f"slot {slot}: context {first + rows} is longer than {self.length}")
        self._contexts.extend(slot, first, taps)
        self._ends[slot] = first + rows

    def blocks(self, slots: Sequence[int], anchors: Sequence[int], depths: Sequence[int]) -> Sequence[tuple[Any, Any]]:
        """Base logits and hidden rows of one block per slot. The anchor of each sits at its slot's context end."""
        places = [(slot, self._ends[slot], anchor) for slot, anchor in zip(slots, anchors, strict=True)]
        return self._contexts.blocks(places, depths)
