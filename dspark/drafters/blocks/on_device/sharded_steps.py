"""Runs a DSpark or DFlash drafter on several GPUs with tensor parallelism.

Only rank 0, the *leader*, talks to the verifier and samples. It broadcasts each call of `BlockSteps` as a `_Plan`, and
all ranks execute it. Each rank computes the logits of a range of the vocabulary. The sampled tokens and each rank's top
logits are exchanged between the GPUs, without a copy to the host.
"""

from typing import Any, Literal

import numpy as np
import torch
from msgspec import Struct
from msgspec.msgpack import Decoder
from torch import Tensor

from dspark.drafters.blocks.on_device.block_steps import BlockSteps
from dspark.drafters.kind import GpuRoundShape
from dspark.parallel.group import RankGroup
from dspark.sampling.device_rows import top_k_places
from dspark.sampling.target_shards import VocabularyShards


class _Plan(Struct, array_like=True):
    """A call of a `BlockSteps` method. For an upload, `upload_bytes` holds the contents of the host buffer."""

    step: Literal["upload", "clear", "write", "first", "next"]
    integer_arguments: tuple[int, ...]
    upload_bytes: memoryview = memoryview(b"")


class ShardedSteps(BlockSteps):
    """The `BlockSteps` of one rank in a group. An exception within a step ends the group."""

    eager_reason = "the drafter is split over ranks, whose sums a graph would hide from the group's deadline"

    def __init__(self, group: RankGroup, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._group = group
        self._local_ids = VocabularyShards.even(self.unsharded_sizes.draft_vocab_size, group.size).of(group.rank)
        group.start()

    def follow(self) -> None:
        """Run the leader's plans until it stops. Raises GroupBrokenError."""
        with self._group.following(), torch.inference_mode():
            for plan in self._group.plans(Decoder(_Plan)):
                if plan.step == "upload":
                    self.buffers.wait()  # this rank never downloads, so its last upload may still be running
                    self.buffers.sent(*plan.integer_arguments)[:] = np.frombuffer(plan.upload_bytes, np.int64)
                self._run(plan)

    def upload(self, batch: int, rows: int) -> None:
        self._run_on_all_ranks(_Plan("upload", (batch, rows), self.buffers.sent(batch, rows).data.cast("B")))

    def clear(self, slot: int) -> None:
        self._run_on_all_ranks(_Plan("clear", (slot,)))

    def write(self, count: int) -> None:
        self._run_on_all_ranks(_Plan("write", (count,)))

    def predict_first(self, shape: GpuRoundShape) -> None:
        self._run_on_all_ranks(_Plan("first", tuple(shape)))

    def predict_next(self, shape: GpuRoundShape) -> None:
        self._run_on_all_ranks(_Plan("next", tuple(shape)))

    def _run_on_all_ranks(self, plan: _Plan) -> None:
        with self._group.together(plan):
            self._run(plan)

    def _run(self, plan: _Plan) -> None:
        if plan.step == "first":
            super().predict_first(GpuRoundShape(*plan.integer_arguments))
        elif plan.step == "next":
            shape = GpuRoundShape(*plan.integer_arguments)
            buffers = self.buffers
            # Only the leader has sampled, so every rank takes its position and tokens.
            position_and_tokens = self._all_gather(torch.cat([buffers.position, buffers.previous]).float())[0]
            buffers.position.copy_(position_and_tokens[:1])
            buffers.previous.copy_(position_and_tokens[1:])
            super().predict_next(shape)
        else:
            getattr(super(), plan.step)(*plan.integer_arguments)

    def _add_bonuses(self, logits: Tensor, logit_indices: Tensor, bonuses: Tensor) -> Tensor:
        return super()._add_bonuses(logits, logit_indices - self._local_ids.start, bonuses)

    def _gather_logits(self, logits: Tensor, shape: GpuRoundShape) -> Tensor:
        """Merge every rank's top-k logits, which include the global top-k. All other logits become -inf."""
        rank_count = self._group.size
        vocab_size = self.unsharded_sizes.draft_vocab_size
        top_k = max(shape.width, 2)  # a greedy request's confidence needs the second best logit
        if top_k >= vocab_size // rank_count:
            full_logits = logits.new_zeros(shape.batch, vocab_size)
            full_logits[:, self._local_ids.start : self._local_ids.stop] = logits
            return self._group.sum_tensor(full_logits)
        # Top-k would drop a NaN, so it becomes +inf, which makes the leader refuse the row.
        logits = logits.nan_to_num(torch.inf, torch.inf, -torch.inf)
        logit_indices = top_k_places(logits, top_k)
        local_top_k = torch.stack([(logit_indices + self._local_ids.start).float(), logits.gather(1, logit_indices)])
        ids, values = self._all_gather(local_top_k).permute(1, 2, 0, 3).flatten(2)
        return logits.new_full((shape.batch, vocab_size), -torch.inf).scatter_(1, ids.long(), values)

    def _all_gather(self, local: Tensor) -> Tensor:
        """Stack a float32 tensor from every rank, by an all-reduce over zeros. Token ids are exact in float32."""
        parts = local.new_zeros(self._group.size, *local.shape)
        parts[self._group.rank] = local
        return self._group.sum_tensor(parts)
