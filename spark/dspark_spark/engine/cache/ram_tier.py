"""Prefixes beyond the slots: copies of their rows in the host's memory, up to a stated size.

Only its target knows what is in a copy. So it can as well be the state of another runtime. The copies
of recurrent states share that memory, also those of texts that have a slot.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Any, cast

from dspark.models.segments import SavingTarget, Target
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.index import HeldTexts, State, Text
from dspark_spark.engine.cache.transfers import Copy, Moves

MOST_SAVED = 256
"""Texts. Every new request looks at each of them."""
COPIES_PER_TOKEN = 64
"""A text is saved only if at least one in so many of its tokens is its own: else computing those costs less."""


class SavedPrefixes:
    """`copies` has the saved texts. holds_states: there is room for a recurrent state.

    limit: the most bytes. tap_bytes: of a position. grain: hits are multiples of it.
    least: a text with fewer tokens of its own is not saved.
    """

    def __init__(
        self,
        model: Target,
        rows: Any,
        texts: HeldTexts,
        moves: Moves,
        *,
        limit: int,
        tap_bytes: int,
        grain: int,
        least: int,
    ) -> None:
        self.copies: dict[Text, Copy] = {}
        self.holds_states = 0 < limit >= model.description.state_bytes(BLOCK)
        self._model = cast(SavingTarget, model)
        self._rows = rows
        self._texts = texts
        self._moves = moves
        self._limit = limit
        self._tap_bytes = tap_bytes
        self._grain = grain
        self._least = least

    @property
    def size(self) -> int:
        """The bytes of the texts with their taps, and of the states."""
        rows = sum(copy.size for copy in self.copies.values())
        return rows + sum(self._model.description.state_bytes(state.position) for state in self._texts.copied)

    def is_full(self, position: int) -> bool:
        """Whether a further state, at this position, would take the place of something else."""
        return self.size + self._model.description.state_bytes(position) > self._limit

    def offer(self, text: Text, slot: int, needed: Text | None = None, keep: int = 0) -> bool:
        """The text loses its slot. Save as much of it as is worth the room, give up the rest, and say whether any is.

        needed: a saved text that is about to be restored, and must stay. keep: so many positions may stay in the slot
        instead, and do unless more can be saved.
        """
        if self._limit and text.count and self._model.description.saves_prefixes:
            room = self._limit - (self.copies[needed].size if needed else 0)
            room -= self._model.description.state_bytes(text.last_state) if text.states else 0
            counts = range(self._grain, text.count + 1, self._grain)
            if (fitting := self._grain * bisect_right(counts, room, key=self._bytes)) < text.count:
                self._texts.evict(text, max(fitting, keep))
            if fitting > keep and self._pays(text):
                self._save_last_state(text, needed)
            if fitting > keep and self._make_room(text, needed):
                self._save(text, slot)
                return True
        keep = self._texts.reach(text, keep - keep % BLOCK)
        self._texts.evict(text, keep + -keep % BLOCK)
        return False

    def drop(self, text: Text) -> None:
        self._moves.drop(self.copies.pop(text))
        self._texts.cut(text)

    def lose(self, copy: Copy) -> None:
        """It could not be made."""
        for state in [state for state in self._texts.copied if state.copy is copy]:
            self._evict_state(state)
        for text in [text for text, own in self.copies.items() if own is copy]:
            self._texts.evicted += self._texts.own(text)
            self.drop(text)

    def save_state(self, state: State, needed: Text | None = None) -> bool:
        """Give a state that only its slot has a copy, if it is worth the room."""
        while self.is_full(state.position):
            if not self._evict_below(self._texts.state_worth(state), needed):
                return False
        state.copy = self.copy_of(state)
        self._texts.copied[state] = None
        return True

    def copy_of(self, state: State) -> Copy:
        """From its slot."""
        self._moves.add_state(state.slot, copy := Copy(), state.position)
        return copy

    def _pays(self, text: Text) -> bool:
        return self._texts.own(text) >= max(1, self._least, text.count // COPIES_PER_TOKEN)

    def _save_last_state(self, text: Text, needed: Text | None) -> None:
        """The one behind an answer goes with the slot, unless it is copied now."""
        if (state := text.states.get(text.last_state)) is None or state.copy is not None:
            return
        before = max((at for at in text.states if at < state.position), default=0)
        if state.position - before < self._grain or not self.save_state(state, needed):
            self._evict_state(state)

    def _make_room(self, text: Text, needed: Text | None) -> bool:
        """False if all that could still go is worth more than the text."""
        while self._pays(text):
            is_full = self.size + self._bytes(self._texts.reach(text)) > self._limit
            if not is_full and len(self.copies) < MOST_SAVED:
                return True
            if not self._evict_below(self._texts.worth(text), needed, states=is_full):
                break
        return False

    def _evict_below(self, worth: float, needed: Text | None, *, states: bool = True) -> bool:
        """Give up what is worth least, unless that is worth more."""
        worths: dict[Text | State, float] = {one: self._texts.worth(one) for one in self.copies if one is not needed}
        worths |= {one: self._texts.state_worth(one) for one in self._texts.copied if states}
        cheapest = min(worths, key=worths.__getitem__, default=None)
        if cheapest is None or worths[cheapest] > worth:
            return False
        if isinstance(cheapest, State):
            self._evict_state(cheapest)
        else:
            self._texts.evicted += self._texts.own(cheapest)
            self.drop(cheapest)
        return True

    def _evict_state(self, state: State) -> None:
        owned = {text: self._texts.own(text) for text in state.holders}
        self._texts.lose(state)
        self._texts.evicted += sum(count - self._texts.own(text) for text, count in owned.items())

    def _save(self, text: Text, slot: int) -> None:
        count = self._texts.reach(text)
        if (whole := count - count % BLOCK) < text.count:
            self._texts.cut(text, whole)
        copy = self.copies[text] = Copy(self._bytes(count))
        # The room that it was promised may be that of a copy which is still being restored.
        leaving = {
            move: move.source.size for move in self._moves.queue if isinstance(move.source, Copy) and move.source.gone
        }
        self._moves.add_rows(slot, copy, count, leaving if self.size + sum(leaving.values()) > self._limit else ())

    def _bytes(self, count: int) -> int:
        whole, rest = divmod(count, self._moves.piece)
        size = whole and whole * self._model.saved_bytes(self._rows, self._moves.piece)
        return size + (rest and self._model.saved_bytes(self._rows, rest)) + count * self._tap_bytes
