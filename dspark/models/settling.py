"""Which positions each slot with a recurrent state can go on from, on every engine: `settled`, and those behind it.

On dspark's own engines the state has taken in its text up to `settled`. Of the rows behind that it keeps only the
inputs. The next pass replays those that its segment leaves standing, so a rejected draft never reaches the state.

Where the state is a window, a ring has its rows, and each new one takes the place of the oldest.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from dspark.models.config import REPLAYED_ROWS
from dspark.models.segments import Segment


class Advance(NamedTuple):
    """The positions that a state stands at before and after a pass. At 0 it is all zeros, whatever its memory holds."""

    settled: int
    firm: int


class Settling:
    """The book-keeping alone: the numbers lie with the engine. rollback, window: see `Description`."""

    def __init__(self, slots: int, rollback: int = REPLAYED_ROWS, window: int = 0) -> None:
        self._spans = [(0, 0)] * slots
        self._rollback = rollback
        self._window = window

    def allows(self, slot: int, start: int) -> bool:
        """Whether a segment may start there."""
        settled, end = self._spans[slot]
        return not start or settled <= start <= end

    def starts(self, slot: int) -> range:
        """Where a segment may start, beside 0."""
        settled, end = self._spans[slot]
        return range(settled, end + 1)

    def settled(self, slot: int, start: int) -> int:
        """Where the state stands for a segment that starts there. Raises ValueError if none may."""
        settled, end = self._spans[slot]
        if not self.allows(slot, start):
            raise ValueError(f"slot {slot} has a recurrent state for positions {settled} to {end}, not for {start}")
        return settled if start else 0

    def plan(self, segments: Sequence[Segment]) -> list[Advance]:
        """It changes nothing. Raises ValueError."""
        if len({segment.slot for segment in segments}) < len(segments):
            raise ValueError("a slot with a recurrent state takes one segment a pass")
        advances = []
        for segment in segments:
            settled = self.settled(segment.slot, segment.start)
            end = segment.start + len(segment.tokens)
            promised = min(segment.start + 1 if segment.firm is None else segment.firm, end)
            firm = self.reach(end) if self._window else max(promised, end - self._rollback)
            advances.append(Advance(settled, max(settled, firm)))
        return advances

    def reach(self, end: int) -> int:
        """The first position whose window a ring still has, once it has been written up to `end`."""
        return end - self._rollback if end > self._window + self._rollback else 0

    def passed(self, segments: Sequence[Segment], advances: Sequence[Advance]) -> None:
        for segment, advance in zip(segments, advances, strict=True):
            self.place(segment.slot, advance.firm, segment.start + len(segment.tokens))

    def restored(self, slot: int, position: int) -> None:
        """The slot has got a state that was saved there, and that has taken in all tokens before."""
        self.place(slot, position if position > self._window else 0, position)

    def cut(self, slot: int, keep: int) -> bool:
        """The text ends after so many positions at most. False, and the slot has nothing, unless its state stays."""
        settled, end = self._spans[slot]
        stays = 0 < min(end, keep) >= settled
        self._spans[slot] = (settled, min(end, keep)) if stays else (0, 0)
        return stays

    def check_saved(self, settled: int, position: int) -> None:
        """Raises ValueError unless a saved state may stand so far before its position."""
        if not 0 <= settled <= position <= settled + self._rollback:
            raise ValueError(f"no state that was saved for position {position} stands at {settled}")

    def place(self, slot: int, settled: int = 0, end: int = 0) -> None:
        """The slot has a state at `settled`, and inputs up to `end`. By default it has nothing."""
        self._spans[slot] = (settled, end)
