"""The prefix cache of a target whose state is a window. A hit also ends wherever that window is still to be had: in the
ring of a slot, or in a state that was saved within the first window. So short texts need no marks.
"""

from __future__ import annotations

from typing import cast

from dspark.models.segments import WindowTarget
from dspark.process.device_health import if_memory_allows
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.index import State, Text
from dspark_spark.engine.cache.state_cache import StateCache
from dspark_spark.engine.cache.transfers import Copy
from dspark_spark.engine.sequence import Sequence


class WindowCache(StateCache):
    def _longest_hit(self, sequence: Sequence, text: Text, shared: dict[Text, int]) -> tuple[Text, int]:
        """A running request may write over the window with its next pass, so that is copied now."""
        source, hit = super()._longest_hit(sequence, text, shared)
        if (state := self._hit) is None or state.copy is not None or state.slot not in self.running:
            return source, hit
        made = (move.source for move in self.moves.queue if isinstance(move.source, Copy))
        state.copy = next((copy for copy in made if copy.name == (source, hit)), None)  # such as for another choice
        if state.copy is not None:
            return source, hit
        if (copy := if_memory_allows(cast(WindowTarget, self._model).save_state, self.rows, state.slot, hit)) is None:
            self._texts.cut(text)
            self._hit, sequence.marks = None, self._marks.places(text, shared, 0)
            return Text(), 0
        state.copy = Copy(pieces={0: copy}, name=(source, hit))
        return source, hit

    def _passing_states(self, sequence: Sequence, text: Text, shared: dict[Text, int]) -> list[tuple[Text, State]]:
        model = cast(WindowTarget, self._model)
        slots = self._slots()
        found = []
        most = self._usable(sequence, max(shared.values(), default=0))
        if most and sequence.request.speculate and self._taps is not None:
            most = self._usable(sequence, self._taps.cached(sequence.tokens[:most], text.salt, len(sequence.tokens)))
        for other, count in shared.items():
            hit = min(most, count, other.count)
            slot = slots.get(other)
            if not hit:
                continue
            if slot is not None and not self.moves.ahead(slot, writing=False) and hit in model.starts(self.rows, slot):
                found.append((other, State(hit, slot)))
            found += [
                (other, State(hit, state.slot, state.copy))
                for at, state in other.states.items()
                if hit < at <= model.description.window and state.copy is not None
            ]
        return found

    def _will_hold(self, other: Sequence, text: Text, count: int) -> bool:
        """It needs no mark if its ring reaches back so far at the end of its prompt."""
        own = self._model.description
        if other.prompt_length < max(own.ring, count + own.ring - own.window):
            return count > other.computed + BLOCK
        return super()._will_hold(other, text, count)
