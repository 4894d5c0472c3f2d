"""The proposer of a DSpark or DFlash drafter, whose contexts are in the paged KV cache.

A *block* is the anchor and mask tokens. Its keys and values go to the positions after the context, where
`write_context` overwrites them before another block reads them. `drafters.proposer` describes the methods.
"""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from dspark.drafters.blocks.on_device.proposer import BlockProposer
from dspark.drafters.blocks.on_device.repetition import RepetitionBonus
from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork
from dspark.drafters.proposer import Text, reserve_chains
from dspark.models.engines.on_cuda import trial
from dspark.models.engines.on_cuda.attention_plan import HeadSizes
from dspark.models.engines.on_cuda.paged_attention import KeyRange, LayerPages, PagedAttention
from dspark.models.engines.on_cuda.paged_batch import PagedBatch, PagedTokens, SegmentArrays
from dspark.models.engines.on_cuda.paged_cache import KvShape, PagedKVCache
from dspark.models.engines.on_cuda.sizes import pad_count


class PagedBlockProposer(BlockProposer[DrafterNetwork]):
    """The proposer of a `network` that has `paged_operators`.

    It reads the last `draft_window` tokens of a text, or all if that is None.
    """

    def __init__(
        self, network: DrafterNetwork, draft_ids: Tensor, bonus: RepetitionBonus | None, draft_window: int | None = None
    ) -> None:
        super().__init__(network, draft_ids, bonus)
        config = network.config
        self.kv_shapes = [KvShape(config.layers, config.kv_heads, config.head_dim)]
        self.tap_layers: Sequence[int] = config.target_layer_ids
        assert network.paged_operators is not None
        self._operators = network.paged_operators
        self._draft_window = draft_window or 0
        self._staged_rows = config.block_rows

    def attach(self, cache: PagedKVCache, max_pass_tokens: int) -> None:
        super().attach(cache, max_pass_tokens)
        config = self._network.config
        sizes = HeadSizes(config.heads, config.kv_heads, config.head_dim)
        self._batch = PagedBatch([sizes], pad_count(cache.padding_slot) * config.block_rows, cache.device)
        if self._operators.uses_kernels:
            trial.compile_sizes(lambda token_count: self._run_on_padding(min(token_count, max_pass_tokens)))

    def _run_on_padding(self, token_count: int) -> None:
        config = self._network.config
        batch = PagedBatch([], token_count, self._cache.device)
        batch.stage(self._cache, SegmentArrays.of([]), token_count)
        self.write_context(batch.read(token_count), self._network.embed.new_zeros(token_count, config.tap_width))
        if self._network.is_sharded:  # its ranks have not started, and compile the rest in their first rounds
            return
        request_count = max(1, min(token_count, self._batch.max_tokens) // config.block_rows)
        self.stage([], request_count, 1)
        self.propose(request_count, 1, lambda logits, index, forced_tokens: self._batch.ids[:request_count])

    def stage(self, texts: Sequence[Text], padded_count: int, depth: int) -> None:
        config = self._network.config
        block_rows = config.block_rows
        anchors = reserve_chains(self._cache, texts, block_rows)
        ids = np.full((len(texts), block_rows), config.mask_token_id)
        ids[:, 0] = anchors.ids
        blocks = anchors._replace(token_counts=np.full(len(texts), block_rows), ids=ids.ravel())
        window = min(filter(None, (self._draft_window, config.sliding_window)), default=0)
        self._batch.stage(self._cache, blocks, padded_count * block_rows, window=window)

    def _run_blocks(self, padded_count: int) -> tuple[PagedTokens, Tensor]:
        config = self._network.config
        tokens = self._batch.read(padded_count * config.block_rows)
        ids, positions = (rows.view(padded_count, -1) for rows in (tokens.ids, tokens.positions))
        hidden = self._network.backbone(ids, positions, self._make_attention(tokens, positions))
        return tokens, hidden[:, config.first_row :]

    def _store_context(self, tokens: PagedTokens, taps: Tensor) -> None:
        self._network.store_context(taps, self._make_attention(tokens, tokens.positions[:, None]))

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
