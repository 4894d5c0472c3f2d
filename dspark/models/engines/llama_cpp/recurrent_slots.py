"""The slots of a model with a recurrent state, which llama.cpp can take back little or not at all.

Where the architecture has snapshots, the state goes back within the last pass for nothing. Otherwise it is copied
before the rows that may be taken back, and the tokens that stay are replayed from there. `Settling` says which
positions must stay within such reach. Any other is refused, since it would take a replay of the whole text.

A pass of several sequences moves states between llama.cpp's cells, also those of sequences that sit out, and leaves the
snapshots where they are: going back would then load another text's state. A pass of one sequence moves nothing. So a
slot that needs snapshots runs alone, and gives them up for a copy before any pass of several.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from dspark.models import saved
from dspark.models.engines.llama_cpp.library import Context
from dspark.models.engines.llama_cpp.passes import Passes, Stretch
from dspark.models.engines.llama_cpp.slots import Slots
from dspark.models.saved import Bytes, Saved
from dspark.models.segments import Segment
from dspark.models.settling import Settling


class State(NamedTuple):
    """A copy of the state behind so many tokens. Nobody changes it."""

    position: int
    data: Bytes


@dataclass(slots=True)
class _Text:
    """has_state: it stands behind the slot's rows, which may be fewer than its tokens. copy: an earlier state.

    floor: the lowest position that it may go back to by snapshots; None unless they are known to be its own.
    """

    tokens: list[int] = field(default_factory=list)
    has_state: bool = True
    copy: State | None = None
    floor: int | None = None


class RecurrentSlots(Slots):
    """rollback: of the `Description`."""

    def __init__(self, context: Context, slots: int, length: int, rollback: int) -> None:
        super().__init__(context, slots, length)
        self._settling = Settling(slots, rollback)
        self._texts = [_Text() for _ in range(slots)]
        self._no_state = context.save(0, state_only=True)

    def forward(self, segments: Sequence[Segment], passes: Passes) -> None:
        """Rows that stay in any case get a pass before the others only where the state is kept between the two."""
        early = []
        late = []
        alone = []
        copies = []
        row = 0
        advances = self._settling.plan(segments)
        for segment, (_, firm) in zip(segments, advances, strict=True):
            slot = segment.slot
            start = segment.start
            text = self._texts[segment.slot]
            self._settling.place(slot)  # so it stays if the pass fails
            held = self._go_back(slot, start if text.floor is None else min(start, firm))  # snapshots end here
            text.tokens[start:] = segment.tokens
            text.floor = None
            if text.copy and text.copy.position > start:
                text.copy = None
            whole = Stretch(slot, held, text.tokens[held:], row, start - held)
            end = len(text.tokens)
            split = self._split(held, start, firm, end)
            early += [whole.part(0, split - held)] if split > held else []
            last = whole.part(split - held, end - held)
            if self.context.snapshots and split < firm < end:
                alone.append((last, firm))
            else:
                late.append(last)
                copies += [slot] * (split <= firm < end and not (text.copy and text.copy.position == split))
            row += len(segment.tokens)
        self._run(passes, early)
        for slot in copies:
            self._texts[slot].copy = self._state(slot)
        self._run(passes, late)
        for stretch, floor in alone:
            self._run(passes, [stretch])
            self._texts[stretch.slot].floor = floor
        self._settling.passed(segments, advances)

    def clear(self, slot: int, keep: int = 0) -> None:
        """A state that stays keeps the few rows that it has yet to take back."""
        if not self._settling.cut(slot, keep):
            self._make_way(slot, min(keep, self._rows[slot]))

    def copy(self, source: int, slot: int, count: int, start: int = 0) -> None:
        self._fill(source, count)
        super().copy(source, slot, count, start)
        if slot != source:
            self._texts[slot].tokens += self._texts[source].tokens[start:count]

    def save(self, slot: int, count: int, start: int = 0) -> Saved:
        """With their tokens, for a replay."""
        saved.check_piece(start, count, self.length)
        self._fill(slot, count)
        tokens = np.array(self._texts[slot].tokens[start:count], "<i4").view(np.uint8)
        return self._seals.rows(start, count, [*self._saved_parts(slot, start, count), tokens])

    def restore(self, copy: Saved, slot: int, count: int, start: int = 0) -> None:
        self._fill(slot, start)
        super().restore(copy, slot, count, start)
        self._texts[slot].tokens += np.frombuffer(copy[-1], "<i4", count - start).tolist()

    def save_state(self, slot: int, position: int) -> Saved:
        self._settling.settled(slot, position)
        if position < self._rows[slot]:
            self._give_up_snapshots(slot)  # they work once, and the positions before this one must stay within reach
        if not (state := self._texts[slot].copy) or state.position != position:
            self._reach(slot, position)
            state = self._state(slot)
        return self._seals.state(position, state.data)

    def restore_state(self, copy: Saved, slot: int) -> None:
        state = State(self._seals.position(copy), copy[1])
        self._settling.place(slot)
        self._fill(slot, state.position)
        self._put(state, slot)
        del self._texts[slot].tokens[state.position :]
        self._texts[slot].copy = state
        self._settling.restored(slot, state.position)

    def _make_way(self, slot: int, start: int) -> None:
        self._check(slot, start, self._rows[slot])
        self._settling.place(slot)
        if start:  # or llama.cpp would refuse the cut
            self.context.restore(self._no_state, slot, state_only=True)
        self._cut(slot, start)
        self._texts[slot] = _Text(self._texts[slot].tokens[:start], has_state=False)

    def _split(self, held: int, start: int, firm: int, end: int) -> int:
        """Where a segment's last pass begins. held: where the state stands now."""
        if not held <= firm < end:  # nothing is taken back, or an earlier pass has made the copy
            return held
        if held < firm and end - held <= self.context.snapshots + 1:  # snapshots never undo a pass's first row
            return held
        return start if firm == start + 1 else firm  # an anchor shares the pass of its drafts

    def _go_back(self, slot: int, position: int) -> int:
        """Put the state at the position, or as near before it as can be done without a pass. Returns where."""
        text = self._texts[slot]
        rows = self._rows[slot]
        if text.has_state and position and (rows <= position or self._use_snapshot(slot, position)):
            self._rows[slot] = min(rows, position)
        elif text.copy and 0 < text.copy.position <= min(position, rows):
            self._put(text.copy, slot)
        else:
            self._cut(slot, 0)
            text.has_state = True
            text.floor = None
        return self._rows[slot]

    def _use_snapshot(self, slot: int, position: int) -> bool:
        """It works once for a pass. llama.cpp is not asked unless the snapshots are the slot's: it does not know."""
        floor = self._texts[slot].floor
        self._texts[slot].floor = None
        return floor is not None and self.context.cut(slot, position)

    def _give_up_snapshots(self, slot: int) -> None:
        """If it has some, it goes back as far as it may have to, and keeps a copy of that state."""
        if (floor := self._texts[slot].floor) is not None and self._use_snapshot(slot, floor):
            self._rows[slot] = floor
            self._texts[slot].copy = self._state(slot)

    def _put(self, state: State, slot: int) -> None:
        self._texts[slot].has_state = False
        self._texts[slot].floor = None
        self.context.restore(state.data, slot, state_only=True)
        self.context.cut(slot, state.position)
        self._rows[slot] = state.position
        self._texts[slot].has_state = True

    def _state(self, slot: int) -> State:
        return State(self._rows[slot], self.context.save(slot, state_only=True))

    def _fill(self, slot: int, count: int) -> None:
        """Going back may have cost rows that the caller still counts on."""
        if self._rows[slot] < count:
            self._reach(slot, count)

    def _reach(self, slot: int, position: int) -> None:
        tokens = self._texts[slot].tokens
        self._check(slot, position, len(tokens))
        held = self._go_back(slot, position)
        self._run(Passes(self.context), [Stretch(slot, held, tokens[held:position], 0, position - held)])

    def _run(self, passes: Passes, stretches: Sequence[Stretch]) -> None:
        stretches = [stretch for stretch in stretches if len(stretch.tokens)]
        for slot in range(self.slots) if len(stretches) > 1 else ():
            self._give_up_snapshots(slot)
        for stretch in stretches:  # so it stays if the pass fails
            self._texts[stretch.slot].has_state = False
            self._texts[stretch.slot].floor = None
        passes.run(stretches)
        for stretch in stretches:
            self._rows[stretch.slot] += len(stretch.tokens)
            self._texts[stretch.slot].has_state = True

    def _share(self, source: int, sequence: int, start: int, end: int) -> None:
        """The state comes with the rows, and while two sequences have it, neither can go back."""
        super()._share(source, sequence, start, end)
        self.context.restore(self._no_state, sequence, state_only=True)
