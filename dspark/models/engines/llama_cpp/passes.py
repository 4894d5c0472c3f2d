"""Rows of any number through a context, which takes only so many at once, and what comes out of them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dspark.models.engines.llama_cpp.library import Context, Rows
from dspark.models.segments import FINAL_NORM, ForwardResult, Logits, Taps


class Stretch(NamedTuple):
    """Tokens of a slot. row: which of the caller's rows the first is. replayed: so many stand before that one."""

    slot: int
    start: int
    tokens: Sequence[int]
    row: int = 0
    replayed: int = 0

    def part(self, begin: int, end: int) -> Stretch:
        """By index into `tokens`."""
        row = self.row + max(0, begin - self.replayed)
        replayed = max(0, min(end, self.replayed) - begin)
        return Stretch(self.slot, self.start + begin, self.tokens[begin:end], row, replayed)


class Passes:
    """The passes of one `forward` over so many rows. Where it is only one, its logits are not copied."""

    def __init__(self, context: Context, rows: int = 0, wanted: Sequence[int] = (), taps: Sequence[int] = ()) -> None:
        self._context = context
        self._wanted = list(wanted)
        self._tap_layers = taps
        self._ascending = sorted(set(wanted))
        self._taps: Taps = np.empty((rows, sum(map(context.tap_width, taps))), np.uint16)
        self._logits: list[Logits] = []
        self._given: list[int] = []  # the rows that those are of

    def run(self, stretches: Sequence[Stretch]) -> None:
        """Raises what `Context.run` does."""
        batch = list[Stretch]()
        rows = 0
        outputs = 0
        for stretch in (part for whole in stretches for part in self._parts(whole)):
            more = len(self._outputs(stretch))
            if rows + len(stretch.tokens) > self._context.rows or outputs + more > self._context.outputs:
                self._pass(batch)
                batch = []
                rows = 0
                outputs = 0
            batch.append(stretch)
            rows = rows + len(stretch.tokens)
            outputs = outputs + more
        if batch:
            self._pass(batch)

    def result(self) -> ForwardResult:
        parts = self._logits or [self._context.logits(0)]
        logits = parts[0] if len(parts) == 1 else np.concatenate(parts)
        if self._given != self._wanted:
            places = {row: place for place, row in enumerate(self._given)}
            logits = logits[[places[row] for row in self._wanted]]
        return ForwardResult(logits, self._taps)

    def _parts(self, stretch: Stretch) -> Iterator[Stretch]:
        """It stays whole if it can: snapshots of a recurrent state reach back only within one pass."""
        context = self._context
        count = len(stretch.tokens)
        step = context.rows if len(self._outputs(stretch)) <= context.outputs else context.outputs
        for begin in range(0, count, step):
            yield stretch if count <= step else stretch.part(begin, begin + step)

    def _outputs(self, stretch: Stretch) -> list[int]:
        rows = self._ascending
        end = stretch.row + len(stretch.tokens) - stretch.replayed
        return rows[bisect_left(rows, stretch.row) : bisect_left(rows, end)]

    def _pass(self, batch: list[Stretch]) -> None:
        if self._logits:
            self._logits[-1] = self._logits[-1].copy()  # this pass may write over them
        parts = []
        before = len(self._given)
        for stretch in batch:
            outputs = self._outputs(stretch)
            shift = stretch.replayed - stretch.row
            parts.append(Rows(stretch.slot, stretch.start, stretch.tokens, [row + shift for row in outputs]))
            self._given += outputs
        self._context.run(parts)
        if len(self._given) > before:
            self._logits.append(self._context.logits(len(self._given) - before))
        if self._tap_layers and self._context.taps_only_outputs:
            self._keep_output_taps(batch, self._given[before:])
        elif self._tap_layers:
            self._keep_taps(batch)

    def _keep_output_taps(self, batch: list[Stretch], outputs: list[int]) -> None:
        for stretch in batch:
            self._taps[stretch.row : stretch.row + len(stretch.tokens) - stretch.replayed] = 0
        if outputs:
            self._taps[outputs] = _bf16_bits(self._context.tapped(FINAL_NORM, len(outputs)))

    def _keep_taps(self, batch: list[Stretch]) -> None:
        rows = sum(len(stretch.tokens) for stretch in batch)
        first = 0
        bits = _bf16_bits(np.hstack([self._context.tapped(layer, rows) for layer in self._tap_layers]))
        for stretch in batch:
            own = bits[first + stretch.replayed : first + len(stretch.tokens)]
            self._taps[stretch.row : stretch.row + len(own)] = own
            first += len(stretch.tokens)


def _bf16_bits(values: NDArray[np.float32]) -> NDArray[np.uint32]:
    """Rounded to the nearest, and to even on ties. It writes over `values`."""
    bits = values.view(np.uint32)
    bits += 0x7FFF + (bits >> 16 & 1)
    bits >>= 16
    return bits
