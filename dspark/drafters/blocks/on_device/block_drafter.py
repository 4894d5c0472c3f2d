"""The host's part of a block drafter on a device: it puts taps and texts into the buffers of the next upload."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray

from dspark.drafters.blocks.drafter import BlockTexts
from dspark.drafters.blocks.history import UNKNOWN
from dspark.drafters.blocks.on_device.block_steps import (
    ANCHOR,
    COLD,
    END,
    ROW_POSITION,
    ROW_SLOT,
    ROW_TAPS,
    ROWS,
    SLOT,
    TEXT,
    BlockSteps,
)
from dspark.drafters.kind import Chain, Shape
from dspark.drafters.round_buffers import SHORTEST_SPAN, doublings, rounded_up
from dspark.models.segments import Taps

_BF16_ONE = 0x3F80


class DeviceBlockDrafter(BlockTexts):
    """A `DeviceDrafter`. Taps wait in the buffer for the next round, unless it is full or the worker idle."""

    def __init__(self, steps: BlockSteps, draft_ids: NDArray[np.int32], length: int) -> None:
        super().__init__(draft_ids, steps.spare, copy=steps.searched > 0)
        self.buffers = steps.buffers
        self.first = steps.first
        self.next = steps.next
        self.eager_because = steps.eager_because
        self._steps = steps
        self._tail = steps.whole.tail
        self.spans = [length] if self._tail and self._tail <= SHORTEST_SPAN else doublings(SHORTEST_SPAN, length)
        self._rows = steps.buffers.host_rows
        self._waiting = 0
        self._taps = self._rows[:, ROW_TAPS:].view(np.uint16)[:, : steps.whole.tap_width]

    @torch.inference_mode()
    def move(self, slot: int, start: int) -> None:
        super().move(slot, start)
        slots = self._rows[: self._waiting, ROW_SLOT]
        slots[slots == slot] = self._steps.spare
        self._steps.clear(slot)

    def add_taps(self, slot: int, first: int, taps: Taps) -> None:
        self._ends[slot] = first + len(taps)
        end = self._ends[slot] - self._starts[slot]
        if self._tail:
            taps = taps[-self._tail :]
            if len(taps) + np.count_nonzero(self._rows[: self._waiting, ROW_SLOT] == slot) > self._tail:
                self.catch_up()
        while len(taps):
            if self._waiting == len(self._rows):
                self.catch_up()
            count = min(len(taps), len(self._rows) - self._waiting)
            place = slice(self._waiting, self._waiting + count)
            self._taps[place] = taps[:count]
            self._rows[place, ROW_SLOT] = slot
            self._rows[place, ROW_POSITION] = range(end - len(taps), end - len(taps) + count)
            self._waiting = place.stop
            taps = taps[count:]

    @torch.inference_mode()
    def catch_up(self) -> bool:
        count = self._waiting
        self._waiting = 0
        if count:
            self._steps.upload(0, count)
            self.buffers.wait()  # the next rows go into the same buffer
            self._steps.write(count)
        return count > 0

    def ready(self, chains: Sequence[Chain]) -> list[bool]:
        return [True] * len(chains)

    def stage(self, chains: Sequence[Chain], batch: int) -> int:
        if self._waiting > self._steps.rows_of_round(batch):
            self.catch_up()
        _, records = self.buffers.host_records(batch)
        records[:, :TEXT] = (self._steps.spare, 0, 0, 0, self._waiting)
        records[:, TEXT:] = UNKNOWN
        for record, chain in zip(records, chains, strict=False):
            start = self._starts[chain.slot]
            end = self._ends[chain.slot]
            record[[SLOT, END, ANCHOR, COLD]] = chain.slot, end - start, chain.tokens[0], chain.policy.cold
            if (history := self._histories.get(chain.slot)) is not None:
                history.record(end, chain.tokens)
                text = history.last(self._steps.searched)
                record[len(record) - len(text) :] = text
        return rounded_up(int(records[:, END].max()), self.spans)

    def rehearse(self, shape: Shape, random: np.random.Generator) -> None:
        _, records = self.buffers.host_records(shape.batch)
        for slot in range(shape.batch):
            self._steps.clear(slot)
        self._waiting = shape.batch
        self._rows[: shape.batch, ROW_SLOT] = range(shape.batch)
        self._rows[: shape.batch, ROW_POSITION] = 0
        self._taps[: shape.batch] = _BF16_ONE - random.integers(0, 512, self._taps[: shape.batch].shape)
        records[:, ANCHOR:] = random.choice(self.draft_ids[:8], records[:, ANCHOR:].shape)
        records[:, SLOT] = range(shape.batch)
        records[:, ROWS] = self._waiting
        records[:, END] = random.integers(1, shape.span + 1, shape.batch)
        records[:, COLD] = random.integers(0, 2, shape.batch)

    def upload(self, batch: int) -> None:
        rows = self._waiting
        self._waiting = 0
        self._steps.upload(batch, rows)

    def took(self, chain: Chain, drafts: Sequence[int]) -> int:
        return chain.depth
