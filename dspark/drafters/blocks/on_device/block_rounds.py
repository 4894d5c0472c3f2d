"""The GPU side of a worker's block drafter, which gives the drafter's proposer what a target's round would.

`block_drafter` calls it with two tables:

- *context rows*, with the slot and the position of each committed token whose `taps` (the target's hidden states) are
  not yet in the KV cache;
- *records*, one for each request of the round.
"""

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dspark.drafters.blocks import drafter as rules
from dspark.drafters.blocks.block_sizes import BlockSizes
from dspark.drafters.blocks.on_device.paged_proposer import PagedBlockProposer
from dspark.drafters.blocks.on_device.proposer import BlockProposer, OwnCacheProposer
from dspark.drafters.blocks.on_device.repetition import StagedRepetitionBonus
from dspark.drafters.blocks.on_device.slot_pages import SlotPages
from dspark.drafters.blocks.on_torch.block_network import TorchBlockNetwork
from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork
from dspark.drafters.kind import MAX_GPU_BATCH, GpuStepShape, LoadSettings
from dspark.drafters.proposer import Draw, Text
from dspark.models.engines.on_cuda.attention_plan import Int64s
from dspark.models.engines.on_cuda.mirror import MirroredTable
from dspark.models.engines.on_cuda.paged_batch import PagedBatch, SegmentArrays
from dspark.models.engines.on_cuda.sizes import pad_count

SLOT, CONTEXT_LENGTH, ANCHOR, NEARLY_GREEDY, TEXT = range(5)
"""The columns of a record. From TEXT on, they hold the end of the text, including the anchor."""
ROW_SLOT, ROW_POSITION, ROW_WORDS = range(3)
"""The columns of a context row, and then their number."""
MIN_UPLOAD_TOKENS = 256
"""The minimum capacity of an upload, in tokens of a prompt."""


class BlockRounds:
    """The rounds of this rank's shard `network`, whose logits begin at `first_logit` of the draft vocabulary."""

    def __init__(
        self,
        network: TorchBlockNetwork[Any],
        unsharded_sizes: BlockSizes,
        draft_ids: NDArray[np.int32],
        loading: LoadSettings,
        first_logit: int = 0,
    ) -> None:
        self.network = network
        self.unsharded_sizes = unsharded_sizes
        self.eager_reason: str | None = None
        device = network.device
        ids = torch.tensor(draft_ids, dtype=torch.int64, device=device)
        self._bonus = None
        if loading.favour_repetition:
            self._bonus = StagedRepetitionBonus(ids, unsharded_sizes.vocab_size, network.uses_kernels, first_logit)
        self._proposer: BlockProposer[Any]
        if isinstance(network, DrafterNetwork) and network.paged_operators:
            self._proposer = PagedBlockProposer(network, ids, self._bonus)
            if not network.paged_operators.can_capture:
                self.eager_reason = "the drafter runs on plain torch"
        else:
            self._proposer = OwnCacheProposer(network, ids, self._bonus)
        window = unsharded_sizes.sliding_window
        self._cache = SlotPages(
            self._proposer.kv_shapes, loading.slots, loading.max_context, window, device, network.dtype
        )
        self.max_rows = max(MIN_UPLOAD_TOKENS, self.count_round_rows(pad_count(min(loading.slots, MAX_GPU_BATCH))))
        self.taps = MirroredTable(self.max_rows, unsharded_sizes.tap_width, device, torch.int16)
        """The bits of each context row's taps in bf16, which the caller writes."""
        self._rows = PagedBatch([], self.max_rows, device)
        with torch.inference_mode():
            self._proposer.attach(self._cache, self.max_rows)
        self.record_words = TEXT + (self._bonus.text_tokens if self._bonus else 0)

    def count_round_rows(self, batch: int) -> int:
        """Return the most context rows that a round writes: each request's last anchor and accepted drafts."""
        return batch * (self.unsharded_sizes.block_size + 1)

    def clear(self, slot: int) -> None:
        self._proposer.add_request(Text(slot, (), 0), is_nearly_greedy=False)

    def write(self, rows: Int64s) -> None:
        """Write context rows into the KV cache, outside a round."""
        self._stage_rows(rows, len(rows))
        self._write_staged_rows(len(rows))

    def stage(self, rows: Int64s, records: Int64s, batch: int) -> None:
        """Upload a round's context rows and records, padded to `batch` requests."""
        self._stage_rows(rows, self.count_round_rows(batch))
        texts = [Text(slot, [anchor], length) for slot, length, anchor in records[:, :NEARLY_GREEDY].tolist()]
        self._proposer.stage(texts, batch, self.unsharded_sizes.block_size)
        if self._bonus is not None:
            self._bonus.stage(records[:, TEXT:], records[:, NEARLY_GREEDY])

    def propose(self, shape: GpuStepShape, draw: Draw) -> None:
        """Write the staged context rows into the KV cache, and draw the drafts."""
        self._write_staged_rows(self.count_round_rows(shape.batch))
        self._proposer.propose(shape.batch, shape.depth, draw)

    def estimate_confidences(
        self, indices: slice, logits: Tensor, forced_tokens: Tensor, are_nearly_greedy: Tensor
    ) -> Tensor:
        """Do what `DeviceDrafter.estimate_confidences` describes, by the rules of `blocks.drafter`."""
        hidden, previous_tokens = self._proposer.list_head_inputs(indices)
        head_logits = self.network.confidence_logits(hidden, torch.stack(previous_tokens))
        if head_logits is None:
            return logits.new_full(forced_tokens.shape, torch.inf)
        head_logits = head_logits.float()
        top_logits, second_logits = logits.topk(2).values.unbind(-1)
        greedy_logits = (
            rules.GREEDY_OFFSET
            + rules.GREEDY_HEAD_WEIGHT * head_logits
            + rules.GREEDY_LEAD_WEIGHT * (top_logits - second_logits).log1p()
        )
        confidence_logits = greedy_logits.where(are_nearly_greedy, head_logits)
        return confidence_logits.where(forced_tokens < 0, rules.FORCED_CONFIDENCE_LOGIT)

    def _stage_rows(self, rows: Int64s, padded_count: int) -> None:
        ones = np.ones(len(rows), np.int64)
        segments = SegmentArrays(rows[:, ROW_SLOT], rows[:, ROW_POSITION], ones, np.zeros_like(ones))
        self._rows.stage(self._cache, segments, padded_count)
        self.taps.upload(len(rows))

    def _write_staged_rows(self, count: int) -> None:
        self._proposer.write_context(self._rows.read(count), self.taps.on_device[:count].view(torch.bfloat16))
