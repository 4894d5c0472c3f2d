"""The slots of a model whose layers with a window keep only that, as the state of a slot.

In those layers llama.cpp gives away every cell that has left the window of its only sequence. A rollback needs some of
them, so a second sequence, the slot's twin, holds on to those. Nothing else may share a cell there, or it would never
be given away: a slot that gets another's rows lets go of that window, and restores a copy of it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from dspark.models.config import RING_ROWS
from dspark.models.description import Description
from dspark.models.engines.llama_cpp.library import Context, Model, Rows
from dspark.models.engines.llama_cpp.passes import Passes
from dspark.models.engines.llama_cpp.slots import Slots
from dspark.models.saved import PIECE, Bytes, Saved
from dspark.models.segments import Segment
from dspark.models.settling import Settling

_FEWEST_ROWS = 256
"""Of a pass, when all other slots are full. What they may take back has its cells beside those of the pass."""


class RingContext(Context):
    """Sequences are the slots, then their twins, then one for moving rows."""

    def __init__(self, model: Model, own: Description, slots: int, cells: int, *, rows: int, outputs: int) -> None:
        self._slots = slots
        self._own = own
        self._rollback = own.rollback or 0
        lacking = max((slots - 1) * self._rollback + _FEWEST_ROWS - RING_ROWS, 0)
        windows = slots + math.ceil(lacking / own.window)
        super().__init__(model, windows, cells, rows=min(rows, RING_ROWS), outputs=outputs, rings=True)
        self.settling = Settling(slots, self._rollback, own.window)
        self._ring_cells, self._most_rows = windows * own.window + RING_ROWS, self.rows
        self._held = [0] * slots  # by the twin: it has what the slot needs of the positions before

    def limit_rows(self, lengths: Sequence[int]) -> None:
        """To the cells that texts of these lengths leave. The rows of a long stretch include those it may take back."""
        taken = sum(min(length, self._own.ring) for length in lengths)
        self.rows = min(self._most_rows, self._ring_cells - taken + self._rollback)

    def run(self, parts: Sequence[Rows]) -> None:
        """llama.cpp finds cells for all rows at once, so only those of earlier passes are at risk."""
        for slot, start, tokens, _ in parts:
            self._hold_from(slot, min(start, self.settling.reach(start + len(tokens))))
        super().run(parts)
        for slot, start, tokens, _ in parts:
            self.hold(slot, start + len(tokens))

    def hold(self, slot: int, end: int) -> None:
        """Sharing looks at every cell of the cache. Once in a window is enough, be it one that slides or a chunk."""
        first = self._hold_from(slot, self.settling.reach(end))
        window = self._own.window
        held = self._held[slot]
        if end // window > held // window:
            self.share(slot, self._slots + slot, max(first, held), end)
            self._held[slot] = end

    def cut(self, sequence: int, length: int = 0) -> bool:
        if sequence < self._slots:
            super().cut(self._slots + sequence, length)
            self._held[sequence] = min(self._held[sequence], length)
        return super().cut(sequence, length)

    def let_go(self, slot: int) -> None:
        """It keeps its rows, and has no window."""
        self.cut(self._slots + slot)
        self.forget_window(slot)
        self._held[slot] = 0
        self.settling.place(slot)

    def _hold_from(self, slot: int, start: int) -> int:
        """No segment will start earlier. Returns the first position that one may see."""
        self.forget_before(self._slots + slot, first := max(start - self._own.window, 0))
        return first


class WindowSlots(Slots):
    context: RingContext

    def __init__(self, context: RingContext, slots: int, length: int, window: int) -> None:
        super().__init__(context, slots, length)
        self._spare = 2 * slots
        self._window = window
        self._settling = context.settling

    def forward(self, segments: Sequence[Segment], passes: Passes) -> None:
        advances = self._settling.plan(segments)
        lengths = list(self._rows)
        for segment in segments:
            lengths[segment.slot] = segment.start + len(segment.tokens)
            self._settling.place(segment.slot)  # so it stays if a pass fails
        self.context.limit_rows(lengths)
        super().forward(segments, passes)
        self._settling.passed(segments, advances)

    def clear(self, slot: int, keep: int = 0) -> None:
        super().clear(slot, keep)
        if not self._settling.cut(slot, keep):
            self.context.let_go(slot)

    def save_state(self, slot: int, position: int) -> Saved:
        self._settling.settled(slot, position)
        try:
            self.context.share(slot, self._spare, max(position - self._window, 0), position)
            return self._seals.state(position, self.context.save_unstated(self._spare, self._window, state_only=True))
        finally:
            self.context.cut(self._spare)

    def restore_state(self, copy: Saved, slot: int) -> None:
        """Within the first window, the slot may have fewer rows than the state."""
        position = self._seals.position(copy)
        end = position if position > self._window else min(position, self._rows[slot])
        self._make_way(slot, end)
        self.context.restore(copy[1], slot, state_only=True)
        self.context.cut(slot, end)
        self.context.hold(slot, end)
        self._settling.restored(slot, end)

    def _saved_spare(self) -> Bytes:
        return self.context.save_unstated(self._spare, PIECE)

    def _make_way(self, slot: int, start: int) -> None:
        super()._make_way(slot, start)
        self.context.let_go(slot)

    def _share(self, source: int, sequence: int, start: int, end: int) -> None:
        super()._share(source, sequence, start, end)
        self.context.forget_window(sequence)
