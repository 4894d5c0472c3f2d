"""A block drafter's round on the devices of several ranks. The leader draws; peers only compute.

Each step is a plan that all ranks run. Drawn tokens and the best logits of each rank travel from device to device.
"""

from __future__ import annotations

from typing import Any, Literal

import numpy as np
import torch
from msgspec import Struct
from msgspec.msgpack import Decoder
from torch import Tensor

from dspark.drafters.blocks.on_device.block_steps import BlockSteps
from dspark.drafters.kind import Shape
from dspark.parallel.group import RankGroup
from dspark.sampling.device_rows import best_places
from dspark.sampling.target_shards import Shards


class _Plan(Struct, array_like=True):
    step: Literal["upload", "clear", "write", "first", "next"]
    numbers: tuple[int, ...]
    words: memoryview = memoryview(b"")


class ShardedSteps(BlockSteps):
    """The `BlockSteps` of one rank in a group. An exception within a step ends the group."""

    eager_because = "the drafter is split over ranks, whose sums a graph would hide from the group's deadline"

    def __init__(self, group: RankGroup, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._group = group
        self._local_ids = Shards.even(self.whole.draft_vocab_size, group.size).of(group.rank)
        group.start()

    def follow(self) -> None:
        """Run the leader's plans until it stops. Raises GroupBrokenError."""
        with self._group.following(), torch.inference_mode():
            for plan in self._group.plans(Decoder(_Plan)):
                if plan.step == "upload":
                    self.buffers.wait()  # a peer downloads nothing, so its last upload may still be running
                    self.buffers.sent(*plan.numbers)[:] = np.frombuffer(plan.words, np.int64)
                self._run(plan)

    def upload(self, batch: int, rows: int) -> None:
        self._lead(_Plan("upload", (batch, rows), self.buffers.sent(batch, rows).data.cast("B")))

    def clear(self, slot: int) -> None:
        self._lead(_Plan("clear", (slot,)))

    def write(self, count: int) -> None:
        self._lead(_Plan("write", (count,)))

    def first(self, shape: Shape) -> None:
        self._lead(_Plan("first", tuple(shape)))

    def next(self, shape: Shape) -> None:
        self._lead(_Plan("next", tuple(shape)))

    def _lead(self, plan: _Plan) -> None:
        with self._group.together(plan):
            self._run(plan)

    def _run(self, plan: _Plan) -> None:
        if plan.step not in ("first", "next"):
            getattr(super(), plan.step)(*plan.numbers)
        elif plan.step == "first":
            super().first(Shape(*plan.numbers))
        else:
            shape = Shape(*plan.numbers)
            buffers = self.buffers
            drawn = self._gathered(torch.cat([buffers.position, buffers.previous]).float())[0]
            buffers.position.copy_(drawn[:1])
            buffers.previous.copy_(drawn[1:])
            super().next(shape)

    def _favoured(self, logits: Tensor, places: Tensor, bonuses: Tensor) -> Tensor:
        return super()._favoured(logits, places - self._local_ids.start, bonuses)

    def _of_all_ranks(self, logits: Tensor, shape: Shape) -> Tensor:
        """`draft_shards.merge_best` of all requests: the best of every rank hold the best of all."""
        size = self._group.size
        vocab_size = self.whole.draft_vocab_size
        count = max(shape.width, 2)  # a nearly greedy text's confidence reads the second best
        if count >= vocab_size // size:
            whole = logits.new_zeros(shape.batch, vocab_size)
            whole[:, self._local_ids.start : self._local_ids.stop] = logits
            return self._group.sum_tensor(whole)
        # A NaN would not survive a selection, and the leader must refuse its row.
        logits = logits.nan_to_num(torch.inf, torch.inf, -torch.inf)
        places = best_places(logits, count)
        mine = torch.stack([(places + self._local_ids.start).float(), logits.gather(1, places)])
        ids, values = self._gathered(mine).permute(1, 2, 0, 3).flatten(2)
        return logits.new_full((shape.batch, vocab_size), -torch.inf).scatter_(1, ids.long(), values)

    def _gathered(self, mine: Tensor) -> Tensor:
        """The float32 tensors of all ranks, by the collective that a network uses too. Ids are exact in them."""
        parts = mine.new_zeros(self._group.size, *mine.shape)
        parts[self._group.rank] = mine
        return self._group.sum_tensor(parts)
