"""Where the context of each of the drafter's slots begins and ends, and which part of it the drafter reads.

State is keyed by slot and cleared by `open`; the protocol's ledger guarantees that a slot's generation matches before
anything here is called, and nothing is ever addressed by batch row.

A window is stored from row 0 on, wherever it begins: rotary attention sees only the distances between positions. So
its rows are computed again when it moves, from taps that are kept here.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from dspark.drafters.kind import ContextError, DrafterSlots
from dspark.drafters.reach import Window
from dspark.models.segments import Taps

LONGEST_TEXT = 1 << 21
"""Tokens are kept beyond the window, so they need a bound of their own."""


@dataclass(slots=True)
class _Context:
    """origin: its position on the wire. From there count its `end`, the `start` of its window, and `tapped`, before
    which an MTP head has had no taps. held: the most positions that it has had in memory.
    """

    origin: int = 0
    start: int = 0
    tapped: int = 0
    end: int = 0
    held: int = 0


class DraftSlots:
    """`slots` contexts in the memory of the drafter, which has room for `length` positions of each. Positions are the
    wire's.

    window: of that size; by default it moves by half. reads_tokens: rows without taps count, too; else the window
    leaves them out. pool: the most positions of all windows together.
    """

    def __init__(
        self,
        drafter: DrafterSlots,
        slots: int,
        length: int,
        window: Window | None = None,
        *,
        reads_tokens: bool = True,
        pool: int | None = None,
    ) -> None:
        self.length = length
        self.slots = slots
        self._drafter = drafter
        self._window = window or Window.halving(length)
        self._reads_tokens = reads_tokens
        self._contexts = [_Context() for _ in range(slots)]
        self._pool = pool
        self._kept: dict[int, Taps] = {}  # by slot, the taps with which its next window will begin

    def open(self, slot: int, start: int = 0, start_digest: bytes = b"") -> None:
        """Forget whatever the slot held; its context begins at position `start`, after tokens of this digest."""
        self._contexts[slot] = _Context(start)
        self._drafter.open(slot, (start, start_digest))

    def close(self, slot: int) -> None:
        self._contexts[slot].held = 0
        self._drafter.close(slot)

    def context_end(self, slot: int) -> int:
        return self._contexts[slot].origin + self._contexts[slot].end

    def tell(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        """Committed tokens from position `first` on. Those of rows that move the window must come before the rows."""
        self._drafter.add_tokens(slot, first - self._contexts[slot].origin, tokens)

    def extend(self, slot: int, first: int, taps: Taps) -> None:
        """Append the context rows of positions `first` on; they may have no width. Raises ContextError."""
        if first != self.context_end(slot):
            raise AssertionError(f"context of slot {slot} ends at {self.context_end(slot)}, rows start at {first}")
        context = self._contexts[slot]
        window = self._window
        first = context.end
        end = context.end + len(taps)
        if end > LONGEST_TEXT:
            raise ContextError(f"a request has more than {LONGEST_TEXT:,} tokens, and goes on without drafts")
        start = context.start + window.start(end - context.start)
        if self._pool is not None and (more := end - start - context.held) > 0:
            if sum(one.held for one in self._contexts) + more > self._pool:
                raise ContextError(
                    f"the contexts of all requests would outgrow {self._pool:,} positions, so one goes without drafts "
                    "until there is room: give more --kv-cache-tokens, or a --draft-reach"
                )
            context.held += more
        if taps.shape[1]:
            self._keep_opening(slot, first - context.start, taps)
            if start > context.start:
                first, taps = self._moved(slot, max(start, context.tapped), taps)
            self._drafter.add_taps(slot, first, taps)
            self._keep_end(slot, first - context.start, taps)
        elif self._reads_tokens:
            self._move(slot, start)
            context.tapped, first = end, max(first, start)
            self._drafter.add_taps(slot, first, taps[: end - first])
        else:
            opening = min(window.opening, first - context.start)
            self._move(slot, end - opening)
            if opening:
                self._drafter.add_taps(slot, end - opening, self._kept[slot][:opening])
        context.end = end

    def _move(self, slot: int, start: int) -> None:
        if start > self._contexts[slot].start:
            self._drafter.move(slot, start)
            self._contexts[slot].start = start

    def _moved(self, slot: int, start: int, taps: Taps) -> tuple[int, Taps]:
        """Move the window. Returns its start and all its taps, of which these are the next."""
        context = self._contexts[slot]
        opening = self._window.opening
        kept = self._kept_for(slot, taps)
        behind = context.start + self._window.step
        old = kept[start + opening - behind : max(0, context.end - behind)]
        parts = kept[:opening], old, taps[max(0, start + opening - context.end) :]
        self._move(slot, start)
        return start, np.concatenate(parts)

    def _keep_opening(self, slot: int, row: int, taps: Taps) -> None:
        """row: where in the window the taps begin."""
        if (count := min(self._window.opening - row, len(taps))) > 0:
            self._kept_for(slot, taps)[row : row + count] = taps[:count]

    def _keep_end(self, slot: int, row: int, taps: Taps) -> None:
        """A second copy of a round's taps, which saves sending them again."""
        place = row - self._window.step
        if (first := max(place, self._window.opening)) < (end := place + len(taps)):
            self._kept_for(slot, taps)[first:end] = taps[first - place :]

    def _kept_for(self, slot: int, taps: Taps) -> Taps:
        if slot not in self._kept:
            self._kept[slot] = np.empty_like(taps, shape=(self._window.kept, taps.shape[1]))
        return self._kept[slot]
