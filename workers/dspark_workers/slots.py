"""Where the context of each of the drafter's slots begins and ends.

State is keyed by slot and cleared by `open`; the protocol's ledger guarantees that a slot's generation matches before
anything here is called, and nothing is ever addressed by batch row.

A context that begins late is stored from row 0 on: rotary attention sees only the distances between positions.
"""

from __future__ import annotations

from collections.abc import Sequence

from dspark.drafters.kind import DrafterSlots
from dspark.models.segments import Taps


class ContextFullError(RuntimeError):
    """The request has outgrown the slot: the worker must refuse the step, and the verifier goes on target-only."""


class DraftSlots:
    """`slots` contexts of at most `length` tokens each, in the memory of the drafter. Positions are the wire's."""

    def __init__(self, drafter: DrafterSlots, slots: int, length: int) -> None:
        self.length, self.slots = length, slots
        self._drafter = drafter
        self._starts = [0] * slots
        self._ends = [0] * slots  # counted from the start

    def open(self, slot: int, start: int = 0, start_digest: bytes = b"") -> None:
        """Forget whatever the slot held; its context begins at position `start`, after tokens of this digest."""
        self._starts[slot], self._ends[slot] = start, 0
        self._drafter.open(slot, (start, start_digest))

    def close(self, slot: int) -> None:
        self._drafter.close(slot)

    def context_end(self, slot: int) -> int:
        return self._starts[slot] + self._ends[slot]

    def tell(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        """Committed tokens from position `first` on."""
        self._drafter.add_tokens(slot, first - self._starts[slot], tokens)

    def extend(self, slot: int, first: int, taps: Taps) -> None:
        """Append the context rows of positions `first` on; they may have no width. Raises ContextFullError."""
        rows = len(taps)
        if first != self.context_end(slot):
            raise AssertionError(f"context of slot {slot} ends at {self.context_end(slot)}, rows start at {first}")
        first = self._ends[slot]
        if first + rows > self.length:
            raise ContextFullError(
                f"a request of {first + rows} tokens is longer than {self.length}, and goes on without drafts: "
                "give this worker the verifier's --max-context, as far as the drafter reaches"
            )
        self._drafter.add_taps(slot, first, taps)
        self._ends[slot] = first + rows
