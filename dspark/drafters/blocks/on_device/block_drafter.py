"""The CPU side of a DSpark or DFlash drafter on a GPU. `dspark.drafters.kind.DeviceDrafter` describes the methods.

`BlockSteps` computes on the GPU, and reads its inputs from fixed buffers, so that CUDA graphs can replay it. This file
fills the host copies of those buffers. They hold two tables:

- *context rows*, one for each committed token whose taps (the target's hidden states) are not yet in the KV cache;
- *records*, one for each request of the round, with its slot, its context length and its latest tokens.

Between rounds, the worker calls `add_taps`. In a round it calls `stage`, `upload` and `predict_first`, and then
`predict_next` for each further draft. A round therefore needs only one copy to the GPU.
"""

from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray

from dspark.drafters.blocks.drafter import BlockSlots
from dspark.drafters.blocks.history import UNKNOWN
from dspark.drafters.blocks.on_device.block_steps import (
    ANCHOR,
    CONTEXT_LENGTH,
    NEARLY_GREEDY,
    ROW_POSITION,
    ROW_SLOT,
    ROW_TAPS,
    SLOT,
    TEXT,
    UPLOADED_ROWS,
    BlockSteps,
)
from dspark.drafters.kind import DraftChain, GpuRoundShape
from dspark.drafters.round_buffers import SHORTEST_SPAN, bucket_sizes, rounded_up
from dspark.models.segments import Taps

_BF16_ONE = 0x3F80
"""The bits of 1.0 in bfloat16."""
_BF16_ONE_SIXTEENTH = 0x3D80
"""The bits of 1/16. Positive floats are ordered as their bits are, so the integers between these two mean 1/16 to 1."""


class DeviceBlockDrafter(BlockSlots):
    """A `DeviceDrafter` for contexts of up to `length` tokens.

    `spans` lists the context-length buckets, each of which gets its own CUDA graphs.
    """

    def __init__(self, steps: BlockSteps, draft_ids: NDArray[np.int32], length: int) -> None:
        super().__init__(draft_ids, slots=steps.padding_slot, favours_repetition=steps.searched_tokens > 0)
        self.buffers = steps.buffers
        self.predict_first = steps.predict_first
        self.predict_next = steps.predict_next
        self.eager_reason = steps.eager_reason
        self._steps = steps
        self._window_tokens = steps.unsharded_sizes.sliding_window
        """The sliding window of the drafter's attention, or None if it attends to its whole context."""
        if self._window_tokens and self._window_tokens <= SHORTEST_SPAN:
            # Attention then costs the same at every context length.
            self.spans = [length]
        else:
            self.spans = bucket_sizes(SHORTEST_SPAN, length)
        self._rows = steps.buffers.host_rows
        self._pending_rows = 0  # the number of context rows that wait for the next upload
        self._taps = self._rows[:, ROW_TAPS:].view(np.uint16)[:, : steps.unsharded_sizes.tap_width]

    @torch.inference_mode()
    def slide_window(self, slot: int, start: int) -> None:
        """Empty the slot, and begin its new context at position `start`. Its pending rows become padding."""
        super().slide_window(slot, start)
        slots = self._rows[: self._pending_rows, ROW_SLOT]
        slots[slots == slot] = self._steps.padding_slot
        self._steps.clear(slot)

    def add_taps(self, slot: int, first: int, taps: Taps) -> None:
        """Queue the taps of the positions from `first` on. They wait for the next round unless the buffer is full."""
        self._ends[slot] = first + len(taps)
        # `first`, `_starts` and `_ends` are positions in the text. KV cache positions count from the slot's start.
        context_length = self._ends[slot] - self._starts[slot]
        if self._window_tokens:
            taps = taps[-self._window_tokens :]
            # The KV cache is a ring buffer, so more than one window in an upload would write an entry twice.
            if len(taps) + np.count_nonzero(self._rows[: self._pending_rows, ROW_SLOT] == slot) > self._window_tokens:
                self.catch_up()
        while len(taps):
            if self._pending_rows == len(self._rows):
                self.catch_up()
            count = min(len(taps), len(self._rows) - self._pending_rows)
            new_rows = slice(self._pending_rows, self._pending_rows + count)
            self._taps[new_rows] = taps[:count]
            self._rows[new_rows, ROW_SLOT] = slot
            cache_position = context_length - len(taps)
            self._rows[new_rows, ROW_POSITION] = range(cache_position, cache_position + count)
            self._pending_rows = new_rows.stop
            taps = taps[count:]

    @torch.inference_mode()
    def catch_up(self) -> bool:
        """Write the pending rows into the KV cache outside a round, and return whether there were any."""
        count = self._pending_rows
        self._pending_rows = 0
        if count:
            self._steps.upload(batch=0, rows=count)
            self.buffers.wait()  # the next rows go into the same buffer
            self._steps.write(count)
        return count > 0

    def ready(self, chains: Sequence[DraftChain]) -> list[bool]:
        """Return which requests can get drafts. All can, because the round itself writes their pending rows."""
        return [True] * len(chains)

    def stage(self, chains: Sequence[DraftChain], batch: int) -> int:
        """Fill in one record for each chain, pad the records to `batch`, and return the context-length bucket."""
        if self._pending_rows > self._steps.max_context_rows(batch):
            self.catch_up()
        _, records = self.buffers.host_records(batch)
        # Every record starts as padding, which is an empty context in the spare slot.
        records[:, :TEXT] = 0
        records[:, SLOT] = self._steps.padding_slot
        records[:, UPLOADED_ROWS] = self._pending_rows
        records[:, TEXT:] = UNKNOWN
        for record, chain in zip(records, chains, strict=False):
            anchor_position = self._ends[chain.slot]
            record[SLOT] = chain.slot
            record[CONTEXT_LENGTH] = anchor_position - self._starts[chain.slot]
            record[ANCHOR] = chain.tokens[0]
            record[NEARLY_GREEDY] = chain.policy.nearly_greedy
            if (history := self._histories.get(chain.slot)) is not None:
                history.record(anchor_position, chain.tokens)
                text = history.last(self._steps.searched_tokens)
                record[len(record) - len(text) :] = text
        return rounded_up(int(records[:, CONTEXT_LENGTH].max()), self.spans)

    def stage_dummy_inputs(self, shape: GpuRoundShape, random: np.random.Generator) -> None:
        """Stage random requests with one context row each, for warm-up and graph capture."""
        _, records = self.buffers.host_records(shape.batch)
        for slot in range(shape.batch):
            self._steps.clear(slot)
        self._pending_rows = shape.batch
        self._rows[: shape.batch, ROW_SLOT] = range(shape.batch)
        self._rows[: shape.batch, ROW_POSITION] = 0
        taps = self._taps[: shape.batch]
        taps[:] = random.integers(_BF16_ONE_SIXTEENTH, _BF16_ONE, taps.shape)  # numpy has no bf16, so draw the bits
        records[:, ANCHOR:] = random.choice(self.draft_ids[:8], records[:, ANCHOR:].shape)
        records[:, SLOT] = range(shape.batch)
        records[:, UPLOADED_ROWS] = self._pending_rows
        records[:, CONTEXT_LENGTH] = random.integers(1, shape.span + 1, shape.batch)
        records[:, NEARLY_GREEDY] = random.integers(0, 2, shape.batch)

    def upload(self, batch: int) -> None:
        """Start the copy of the staged records and the pending rows to the GPU."""
        rows = self._pending_rows
        self._pending_rows = 0
        self._steps.upload(batch, rows)

    def record_drafts(self, chain: DraftChain, drafts: Sequence[int]) -> int:
        """Return how many drafts are valid. There is nothing to record, since drafts never enter this KV cache."""
        return chain.depth
