"""The prefix cache of a target with a recurrent state: a hit ends only where a text has its state.

A state is as large as the rows of a thousand tokens or more, so copies are few. A prompt gets *marks*, where later
prompts are likely to part from it, and the state is copied as the prompt passes them. The state behind an answer stays
in its slot, and is copied only if the text loses that slot.
"""

from __future__ import annotations

from typing import Any

from dspark.models.segments import Target
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.index import State, Text
from dspark_spark.engine.cache.prefix_cache import PrefixCache
from dspark_spark.engine.cache.state_marks import THOUGHT_END, StateMarks
from dspark_spark.engine.draft_contexts import DraftContexts
from dspark_spark.engine.sequence import Sequence
from dspark_spark.engine.text import EngineTokenizer


class StateCache(PrefixCache):
    """contexts: of a drafter."""

    def __init__(
        self,
        model: Target,
        slots: int,
        length: int,
        *,
        tokenizer: EngineTokenizer,
        contexts: DraftContexts | None,
        **others: Any,
    ) -> None:
        super().__init__(model, slots, length, **others)
        ends = frozenset(tokenizer.eos_ids), tokenizer.encode(THOUGHT_END)
        self._marks = StateMarks(*ends, self._chunk, self._least, self._cuts_anywhere, self.saved.holds_states)
        self._contexts = contexts
        self._hit: State | None = None  # within `take`

    def take(self, sequence: Sequence) -> None:
        super().take(sequence)
        slot = sequence.slot
        state = self._hit
        self._hit = None
        if state is not None and (state.copy is not None or state.slot != slot):
            self.moves.add_state(state.copy or self.saved.copy_of(state), slot, state.position)
        sequence.last_taps = state.taps if state else None
        self._plan(sequence, self.running[slot][1])
        self.moves.wait(slot)

    def computed(self, sequence: Sequence, new: int = 0) -> None:
        self._marks.notice(sequence, new)
        while sequence.marks and sequence.marks[0] <= sequence.computed:
            self._hold_computed()
            self._keep(sequence, sequence.marks.pop(0))
            self._marks.extend(sequence)

    def release(self, sequence: Sequence, keep: bool) -> None:
        slot = sequence.slot
        end = sequence.computed
        super().release(sequence, keep)
        text = self.free[slot]
        sequence.marks = []
        is_cached = end == text.count or (self._cuts_anywhere and text.count)
        if keep and is_cached and end > text.last_state and not sequence.lost_state:
            self._texts.give(text, State(end, slot, taps=sequence.last_taps), needed=True)

    def _longest_hit(self, sequence: Sequence, text: Text, shared: dict[Text, int]) -> tuple[Text, int]:
        """The text gets the states of its source, which may be gone before `_plan` has chosen among them."""
        most = sequence.longest_hit
        found = [
            (other, state)
            for other, count in shared.items()
            for at, state in other.states.items()
            if at <= most and at < count + BLOCK and text.tokens[count:at] == other.tokens[count:at]
        ] + self._passing_states(sequence, text, shared)
        if found and sequence.request.speculate and self._taps is not None:
            longest = max(one.position for _, one in found)
            tapped = self._taps.cached(sequence.tokens[:longest], text.salt, len(sequence.tokens))
            found = [(other, state) for other, state in found if state.has_taps(tapped)]
        source, self._hit = max(found, key=lambda one: (one[1].position, shared[one[0]])) if found else (Text(), None)
        hit = self._hit.position if self._hit else 0
        for state in [state for at, state in source.states.items() if at <= hit]:
            self._texts.give(text, state, needed=False)
        sequence.marks = self._marks.places(text, shared, hit)
        return source, hit

    def _passing_states(self, sequence: Sequence, text: Text, shared: dict[Text, int]) -> list[tuple[Text, State]]:
        """Those that no text holds, but that can be had for this one hit."""
        return []

    def _in_common(self, text: Text, source: Text) -> int:
        return min(text.shared(source), source.count)

    def _will_hold(self, other: Sequence, text: Text, count: int) -> bool:
        """It gets a further mark if none is near."""
        marks = [mark for mark in other.marks if mark <= count and mark not in text.along]
        nearest = max([0, *marks, *(at for at in text.states if at <= count)])
        if self.saved.holds_states and count > other.computed and count - nearest >= max(1, self._least):
            text.along.discard(count)
            other.marks = sorted({*other.marks, count})
            return True
        return bool(marks)

    def _plan(self, sequence: Sequence, text: Text) -> None:
        """Turn the wanted places into marks, and give up most of the states that serve none."""
        hit = sequence.computed
        marks = set()
        needed = set()
        for place in sequence.marks:
            if (mark := place - place % self.grain) > hit:
                marks.add(mark)
            else:
                needed.add(max((at for at in text.states if at <= place), default=0))
        text.along = self._marks.along(text.prompt_length, hit) - marks
        sequence.marks = sorted(marks | text.along)
        self._marks.extend(sequence)
        copied = sorted(at for at, state in text.states.items() if state.copy is not None)
        spare = {hit, min(text.states.keys() - needed, default=0), *self._marks.thinned(copied, needed, hit)}
        for at, state in list(text.states.items()):
            if at in needed or at in spare:
                self._texts.give(text, state, needed=at in needed)
            else:
                self._texts.take_away(text, state)
        last = text.states.get(hit)
        if last is not None and last.copy is None and not (hit in needed and self.saved.save_state(last)):
            self._texts.lose(last)  # the next pass moves it on

    def _keep(self, sequence: Sequence, position: int) -> None:
        """All texts with the same rows get the state, so that it lasts as long as any of them."""
        text = self.running[sequence.slot][1]
        if position in text.along and self.saved.is_full(position):
            return
        taps = self._contexts.last_taps(sequence, position) if self._contexts else None
        sharing = [other for other, count in self._compare(text).items() if min(count, other.count) >= position]
        known = (other.states[position] for other in sharing if position in other.states)
        state = next((one for one in known if one.copy is not None), None) or State(position, sequence.slot, taps=taps)
        self._texts.give(text, state, needed=position <= text.prompt_length and position not in text.along)
        if state.copy is None and not self.saved.save_state(state):
            self._texts.lose(state)
            return
        if state.slot == sequence.slot:  # the next pass would move it on
            self.moves.wait(state.slot, [move for move in self.moves.queue if move.target is state.copy])
        for other in sharing:
            if position not in other.states and other.count >= position:  # it may have had to make room
                self._texts.give(other, state, needed=False)
