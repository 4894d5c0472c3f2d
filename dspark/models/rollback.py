"""Tracks how far each slot with a recurrent state or a sliding window can be rolled back, for every engine.

A recurrent state cannot forget a token. On dspark's engines it therefore lags behind the sequence: it has absorbed only
the tokens before its position, and the engine keeps the inputs of the later tokens. The next pass replays the inputs
that its segment does not replace, so a rejected draft never reaches the state.

A sliding window is treated as a state too. Its KV entries are in a ring buffer, where each new entry overwrites the
oldest one.

Invariants:

- Each slot has a range from its state's position to the end of its sequence. A segment may start anywhere in that
  range, including both ends, or at 0.
- A pass never moves a state backwards, unless its segment starts at 0.
"""

from collections.abc import Sequence
from typing import NamedTuple

from dspark.models.config import MAX_REPLAY_TOKENS
from dspark.models.segments import Segment


class StateAdvance(NamedTuple):
    """The positions of a state before and after a pass. At position 0 it counts as zeros, whatever its memory holds."""

    before: int
    after: int


class RollbackTracker:
    """The positions at which each slot can continue. This is only bookkeeping, and the engine holds the states.

    `rollback` is the most positions that a slot can be rolled back by. `window` is the sliding window of the layers
    with a ring buffer, or 0 for a recurrent state. Both come from `ModelDescription`.
    """

    def __init__(self, slots: int, rollback: int = MAX_REPLAY_TOKENS, window: int = 0) -> None:
        self._ranges = [(0, 0)] * slots  # each slot's (state position, end of its sequence)
        self._rollback = rollback
        self._window = window

    def allows(self, slot: int, start: int) -> bool:
        """Return whether a segment may start at `start`."""
        state_position, end = self._ranges[slot]
        return not start or state_position <= start <= end

    def starts(self, slot: int) -> range:
        """Return the positions at which a segment may start. It may always start at 0 too."""
        state_position, end = self._ranges[slot]
        return range(state_position, end + 1)

    def state_position(self, slot: int, start: int) -> int:
        """Return the position of the state that a segment at `start` continues from.

        Raises ValueError if no segment may start there.
        """
        state_position, end = self._ranges[slot]
        if not self.allows(slot, start):
            raise ValueError(
                f"slot {slot} has a recurrent state for positions {state_position} to {end}, not for {start}"
            )
        return state_position if start else 0

    def plan(self, segments: Sequence[Segment]) -> list[StateAdvance]:
        """Return how a pass over these segments would move each state, without recording it.

        Raises ValueError if a segment starts outside its slot's range, or if two segments share a slot.
        """
        if len({segment.slot for segment in segments}) < len(segments):
            raise ValueError("a slot with a recurrent state takes one segment a pass")
        advances = []
        for segment in segments:
            state_position = self.state_position(segment.slot, segment.start)
            end = segment.start + len(segment.tokens)
            # The state may advance up to the rollback floor, before which no later segment starts.
            promised_floor = min(segment.start + 1 if segment.rollback_floor is None else segment.rollback_floor, end)
            rollback_floor = self.ring_floor(end) if self._window else max(promised_floor, end - self._rollback)
            advances.append(StateAdvance(state_position, max(state_position, rollback_floor)))
        return advances

    def ring_floor(self, end: int) -> int:
        """Return the first position whose window a ring buffer still holds after it has been written up to `end`."""
        return end - self._rollback if end > self._window + self._rollback else 0

    def commit(self, segments: Sequence[Segment], advances: Sequence[StateAdvance]) -> None:
        """Record that the pass for which `plan` returned `advances` has succeeded."""
        for segment, advance in zip(segments, advances, strict=True):
            self.reset(segment.slot, advance.after, segment.start + len(segment.tokens))

    def record_restore(self, slot: int, position: int) -> None:
        """Record that the slot has loaded a saved state, which has absorbed all tokens before `position`."""
        self.reset(slot, position if position > self._window else 0, position)

    def truncate(self, slot: int, keep: int) -> bool:
        """Shorten the slot to at most `keep` positions, and return whether its state is still valid.

        If it is not, the slot counts as empty.
        """
        state_position, end = self._ranges[slot]
        new_end = min(end, keep)
        keeps_state = new_end > 0 and new_end >= state_position
        self._ranges[slot] = (state_position, new_end) if keeps_state else (0, 0)
        return keeps_state

    def check_saved(self, state_position: int, position: int) -> None:
        """Raise ValueError unless a state at `state_position` can be replayed up to `position`."""
        if not 0 <= state_position <= position <= state_position + self._rollback:
            raise ValueError(f"no state that was saved for position {position} stands at {state_position}")

    def reset(self, slot: int, state_position: int = 0, end: int = 0) -> None:
        """Record that the slot has a state at `state_position`, and inputs up to `end`. The defaults mark it empty."""
        self._ranges[slot] = (state_position, end)
