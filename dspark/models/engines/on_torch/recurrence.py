"""Runs the tokens of a pass through the recurrent states of Gated DeltaNet layers, on torch.

A state cannot forget a rejected draft, so the stored state lags behind its sequence (`recurrent_cache`). Each segment
is therefore extended into a *stretch*, which begins with the earlier tokens that the state has not absorbed yet. The
new state is stored at the *rollback floor*, before any draft.

A CPU runs one stretch at a time. It runs tokens that could be drafts one by one, so that their bits do not depend on
what was drafted. A GPU runs all short stretches as one padded batch, without synchronising with the host.
"""

from collections.abc import Sequence
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor

from dspark.models.config import MAX_REPLAY_TOKENS
from dspark.models.engines.on_torch.delta_mixer import Convolve
from dspark.models.engines.on_torch.delta_rule import CHUNK, DeltaRuleRows, chunked, stepwise
from dspark.models.engines.on_torch.ragged_attention import STEPWISE_ROWS
from dspark.models.engines.on_torch.recurrent_cache import RecurrentCache, RecurrentSegmentWork


class _PaddedBatch:
    """Stretches that are computed as one padded batch.

    Each stretch gets one row of that batch: the convolution's earlier inputs, and then `_width` tokens. `tables` are
    index arrays, still on the host, that gather the batch's inputs and scatter its outputs.
    """

    def __init__(self, cache: RecurrentCache, stretches: Sequence[RecurrentSegmentWork]) -> None:
        self._cache = cache
        self._stretches = stretches
        self._history_tokens = cache.net.convolution - 1
        self._width = max(stretch.end - stretch.state_position for stretch in stretches)
        tables_by_stretch = [self._build_index_tables(index, stretch) for index, stretch in enumerate(stretches)]
        self.tables = [np.concatenate(parts, axis=1) for parts in zip(*tables_by_stretch, strict=True)]

    def _build_index_tables(self, stretch_index: int, stretch: RecurrentSegmentWork) -> list[np.ndarray]:
        """Return one stretch's part of the four `tables`.

        1. For each old input to read: its index in the batch, and in the ring buffer.
        2. For each new token: its index in the batch's inputs, in the pass, and in the batch's outputs.
        3. For each input to keep: its index in the batch, and in the ring buffer.
        4. The slot, the state's position, and the number of tokens that the state absorbs.
        """
        ring_rows = self._cache.ring_rows
        history_tokens = self._history_tokens
        rollback_floor = stretch.rollback_floor
        end = stretch.end
        input_offset = stretch_index * (history_tokens + self._width) + history_tokens - stretch.state_position
        old_positions = np.arange(max(stretch.state_position - history_tokens, 0), stretch.start)
        new_positions = np.arange(stretch.start, end)
        stored_positions = np.arange(max(rollback_floor - history_tokens, stretch.start), end)
        pass_indices = new_positions - stretch.start + stretch.row
        output_indices = new_positions - stretch.state_position + stretch_index * self._width
        return [
            np.stack([old_positions + input_offset, stretch.slot * ring_rows + old_positions % ring_rows]),
            np.stack([new_positions + input_offset, pass_indices, output_indices]),
            np.stack([stored_positions + input_offset, stretch.slot * ring_rows + stored_positions % ring_rows]),
            np.array([[stretch.slot], [stretch.state_position], [rollback_floor - stretch.state_position]]),
        ]

    def place(self, tables: Sequence[Tensor], new_indices: Tensor | None) -> None:
        """Take the uploaded `tables`, which `_build_index_tables` describes, as `Recurrence.place` does."""
        self._ring_reads, new_token_table, self._ring_writes, stretch_table = tables
        self._new_input_indices, rows, self._output_indices = new_token_table
        self._slots, state_positions, absorbed_counts = stretch_table
        self._rows = rows if new_indices is None else new_indices[rows]
        self._starts_from_zero = (state_positions == 0).view(-1, 1, 1, 1)
        token_indices = torch.arange(self._width, device=rows.device)[:, None]
        self._absorb_mask = (token_indices < absorbed_counts.view(-1, 1, 1, 1)).float()

    def run(self, layer: int, new_inputs: Tensor, convolve: Convolve, outputs: Tensor) -> None:
        states = self._cache.states[layer]
        stored_inputs = self._cache.inputs[layer]
        inputs = new_inputs.new_zeros(len(self._stretches) * (self._history_tokens + self._width), new_inputs.shape[1])
        inputs[self._ring_reads[0]] = stored_inputs[self._ring_reads[1]]
        inputs[self._new_input_indices] = new_inputs[self._rows]
        stored_inputs[self._ring_writes[1]] = inputs[self._ring_writes[0]]
        rows = convolve(inputs.view(len(self._stretches), -1, new_inputs.shape[1]))
        if new_inputs.device.type == "cpu":
            batch_outputs = _run_on_cpu(states, rows, *self._stretches)
        else:
            initial_states = states[self._slots].masked_fill_(self._starts_from_zero, 0)
            batch_outputs, states[self._slots] = chunked(initial_states, rows, self._absorb_mask)
        outputs[self._rows] = batch_outputs.transpose(1, 2).flatten(0, 1)[self._output_indices]


def _run_on_cpu(states: Tensor, rows: DeltaRuleRows, stretch: RecurrentSegmentWork) -> Tensor:
    """Run one stretch on a CPU. Which tokens go in chunks depends only on the segment, not on the state's lag."""
    end = stretch.end
    state = states[stretch.slot : stretch.slot + 1]
    outputs = []
    chunked_end = end - MAX_REPLAY_TOKENS if end - stretch.start > STEPWISE_ROWS else stretch.start
    chunked_range = stretch.start, chunked_end
    if not stretch.state_position:
        state.zero_()
    for begin, stop in pairwise(sorted({stretch.state_position, *chunked_range, stretch.rollback_floor, end})):
        piece = rows.cut(begin - stretch.state_position, stop - stretch.state_position)
        if begin == stretch.rollback_floor:  # the stored state must stay there
            state = state.clone()
        if (begin, stop) == chunked_range:
            piece_outputs, state[:] = chunked(state, piece)
        else:
            piece_outputs = stepwise(state, piece)
        outputs.append(piece_outputs)
    return outputs[0] if len(outputs) == 1 else torch.cat(outputs, 2)


class Recurrence:
    """The `RecurrentPass` over the `stretches` that `RecurrentCache.begin` has planned.

    Upload `tables` to the device, give them to `place`, and then call this object in each recurrent layer.
    """

    def __init__(self, cache: RecurrentCache, stretches: Sequence[RecurrentSegmentWork]) -> None:
        self._cache = cache
        max_batched_tokens = CHUNK if cache.states.device.type != "cpu" else 0
        short_stretches = [work for work in stretches if work.end - work.state_position <= max_batched_tokens]
        long_stretches = [work for work in stretches if work.end - work.state_position > max_batched_tokens]
        self._batches = [_PaddedBatch(cache, short_stretches)] if short_stretches else []
        self._batches += [_PaddedBatch(cache, [stretch]) for stretch in long_stretches]
        self.tables = [table for batch in self._batches for table in batch.tables]

    def place(self, tables: Sequence[Tensor], new_indices: Tensor | None = None) -> None:
        """Take the uploaded tables. `new_indices` holds the new index of each token if the pass has reordered them."""
        remaining_tables = iter(tables)
        for batch in self._batches:
            batch.place([next(remaining_tables) for _ in batch.tables], new_indices)

    def __call__(self, layer: int, inputs: Tensor, convolve: Convolve) -> Tensor:
        outputs = inputs.new_zeros(len(inputs), self._cache.net.value_heads, self._cache.net.value_dim)
        for batch in self._batches:
            batch.run(layer, inputs, convolve, outputs)
        return outputs
