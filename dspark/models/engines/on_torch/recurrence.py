"""Runs the tokens of a pass through the recurrent states of Gated DeltaNet layers, on torch.

A *segment* is one request's new tokens. A state cannot forget a rejected draft, so the stored state lags behind its
sequence (`recurrent_cache`). Each segment is therefore extended into a *stretch*, which begins with the earlier tokens
that the state has not absorbed yet. The new state is stored at the *rollback floor*, before any draft.

A CPU runs one stretch at a time. It runs tokens that could be drafts one by one, so that their bits do not depend on
what was drafted. A GPU runs all short stretches as one padded batch, without synchronising with the host.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor

from dspark.models.config import MAX_REPLAY_TOKENS
from dspark.models.engines.on_torch.delta_rule import CHUNK, DeltaRuleRows, chunked, stepwise
from dspark.models.engines.on_torch.ragged_attention import STEPWISE_ROWS
from dspark.models.engines.on_torch.recurrent_cache import RecurrentCache, RecurrentSegmentWork
from dspark.models.segments import Segment

Convolve = Callable[[Tensor], DeltaRuleRows]
"""A layer's convolution, whose input is [sequences, convolution - 1 + tokens, width]."""


class _Group:
    """Stretches that are computed as one padded batch.

    Each stretch is a *line* of that batch: the convolution's earlier inputs, and then `_width` tokens. `tables` are the
    index arrays, still on the host, that say where each line's tokens come from and go to.
    """

    def __init__(self, cache: RecurrentCache, stretches: Sequence[RecurrentSegmentWork]) -> None:
        self._cache = cache
        self._stretches = stretches
        self._history_tokens = cache.net.convolution - 1
        self._width = max(stretch.end - stretch.first for stretch in stretches)
        lines = [self._line(number, stretch) for number, stretch in enumerate(stretches)]
        self.tables = [np.concatenate(parts, axis=1) for parts in zip(*lines, strict=True)]

    def _line(self, number: int, stretch: RecurrentSegmentWork) -> list[np.ndarray]:
        """Return one stretch's part of the four `tables`.

        1. The indices of the old inputs to read from the ring buffer.
        2. The indices of the pass's new tokens, and of their outputs.
        3. The indices of the inputs to write to the ring buffer.
        4. The slot, the first position, and the number of tokens that the state absorbs.
        """
        ring = self._cache.ring
        history_tokens = self._history_tokens
        rollback_floor = stretch.rollback_floor
        end = stretch.end
        input_offset = number * (history_tokens + self._width) + history_tokens - stretch.first
        old_positions = np.arange(max(stretch.first - history_tokens, 0), stretch.start)
        new_positions = np.arange(stretch.start, end)
        stored_positions = np.arange(max(rollback_floor - history_tokens, stretch.start), end)
        return [
            np.stack([old_positions + input_offset, stretch.slot * ring + old_positions % ring]),
            np.stack(
                [
                    new_positions + input_offset,
                    new_positions - stretch.start + stretch.row,
                    new_positions - stretch.first + number * self._width,
                ]
            ),
            np.stack([stored_positions + input_offset, stretch.slot * ring + stored_positions % ring]),
            np.array([[stretch.slot], [stretch.first], [rollback_floor - stretch.first]]),
        ]

    def place(self, tables: Sequence[Tensor], places: Tensor | None) -> None:
        """Take the uploaded `tables`, which `_line` describes. `places` is as in `Recurrence.place`."""
        (
            self._ring_reads,
            (self._new_input_indices, rows, self._outputs),
            self._kept,
            (self._slots, first_positions, absorbed_counts),
        ) = tables
        self._rows = rows if places is None else places[rows]
        self._fresh = (first_positions == 0).view(-1, 1, 1, 1)
        self._taken = (
            torch.arange(self._width, device=rows.device)[:, None] < absorbed_counts.view(-1, 1, 1, 1)
        ).float()

    def run(self, layer: int, new_inputs: Tensor, convolve: Convolve, outputs: Tensor) -> None:
        states = self._cache.states[layer]
        stored_inputs = self._cache.inputs[layer]
        inputs = new_inputs.new_zeros(len(self._stretches) * (self._history_tokens + self._width), new_inputs.shape[1])
        inputs[self._ring_reads[0]] = stored_inputs[self._ring_reads[1]]
        inputs[self._new_input_indices] = new_inputs[self._rows]
        stored_inputs[self._kept[1]] = inputs[self._kept[0]]
        rows = convolve(inputs.view(len(self._stretches), -1, new_inputs.shape[1]))
        if new_inputs.device.type == "cpu":
            group_outputs = _in_pieces(states, rows, *self._stretches)
        else:
            group_outputs, states[self._slots] = chunked(
                states[self._slots].masked_fill_(self._fresh, 0), rows, self._taken
            )
        outputs[self._rows] = group_outputs.transpose(1, 2).flatten(0, 1)[self._outputs]


def _in_pieces(states: Tensor, rows: DeltaRuleRows, stretch: RecurrentSegmentWork) -> Tensor:
    """Run one stretch on a CPU. Which tokens go in chunks depends only on the segment, not on the state's lag."""
    end = stretch.end
    state = states[stretch.slot : stretch.slot + 1]
    outputs = []
    chunked_range = stretch.start, end - MAX_REPLAY_TOKENS if end - stretch.start > STEPWISE_ROWS else stretch.start
    if not stretch.first:
        state.zero_()
    for begin, stop in pairwise(sorted({stretch.first, *chunked_range, stretch.rollback_floor, end})):
        piece = rows.cut(begin - stretch.first, stop - stretch.first)
        state = state.clone() if begin == stretch.rollback_floor else state
        if (begin, stop) == chunked_range:
            piece_outputs, state[:] = chunked(state, piece)
        else:
            piece_outputs = stepwise(state, piece)
        outputs.append(piece_outputs)
    return outputs[0] if len(outputs) == 1 else torch.cat(outputs, 2)


class Recurrence:
    """The recurrent part of one pass. The constructor raises ValueError as `RecurrentCache.begin` does.

    Upload `tables` to the device, give them to `place`, call this object in each recurrent layer, and then call
    `finish`.
    """

    def __init__(self, cache: RecurrentCache, segments: Sequence[Segment]) -> None:
        self._cache = cache
        self._segments = segments
        self._stretches = cache.begin(segments)
        max_batched_tokens = CHUNK if cache.states.device.type != "cpu" else 0
        short_stretches = [stretch for stretch in self._stretches if stretch.end - stretch.first <= max_batched_tokens]
        single_stretch_groups = [
            [stretch] for stretch in self._stretches if stretch.end - stretch.first > max_batched_tokens
        ]
        self._groups = [_Group(cache, group) for group in (short_stretches, *single_stretch_groups) if group]
        self.tables = [table for group in self._groups for table in group.tables]

    def place(self, tables: Sequence[Tensor], places: Tensor | None = None) -> None:
        """Take the uploaded tables. `places` holds the new index of each token if the pass has reordered them."""
        remaining_tables = iter(tables)
        for group in self._groups:
            group.place([next(remaining_tables) for _ in group.tables], places)

    def __call__(self, layer: int, inputs: Tensor, convolve: Convolve) -> Tensor:
        """Map `inputs` [tokens, width] to [tokens, value_heads, value_dim]. `layer` counts only recurrent layers."""
        outputs = inputs.new_empty(len(inputs), self._cache.net.value_heads, self._cache.net.value_dim)
        for group in self._groups:
            group.run(layer, inputs, convolve, outputs)
        return outputs

    def finish(self) -> None:
        self._cache.finish(self._segments, self._stretches)
