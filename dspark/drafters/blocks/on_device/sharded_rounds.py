"""Runs a block drafter on several GPUs with tensor parallelism.

Only rank 0, the *leader*, talks to the verifier and samples. It broadcasts each call of `BlockRounds` as a `_Plan`, and
all ranks execute it. Each rank computes the logits of a range of the vocabulary. The sampled tokens and each rank's top
logits are exchanged between the GPUs, without a copy to the host.
"""

from typing import Any, Literal

import numpy as np
import torch
from msgspec import Struct
from msgspec.msgpack import Decoder
from numpy.typing import NDArray
from torch import Tensor

from dspark.drafters.blocks.block_sizes import BlockSizes
from dspark.drafters.blocks.on_device.block_rounds import ROW_WORDS, BlockRounds
from dspark.drafters.blocks.on_torch.block_network import TorchBlockNetwork
from dspark.drafters.kind import GpuStepShape, LoadSettings
from dspark.drafters.proposer import Draw
from dspark.models.engines.on_cuda.attention_plan import Int64s
from dspark.sampling.device_rows import top_k_places
from dspark.sampling.target_shards import VocabularyShards


class _Plan(Struct, array_like=True):
    """A call of a `BlockRounds` method, with the bytes of its tables."""

    step: Literal["clear", "write", "stage", "propose"]
    integer_arguments: tuple[int, ...]
    rows: memoryview = memoryview(b"")
    taps: memoryview = memoryview(b"")
    records: memoryview = memoryview(b"")


class ShardedRounds(BlockRounds):
    """The `BlockRounds` of one rank in `loading.group`. An exception within a call ends the group."""

    def __init__(
        self,
        network: TorchBlockNetwork[Any],
        unsharded_sizes: BlockSizes,
        draft_ids: NDArray[np.int32],
        loading: LoadSettings,
    ) -> None:
        assert loading.group is not None
        group = self._group = loading.group
        self._local_ids = VocabularyShards.even(unsharded_sizes.draft_vocab_size, group.size).of(group.rank)
        super().__init__(network, unsharded_sizes, draft_ids, loading, self._local_ids.start)
        self.eager_reason = "the drafter is split over ranks, whose sums a graph would hide from the group's deadline"
        group.start()

    def follow(self) -> None:
        """Run the leader's plans until it stops. Raises GroupBrokenError."""
        with self._group.following(), torch.inference_mode():
            for plan in self._group.plans(Decoder(_Plan)):
                rows = np.frombuffer(plan.rows, np.int64).reshape(-1, ROW_WORDS)
                if len(rows):
                    self.taps.edit()[: len(rows)] = np.frombuffer(plan.taps, np.int16).reshape(len(rows), -1)
                match plan.step:
                    case "clear":
                        super().clear(*plan.integer_arguments)
                    case "write":
                        super().write(rows)
                    case "stage":
                        records = np.frombuffer(plan.records, np.int64).reshape(-1, self.record_words)
                        super().stage(rows, records, *plan.integer_arguments)
                    case "propose":
                        self._propose(GpuStepShape(*plan.integer_arguments), draw=None)

    def clear(self, slot: int) -> None:
        with self._group.together(_Plan("clear", (slot,))):
            super().clear(slot)

    def write(self, rows: Int64s) -> None:
        with self._group.together(_Plan("write", (), *self._list_row_bytes(rows))):
            super().write(rows)

    def stage(self, rows: Int64s, records: Int64s, batch: int) -> None:
        with self._group.together(_Plan("stage", (batch,), *self._list_row_bytes(rows), _as_bytes(records))):
            super().stage(rows, records, batch)

    def propose(self, shape: GpuStepShape, draw: Draw) -> None:
        with self._group.together(_Plan("propose", tuple(shape))):
            self._propose(shape, draw)

    def _list_row_bytes(self, rows: Int64s) -> tuple[memoryview, memoryview]:
        return _as_bytes(rows), _as_bytes(self.taps.edit()[: len(rows)])

    def _propose(self, shape: GpuStepShape, draw: Draw | None) -> None:
        """Run a round. Only the leader can `draw`, so every rank takes its tokens."""

        def draw_on_leader(local_logits: Tensor, index: int, forced_tokens: Tensor | None) -> Tensor:
            logits = self._gather_logits(local_logits.float(), shape)
            tokens = draw(logits, index, forced_tokens).float() if draw else logits.new_zeros(shape.batch)
            return self._group.sum_tensor(tokens).long()

        super().propose(shape, draw_on_leader)

    def _gather_logits(self, logits: Tensor, shape: GpuStepShape) -> Tensor:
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


def _as_bytes(table: NDArray[Any]) -> memoryview:
    return table.ravel().view(np.uint8).data
