"""How the rows of a pass reach their slots' recurrent states: what `attention` is for the other layers.

A CPU takes segment by segment, and the rows that could be drafts one by one, so that their bits do not depend on what
was drafted. A GPU takes all short segments as one chunk, and its host waits for nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor

from dspark.models.config import REPLAYED_ROWS
from dspark.models.engines.on_torch.delta_rule import CHUNK, Rows, chunked, stepwise
from dspark.models.engines.on_torch.ragged_attention import STEPWISE_ROWS
from dspark.models.engines.on_torch.recurrent_cache import RecurrentCache, Stretch
from dspark.models.segments import Segment

Convolve = Callable[[Tensor], Rows]
"""From the inputs [texts, convolution - 1 + rows, width]."""


class _Group:
    """Stretches that are computed together, each a line of `width` rows behind the convolution's earlier inputs.

    tables: where the lines' rows come from and go to, as the host knows it.
    """

    def __init__(self, cache: RecurrentCache, stretches: Sequence[Stretch]) -> None:
        self._cache = cache
        self._stretches = stretches
        self._before = cache.net.convolution - 1
        self._width = max(one.end - one.first for one in stretches)
        lines = [self._line(number, one) for number, one in enumerate(stretches)]
        self.tables = [np.concatenate(parts, axis=1) for parts in zip(*lines, strict=True)]

    def _line(self, number: int, one: Stretch) -> list[np.ndarray]:
        ring = self._cache.ring
        before = self._before
        firm = one.firm
        end = one.end
        in_inputs = number * (before + self._width) + before - one.first
        old = np.arange(max(one.first - before, 0), one.start)
        new = np.arange(one.start, end)
        kept = np.arange(max(firm - before, one.start), end)
        return [
            np.stack([old + in_inputs, one.slot * ring + old % ring]),
            np.stack([new + in_inputs, new - one.start + one.row, new - one.first + number * self._width]),
            np.stack([kept + in_inputs, one.slot * ring + kept % ring]),
            np.array([[one.slot], [one.first], [firm - one.first]]),
        ]

    def place(self, tables: Sequence[Tensor], places: Tensor | None) -> None:
        self._old, (self._new, rows, self._outputs), self._kept, (self._slots, firsts, counts) = tables
        self._rows = rows if places is None else places[rows]
        self._fresh = (firsts == 0).view(-1, 1, 1, 1)
        self._taken = (torch.arange(self._width, device=rows.device)[:, None] < counts.view(-1, 1, 1, 1)).float()

    def run(self, layer: int, new: Tensor, convolve: Convolve, outputs: Tensor) -> None:
        states = self._cache.states[layer]
        held = self._cache.inputs[layer]
        inputs = new.new_zeros(len(self._stretches) * (self._before + self._width), new.shape[1])
        inputs[self._old[0]] = held[self._old[1]]
        inputs[self._new] = new[self._rows]
        held[self._kept[1]] = inputs[self._kept[0]]
        rows = convolve(inputs.view(len(self._stretches), -1, new.shape[1]))
        if new.device.type == "cpu":
            found = _in_pieces(states, rows, *self._stretches)
        else:
            found, states[self._slots] = chunked(states[self._slots].masked_fill_(self._fresh, 0), rows, self._taken)
        outputs[self._rows] = found.transpose(1, 2).flatten(0, 1)[self._outputs]


def _in_pieces(states: Tensor, rows: Rows, one: Stretch) -> Tensor:
    """Which rows go in chunks depends on the segment alone, and not on how far the state has stayed behind."""
    end = one.end
    state = states[one.slot : one.slot + 1]
    outputs = []
    in_chunks = one.start, end - REPLAYED_ROWS if end - one.start > STEPWISE_ROWS else one.start
    if not one.first:
        state.zero_()
    for begin, stop in pairwise(sorted({one.first, *in_chunks, one.firm, end})):
        own = rows.cut(begin - one.first, stop - one.first)
        state = state.clone() if begin == one.firm else state
        if (begin, stop) == in_chunks:
            found, state[:] = chunked(state, own)
        else:
            found = stepwise(state, own)
        outputs.append(found)
    return outputs[0] if len(outputs) == 1 else torch.cat(outputs, 2)


class Recurrence:
    """Of one pass: bring `tables` to the device, `place` them, call it in each recurrent layer, and `finish`.

    Raises ValueError as `RecurrentCache.begin` does.
    """

    def __init__(self, cache: RecurrentCache, segments: Sequence[Segment]) -> None:
        self._cache = cache
        self._stretches = cache.begin(segments)
        in_one_chunk = CHUNK if cache.states.device.type != "cpu" else 0
        together = [one for one in self._stretches if one.end - one.first <= in_one_chunk]
        alone = [[one] for one in self._stretches if one.end - one.first > in_one_chunk]
        self._groups = [_Group(cache, group) for group in (together, *alone) if group]
        self.tables = [table for group in self._groups for table in group.tables]

    def place(self, tables: Sequence[Tensor], places: Tensor | None = None) -> None:
        """places: where the segments' rows are, if the pass has them in another order."""
        rest = iter(tables)
        for group in self._groups:
            group.place([next(rest) for _ in group.tables], places)

    def __call__(self, layer: int, inputs: Tensor, convolve: Convolve) -> Tensor:
        """inputs [rows, width] -> [rows, value_heads, value_dim]. layer: its number among the recurrent ones."""
        outputs = inputs.new_empty(len(inputs), self._cache.net.value_heads, self._cache.net.value_dim)
        for group in self._groups:
            group.run(layer, inputs, convolve, outputs)
        return outputs

    def finish(self) -> None:
        self._cache.finish(self._stretches)
