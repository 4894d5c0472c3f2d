"""Prefixes beyond the slots: copies of their rows in the host's memory, up to a stated size.

A copy is whole, and only its target knows what is in it. So it can as well be a recurrent state, or the state of
another runtime.
"""

from __future__ import annotations

import logging
from bisect import bisect_right
from typing import Any, cast

from dspark.device_health import is_out_of_memory
from dspark.errors import GroupBrokenError
from dspark.models.segments import SavingTarget, Target
from dspark_spark.engine.held_texts import HeldTexts, Text

logger = logging.getLogger(__name__)

MOST_SAVED = 256
"""Texts. Every new request looks at each of them."""
COPIES_PER_TOKEN = 64
"""A text is saved only if at least one in so many of its tokens is its own: else computing those costs less."""


class SavedPrefixes:
    """`copies` has the saved texts, and `size` the bytes that they take with their taps.

    limit: the most bytes; 0 for a target that cannot save. tap_bytes: of a position. grain: hits are multiples of it.
    least: a text with fewer tokens of its own is not saved.
    """

    def __init__(
        self, model: Target, rows: Any, texts: HeldTexts, *, limit: int, tap_bytes: int, grain: int, least: int
    ) -> None:
        self.copies: dict[Text, Any] = {}
        self.size = 0
        self._model, self._rows, self._texts = cast(SavingTarget, model), rows, texts
        self._limit, self._tap_bytes, self._grain, self._least = limit, tap_bytes, grain, least

    def offer(self, text: Text, slot: int, needed: Text | None = None) -> None:
        """The text loses its slot. Save as much of it as is worth the room, and give up the rest.

        needed: a saved text that is about to be restored, and must stay.
        """
        if self._limit and text.count:
            room = self._limit - (self._bytes(needed.count) if needed else 0)
            counts = range(self._grain, text.count + 1, self._grain)
            if (fitting := self._grain * bisect_right(counts, room, key=self._bytes)) < text.count:
                self._texts.evict(text, fitting)
            pays = self._texts.own(text) >= max(1, self._least, text.count // COPIES_PER_TOKEN)
            if pays and self._make_room(text, needed) and self._save(text, slot):
                return
        self._texts.evict(text)

    def restore(self, text: Text, slot: int, count: int) -> None:
        self._model.restore_rows(self._rows, self.copies[text], slot, count)

    def drop(self, text: Text) -> None:
        del self.copies[text]
        self.size -= self._bytes(text.count)
        self._texts.cut(text)

    def _make_room(self, text: Text, needed: Text | None) -> bool:
        """False if all that could still go is worth more than the text."""
        while self.size + self._bytes(text.count) > self._limit or len(self.copies) >= MOST_SAVED:
            cheapest = min((other for other in (*self.copies, text) if other is not needed), key=self._texts.worth)
            if cheapest is text:
                return False
            self._texts.evicted += self._texts.own(cheapest)
            self.drop(cheapest)
        return True

    def _save(self, text: Text, slot: int) -> bool:
        try:
            self.copies[text] = self._model.save_rows(self._rows, slot, text.count)
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error) or isinstance(error, GroupBrokenError):
                raise
            logger.warning("no memory is left to save a prefix of %d tokens: give less --prefix-cache-gib", text.count)
            return False
        self.size += self._bytes(text.count)
        return True

    def _bytes(self, count: int) -> int:
        return self._model.saved_bytes(self._rows, count) + count * self._tap_bytes
