"""A DSpark or DFlash drafter inside the round. `proposer` describes the methods.

One pass over a *block*, which is the anchor and mask tokens, gives the base logits of all drafts. The block's keys and
values go to the positions after the context, where `write_context` overwrites them before another block reads them.
"""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork
from dspark.drafters.in_round.proposer import Draw, Text
from dspark.drafters.in_round.repetition import RepetitionBonus
from dspark.models.engines.on_cuda import trial
from dspark.models.engines.on_cuda.attention_plan import HeadSizes
from dspark.models.engines.on_cuda.paged_attention import KeyRange, LayerPages, PagedAttention
from dspark.models.engines.on_cuda.paged_batch import PagedBatch, PagedTokens, SegmentArrays
from dspark.models.engines.on_cuda.paged_cache import KvShape, PagedKVCache
from dspark.models.engines.on_cuda.sizes import pad_count


class BlockProposer:
    """A `Proposer` for a block drafter's `network`, whose logits stand for the target's `draft_ids`.

    It reads the last `draft_window` tokens of a text, or all if that is None. With `favours_repetition`, the token that
    followed the last n-gram earlier in the text gets a logit bonus.
    """

    def __init__(
        self,
        network: DrafterNetwork,
        draft_ids: Tensor,
        draft_window: int | None,
        *,
        favours_repetition: bool,
    ) -> None:
        config = network.config
        self.kv_shapes: Sequence[KvShape] = [KvShape(config.layers, config.kv_heads, config.head_dim)]
        self.tap_layers: Sequence[int] = config.target_layer_ids
        self.draft_ids: Tensor | None = draft_ids
        self._network = network
        assert network.paged_operators is not None
        self._operators = network.paged_operators
        self._draft_window = draft_window or 0
        self._favours_repetition = favours_repetition

    def attach(self, cache: PagedKVCache, max_pass_tokens: int) -> None:
        config = self._network.config
        self._cache = cache
        sizes = HeadSizes(config.heads, config.kv_heads, config.head_dim)
        self._batch = PagedBatch([sizes], pad_count(cache.padding_slot) * config.block_rows, cache.device)
        self._bonus = None
        if self._favours_repetition:
            assert self.draft_ids is not None
            self._bonus = RepetitionBonus(cache, self.draft_ids, config.vocab_size, self._operators.uses_kernels)
        if self._operators.uses_kernels:
            trial.compile_sizes(self._run_on_padding)

    def _run_on_padding(self, token_count: int) -> None:
        config = self._network.config
        batch = PagedBatch([], token_count, self._cache.device)
        batch.stage(self._cache, SegmentArrays.of([]), token_count)
        self.write_context(batch.read(token_count), self._network.embed.new_zeros(token_count, config.tap_width))
        request_count = max(1, min(token_count, self._batch.max_tokens) // config.block_rows)
        self.stage([], request_count, 1)
        self.propose(request_count, 1, lambda logits, index, forced_tokens: self._batch.ids[:request_count])

    def add_request(self, text: Text, *, is_nearly_greedy: bool) -> None:
        if self._bonus is not None:
            self._bonus.add_request(text.slot, text.tokens, is_nearly_greedy=is_nearly_greedy)

    def stage(self, texts: Sequence[Text], padded_count: int, depth: int) -> None:
        config = self._network.config
        block_rows = config.block_rows
        for slot, _, anchor_position in texts:
            self._cache.reserve(slot, anchor_position, anchor_position + block_rows)
        rows = [(slot, anchor_position, tokens[-1]) for slot, tokens, anchor_position in texts]
        slots, anchor_positions, anchors = np.array(rows, np.int64).reshape(-1, 3).T
        ids = np.full((len(texts), block_rows), config.mask_token_id)
        ids[:, 0] = anchors
        blocks = SegmentArrays(slots, anchor_positions, np.full(len(texts), block_rows), ids.ravel())
        window = min(filter(None, (self._draft_window, config.sliding_window)), default=0)
        self._batch.stage(self._cache, blocks, padded_count * block_rows, window=window)

    def propose(self, padded_count: int, depth: int, draw: Draw) -> list[Tensor]:
        network = self._network
        config = network.config
        tokens = self._batch.read(padded_count * config.block_rows)
        ids, positions, slots = (rows.view(padded_count, -1) for rows in (tokens.ids, tokens.positions, tokens.slots))
        attention = self._make_attention(tokens, positions)
        # By index and then by request, so that the logits of one index are contiguous.
        hidden = network.backbone(ids, positions, attention)[:, config.first_row :]
        hidden = hidden[:, :depth].transpose(0, 1).contiguous()
        base_logits = network.base_logits(hidden)
        chain = [ids[:, 0].contiguous()]
        state = None
        for index in range(depth):
            logits, state = network.condition_on_previous(base_logits[index], hidden[index], chain[-1], state)
            forced_tokens = self._bonus.add(logits, slots, positions, chain[-1], index) if self._bonus else None
            chain.append(draw(logits, index, forced_tokens))
        return chain[1:]

    def write_context(self, tokens: PagedTokens, taps: Tensor) -> None:
        network = self._network
        attention = self._make_attention(tokens, tokens.positions[:, None])
        network.store_context(taps.to(network.dtype), attention)
        if self._bonus is not None:
            self._bonus.record(tokens)

    def keep(self, slot: int, length: int) -> None:
        """Do nothing, since only `write_context` writes entries that stay."""

    def catch_up(self, texts: Sequence[Text]) -> None:
        """Do nothing, since `write_context` leaves no token out."""

    def _make_attention(self, tokens: PagedTokens, positions: Tensor) -> PagedAttention:
        """Return the attention of blocks whose tokens have these `positions` [requests, block rows]."""
        config = self._network.config
        keys_by_kind: dict[tuple[int, bool], KeyRange] = {}

        def find_keys(layer: int) -> KeyRange:
            kind = config.windows[layer] if config.windows else 0, layer in config.causal
            if kind not in keys_by_kind:
                keys_by_kind[kind] = self._find_keys(positions, *kind)
            return keys_by_kind[kind]

        def find_pages(layer: int) -> LayerPages:
            return LayerPages(self._cache.networks[-1][layer])

        scale = 1.0 if config.gemma else None
        return PagedAttention(self._operators, self._cache, tokens, find_pages, find_keys, scale)

    def _find_keys(self, positions: Tensor, window: int, is_causal: bool) -> KeyRange:
        """Return what the blocks attend to in a layer with this sliding `window`, which is 0 for none."""
        anchor_positions = positions[:, :1].expand_as(positions)
        last_keys = positions if is_causal else positions[:, -1:].expand_as(positions)
        first_keys = anchor_positions - self._draft_window if self._draft_window else torch.zeros_like(positions)
        if window and self._network.config.window_slides:
            first_keys = first_keys.maximum(positions - (window - 1))
            last_keys = last_keys.minimum(positions + (window - 1))
        elif window:
            first_keys = first_keys.maximum(anchor_positions - window)
        return first_keys.clamp(min=0).flatten(), last_keys.contiguous().flatten()
