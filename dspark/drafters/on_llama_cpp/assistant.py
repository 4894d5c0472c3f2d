"""Gemma 4's assistant as a `HostDrafter`. It attends to the target's own cache, and so keeps nothing but a last tap.

All drafts of a round stand at the anchor's position, and see the committed text alone.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence

import numpy as np

from dspark.drafters.kind import Beside, Chain, Outlook
from dspark.drafters.mtp.network import Hidden, widened
from dspark.drafters.small_model.drafter import belief
from dspark.models.engines.llama_cpp.library import DraftContext, Rows
from dspark.models.segments import Taps


class Assistant:
    works_ahead = False
    even_passes = True

    def __init__(self, context: DraftContext, beside: Beside, vocab_size: int, stop_below: float) -> None:
        self._context = context
        self._beside = beside
        self.stop_below = stop_below
        self.draft_ids = np.arange(vocab_size, dtype=np.int32)
        self._scratch = np.empty(vocab_size, np.float32)
        self._taps: dict[int, Hidden] = {}
        self._places: dict[int, tuple[int, int]] = {}
        self._states: dict[int, Hidden] = {}

    def open(self, slot: int, scope: Hashable) -> None:
        self.close(slot)

    def close(self, slot: int) -> None:
        self._taps.pop(slot, None)

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        """It reads only the anchor."""

    def add_taps(self, slot: int, first: int, taps: Taps) -> None:
        if taps.size:
            self._taps[slot] = widened(taps[-1])

    def move(self, slot: int, start: int) -> None:
        """It has no rows."""

    def catch_up(self) -> bool:
        return False

    def begin(self, chains: Sequence[Chain]) -> None:
        beside = self._beside
        self._places = {}
        for slot in (chain.slot for chain in chains if chain.slot in self._taps):
            if (place := beside.place(slot)) is not None:
                beside.target.free_slot(beside.cache, *place)  # the rows of rejected drafts
                self._places[slot], self._states[slot] = place, self._taps[slot]

    def next_logits(self, chains: Sequence[Chain]) -> Iterator[Outlook | None]:
        context = self._context
        rows = {}
        if ready := [chain for chain in chains if chain.slot in self._places]:
            parts = [Rows(*self._places[chain.slot], chain.tokens[-1:], [0]) for chain in ready]
            context.run_with(parts, np.stack([self._states[chain.slot] for chain in ready]))
            slots = [chain.slot for chain in ready]
            self._states |= zip(slots, context.states(len(ready)).copy(), strict=True)
            rows = dict(zip(slots, context.logits(len(ready)), strict=True))
        for chain in chains:
            logits = rows.get(chain.slot)
            yield None if logits is None else Outlook(logits, belief(logits, chain.policy, self._scratch))
