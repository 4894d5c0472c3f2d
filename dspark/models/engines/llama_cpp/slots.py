"""The slots of a model without a recurrent state. They share one cache, so a copied prefix takes no memory."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dspark.models.engines.llama_cpp.library import Context
from dspark.models.engines.llama_cpp.passes import Passes, Stretch
from dspark.models.segments import Segment

Saved = list[NDArray[np.uint8]]


class Slots:
    """A slot is a sequence of the context, and one further sequence is for moving rows. length: of a slot.

    window: llama.cpp saves only what the last position sees, so a text is saved in pieces of this length; 0 for one.
    """

    def __init__(self, context: Context, slots: int, length: int, window: int = 0) -> None:
        self.context, self.slots, self.length = context, slots, length
        self._spare, self._piece = slots, window or length
        self._rows = [0] * slots  # so many positions are good

    def forward(self, segments: Sequence[Segment], passes: Passes) -> None:
        stretches, row = [], 0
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

    def clear(self, slot: int) -> None:
        self._cut(slot, 0)

    def copy(self, source: int, slot: int, count: int) -> None:
        self._check(source, count, self._rows[source])
        if slot != source:
            self._cut(slot, 0)
            self._share(source, slot, 0, count)
            self._rows[slot] = count

    def save(self, slot: int, count: int) -> Saved:
        self._check(slot, count, self._rows[slot])
        pieces = []
        for start in range(0, count, self._piece):
            try:
                self._share(slot, self._spare, start, min(start + self._piece, count))
                pieces.append(self.context.save(self._spare))
            finally:
                self.context.cut(self._spare)
        return pieces

    def restore(self, saved: Saved, slot: int, count: int) -> None:
        self._cut(slot, 0)
        for start, piece in zip(range(0, count, self._piece), saved, strict=False):
            end = min(start + self._piece, count)
            try:
                self.context.restore(piece, self._spare)
                self._share(self._spare, slot, start, end)
            finally:
                self.context.cut(self._spare)
            self._rows[slot] = end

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
