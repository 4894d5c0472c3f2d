"""The slots of a model without a recurrent state. They share one cache, so a copied prefix takes no memory."""

from __future__ import annotations

from collections.abc import Sequence

from dspark.models import saved
from dspark.models.engines.llama_cpp.library import Context
from dspark.models.engines.llama_cpp.passes import Passes, Stretch
from dspark.models.engines.llama_cpp.seals import Seals
from dspark.models.saved import PIECE, Bytes, Saved
from dspark.models.segments import Segment

SHORT = 16
"""A slot of this length, as for timing passes, has no prefix to save. The further sequence would cost its states."""


class Slots:
    """A slot is a sequence of the context, and one further sequence is for moving rows. length: of a slot.

    window: llama.cpp saves only what the last position sees, so a text is saved in parts of at most this length.
    """

    def __init__(self, context: Context, slots: int, length: int, window: int = 0) -> None:
        self.context = context
        self.slots = slots
        self.length = length
        self._spare = slots
        self.part = min(window or PIECE, PIECE)
        self._seals = Seals(context.rotates_slowly)
        self._rows = [0] * slots  # so many positions are good

    def check_room(self, segments: Sequence[Segment]) -> None:
        """Raises MemoryError if the slots would then hold more than the pool. What they share counts for each."""
        wanted = sum(self._rows) + sum(one.start + len(one.tokens) - self._rows[one.slot] for one in segments)
        if wanted > self.context.cells:
            raise MemoryError(f"llama.cpp's cache is full: it holds {self.context.cells} positions, not {wanted}")

    def forward(self, segments: Sequence[Segment], passes: Passes) -> None:
        stretches = []
        row = 0
        for segment in segments:
            self._check(segment.slot, segment.start, self._rows[segment.slot])
            self._cut(segment.slot, segment.start)
            stretches.append(Stretch(segment.slot, segment.start, segment.tokens, row))
            row += len(segment.tokens)
        try:
            passes.run(stretches)
        except BaseException:
            for segment in segments:
                self.context.cut(segment.slot, segment.start)
            raise
        for segment in segments:
            self._rows[segment.slot] += len(segment.tokens)

    def clear(self, slot: int, keep: int = 0) -> None:
        self._cut(slot, min(keep, self._rows[slot]))

    def copy(self, source: int, slot: int, count: int, start: int = 0) -> None:
        saved.check_piece(start, count, self.length)
        self._check(source, count, self._rows[source])
        if slot != source:
            self._make_way(slot, start)
            self._share(source, slot, start, count)
            self._rows[slot] = count

    def save(self, slot: int, count: int, start: int = 0) -> Saved:
        saved.check_piece(start, count, self.length)
        self._check(slot, count, self._rows[slot])
        return self._seals.rows(start, count, self._saved_parts(slot, start, count))

    def restore(self, copy: Saved, slot: int, count: int, start: int = 0) -> None:
        saved.check_piece(start, count, self.length)
        saved.check_saved_piece(*self._seals.span(copy), start, count)
        self._make_way(slot, start)
        self._restore_parts(copy[1:], slot, start, count)

    def _saved_parts(self, slot: int, start: int, count: int) -> list[Bytes]:
        if self.length <= SHORT:
            raise MemoryError("so short a cache has no sequence for moving rows")
        parts = []
        for begin in range(start, count, self.part):
            try:
                self._share(slot, self._spare, begin, min(begin + self.part, count))
                parts.append(self._saved_spare())
            finally:
                self.context.cut(self._spare)
        return parts

    def _saved_spare(self) -> Bytes:
        return self.context.save(self._spare)

    def _restore_parts(self, parts: Sequence[Bytes], slot: int, start: int, count: int) -> None:
        begins = range(start, count, self.part)
        for begin, part in zip(begins, parts[: len(begins)], strict=True):
            end = min(begin + self.part, count)
            try:
                self.context.restore(part, self._spare)
                self._share(self._spare, slot, begin, end)
            finally:
                self.context.cut(self._spare)
            self._rows[slot] = end

    def _make_way(self, slot: int, start: int) -> None:
        """For the rows of another text, from this position on."""
        self._check(slot, start, self._rows[slot])
        self._cut(slot, start)

    def _share(self, source: int, sequence: int, start: int, end: int) -> None:
        self.context.share(source, sequence, start, end)

    def _cut(self, slot: int, length: int) -> None:
        if length < self._rows[slot] or not length:
            self.context.cut(slot, length)
        self._rows[slot] = length

    @staticmethod
    def _check(slot: int, position: int, held: int) -> None:
        if not 0 <= position <= held:
            raise ValueError(f"slot {slot} holds {held} positions, not {position}")
