"""Drafts with a small language model on a GPU, without synchronising with the host between drafts.

Each draft takes one pass, whose input is the token that the GPU has just sampled. The host cannot see when the drafts
become unlikely, so all passes of a round run, and the host drops unlikely drafts afterwards.

`dspark.drafters.kind.DeviceDrafter` describes the methods. A *chain* is one request's drafts, and starts at its last
committed token (the *anchor*). A *line* is one sequence in the KV cache. A *record* is a request's int64 inputs.
"""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from dspark.drafters.kind import DraftChain, GpuRoundShape
from dspark.drafters.round_buffers import SHORTEST_SPAN, RoundBuffers, bucket_sizes, rounded_up
from dspark.drafters.small_model import drafter as rules
from dspark.drafters.small_model.contexts import ModelContexts
from dspark.models.engines.on_torch.attention import even_attention
from dspark.models.engines.on_torch.kv_cache import KVCache
from dspark.models.engines.on_torch.target import TorchTarget

LINE, ANCHOR_POSITION, PREVIOUS_TOKEN, ANCHOR, NEARLY_GREEDY, DEPTH, RECORD_WORDS = range(7)
"""The columns of a request's record, and then their number. The anchor's predecessor may not be in the KV cache yet."""


class DeviceModelDrafter(rules.ModelDrafter):
    """A `DeviceDrafter` that drafts up to `depth` tokens a round, from the first `draft_vocab_size` token ids.

    Each of its `slots` holds `capacity` positions. One extra line of the KV cache takes the batch's padding.
    """

    works_ahead = False
    eager_reason = None
    prefill_chunk_tokens = rules.GPU_PREFILL_CHUNK_TOKENS

    def __init__(
        self, model: TorchTarget, draft_vocab_size: int, slots: int, capacity: int, stop_below: float, depth: int
    ) -> None:
        contexts = ModelContexts(model, slots, capacity, spare=1)
        description = model.description
        vocab_size, is_constant = description.vocab_size, description.has_constant_pass_time
        super().__init__(contexts, vocab_size, draft_vocab_size, stop_below, has_constant_pass_time=is_constant)
        self._network = model.network
        self._padding_line = slots
        self._cache: KVCache = self._contexts.cache
        self.buffers = RoundBuffers(model.network.device, slots, depth, draft_vocab_size, RECORD_WORDS)
        self.spans = bucket_sizes(SHORTEST_SPAN, capacity)
        self._calibrations = torch.tensor(
            [rules.SAMPLED_CALIBRATION, rules.GREEDY_CALIBRATION], device=self.buffers.device
        )

    def ready(self, chains: Sequence[DraftChain]) -> list[bool]:
        self.begin(chains)
        return list(map(self._fits, chains))

    def stage(self, chains: Sequence[DraftChain], batch: int) -> int:
        lines = self._contexts.rewind([chain.slot for chain in chains])
        _, records = self.buffers.host_records(batch)
        records[:] = self._padding_line, 0, 0, 0, 0, 1  # Padding is an empty text with a depth of 1.
        for record, chain, line in zip(records, chains, lines, strict=False):
            text = self._contexts.text(chain.slot)
            (anchor,) = self._embeddable(chain.tokens)
            depth = min(chain.depth, self._contexts.capacity - len(text))
            record[:] = line, len(text), text[-1] if text else anchor, anchor, chain.policy.nearly_greedy, depth
        return rounded_up(int((records[:, ANCHOR_POSITION] + records[:, DEPTH]).max()), self.spans)

    def stage_dummy_inputs(self, shape: GpuRoundShape, random: np.random.Generator) -> None:
        self._cache.clear(slice(shape.batch), slice(shape.span))
        _, records = self.buffers.host_records(shape.batch)
        records[:] = random.integers(0, len(self.draft_ids), records.shape)
        records[:, LINE] = range(shape.batch)
        records[:, DEPTH] = min(self.buffers.depth, shape.span - 1)
        records[:, ANCHOR_POSITION] = random.integers(1, shape.span - records[:, DEPTH] + 1)
        records[:, NEARLY_GREEDY] %= 2

    def upload(self, batch: int) -> None:
        self.buffers.upload(batch)

    def predict_first(self, shape: GpuRoundShape) -> None:
        _, records = self.buffers.records(shape.batch)
        positions = torch.stack([(records[:, ANCHOR_POSITION] - 1).clamp(min=0), records[:, ANCHOR_POSITION]], dim=1)
        self._run_pass(shape, records[:, LINE], records[:, PREVIOUS_TOKEN : ANCHOR + 1], positions)

    def predict_next(self, shape: GpuRoundShape) -> None:
        """Run the pass for the next draft. A chain that is shorter than the batch's longest continues as padding."""
        buffers = self.buffers
        _, records = self.buffers.records(shape.batch)
        growing_mask = buffers.position < records[:, DEPTH]
        positions = (records[:, ANCHOR_POSITION] + buffers.position) * growing_mask
        lines = records[:, LINE].where(growing_mask, self._padding_line)
        self._run_pass(shape, lines, buffers.previous[: shape.batch], positions[:, None])

    def record_drafts(self, chain: DraftChain, drafts: Sequence[int]) -> int:
        count = min(chain.depth, self._contexts.capacity - len(self._contexts.text(chain.slot)))
        self._contexts.record_computed(chain.slot, self._embeddable([*chain.tokens, *drafts][:count]))
        return count

    def _run_pass(self, shape: GpuRoundShape, lines: Tensor, tokens: Tensor, positions: Tensor) -> None:
        """Run the model at `positions` [requests, tokens], and write the output after each request's last token."""
        network = self._network
        buffers = self.buffers
        tokens_per_request = positions.shape[1]
        attention = even_attention(self._cache, lines, positions, shape.span)
        hidden = network.run_layers(tokens.flatten(), positions.flatten(), attention, ())[0]
        last_hidden = hidden[tokens_per_request - 1 :: tokens_per_request]
        logits = buffers.logits[: shape.batch].copy_(network.head(last_hidden)[0][:, : len(self.draft_ids)])
        # This is `rules.estimate_confidence_logit` for a whole batch.
        odds_against_top = (logits - logits.amax(1, keepdim=True)).exp_().sum(1) - 1
        log_odds = -odds_against_top.clamp(min=1e-9).log().clamp(-rules.MAX_LOG_ODDS, rules.MAX_LOG_ODDS)
        offset, slope = self._calibrations[buffers.records(shape.batch)[1][:, NEARLY_GREEDY]].unbind(1)
        buffers.confidence_logits[: shape.batch].copy_(offset + slope * log_odds)
