"""The CPU side of a worker's block drafter on a GPU. `dspark.drafters.kind.DeviceDrafter` describes the methods.

It keeps track of the slots, and fills the two tables of `block_rounds`: the *context rows*, whose taps (the target's
hidden states) wait for the next round, and a round's *records*.
"""

from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dspark.drafters.blocks.drafter import BlockSlots
from dspark.drafters.blocks.history import UNKNOWN
from dspark.drafters.blocks.on_device.block_rounds import ROW_POSITION, ROW_SLOT, ROW_WORDS, TEXT, BlockRounds
from dspark.drafters.kind import DraftChain, GpuStepShape, LoadSettings
from dspark.drafters.proposer import Draw
from dspark.models.engines.on_cuda.attention_plan import Int64s
from dspark.models.segments import Taps


class DeviceBlockDrafter(BlockSlots):
    """A `DeviceDrafter` whose rounds are one step, for a whole block."""

    def __init__(self, rounds: BlockRounds, draft_ids: NDArray[np.int32], loading: LoadSettings) -> None:
        super().__init__(draft_ids, loading.slots, favours_repetition=loading.favour_repetition)
        sizes = rounds.unsharded_sizes
        self.device = rounds.network.device
        self.slot_count = loading.slots
        self.tap_width = sizes.tap_width
        self.max_depth = sizes.block_size
        self.step_depths: Sequence[int] = (sizes.block_size,)
        self.uses_kernels = rounds.network.uses_kernels
        self.eager_reason = rounds.eager_reason
        self.estimate_confidences = rounds.estimate_confidences
        self._rounds = rounds
        self._window_tokens = sizes.sliding_window
        """The sliding window of the drafter's attention, or None if it attends to its whole context."""
        self._rows = np.empty((rounds.max_rows, ROW_WORDS), np.int64)
        self._pending_rows = 0  # the number of context rows that wait for the next upload

    @torch.inference_mode()
    def slide_window(self, slot: int, start: int) -> None:
        """Empty the slot, and begin its new context at position `start`. Its pending rows become padding."""
        super().slide_window(slot, start)
        slots = self._rows[: self._pending_rows, ROW_SLOT]
        slots[slots == slot] = self.slot_count
        self._rounds.clear(slot)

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
            self._rounds.taps.edit().view(np.uint16)[new_rows] = taps[:count]
            self._rows[new_rows, ROW_SLOT] = slot
            cache_position = context_length - len(taps)
            self._rows[new_rows, ROW_POSITION] = range(cache_position, cache_position + count)
            self._pending_rows = new_rows.stop
            taps = taps[count:]

    @torch.inference_mode()
    def catch_up(self) -> bool:
        """Write the pending rows into the KV cache outside a round, and return whether there were any."""
        rows = self._take_pending_rows()
        if len(rows):
            self._rounds.write(rows)
        return len(rows) > 0

    def ready(self, chains: Sequence[DraftChain]) -> list[bool]:
        """Return which requests can get drafts. All can, because the round itself writes their pending rows."""
        return [True] * len(chains)

    def stage(self, chains: Sequence[DraftChain], batch: int) -> None:
        if self._pending_rows > self._rounds.count_round_rows(batch):
            self.catch_up()
        records = np.full((len(chains), self._rounds.record_words), UNKNOWN, np.int64)
        for record, chain in zip(records, chains, strict=True):
            anchor_position = self._ends[chain.slot]
            context_length = anchor_position - self._starts[chain.slot]
            record[:TEXT] = chain.slot, context_length, chain.tokens[0], chain.policy.nearly_greedy
            if (history := self._histories.get(chain.slot)) is not None:
                history.record(anchor_position, chain.tokens)
                text = history.last(len(record) - TEXT)
                record[len(record) - len(text) :] = text
        self._rounds.stage(self._take_pending_rows(), records, batch)

    def propose(self, shape: GpuStepShape, drawn_count: Tensor, draw: Draw) -> None:
        self._rounds.propose(shape, draw)

    def record_drafts(self, chain: DraftChain, drafts: Sequence[int]) -> int:
        """Return how many drafts are valid. There is nothing to record, since drafts never enter this KV cache."""
        return chain.depth

    def _take_pending_rows(self) -> Int64s:
        rows = self._rows[: self._pending_rows]
        self._pending_rows = 0
        return rows
