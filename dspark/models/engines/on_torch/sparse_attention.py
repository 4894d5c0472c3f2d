"""Block-sparse attention, as in Qwen4, on torch. It loops over the requests, on any device.

An *indexer* scores blocks of earlier positions with small keys, and each token attends only to its best blocks.
`config.IndexerConfig` has the formulas. A *segment* is one request's new tokens, and a *slot* is its KV cache.

A decoding token reads only the blocks that it has selected. A prefill chunk, whose tokens all select differently, reads
the whole slot under a mask. Neither synchronises a GPU with the host.
"""

from collections.abc import Sequence
from functools import reduce

import torch
from torch import Tensor

from dspark.models.config import IndexerConfig
from dspark.models.engines.on_torch.kv_cache import KVCache
from dspark.models.engines.on_torch.layer_weights import LayerWeights
from dspark.models.engines.on_torch.masked import attend_masked
from dspark.models.engines.on_torch.ragged_attention import attend_together, attends_one_by_one
from dspark.models.engines.on_torch.rotation import RopeTable, rotate
from dspark.models.segments import Segment


class BlockIndexer:
    def __init__(self, indexer: IndexerConfig, layer: int, weights: LayerWeights, rope: RopeTable) -> None:
        self._indexer = indexer
        self._layer = layer
        self._rope = rope
        self._projection = weights.linear("indexer.qk_proj")
        self._q_norm = weights.norm("indexer.q_norm")
        self._k_norm = weights.norm("indexer.k_norm")

    def __call__(
        self, x: Tensor, angles: tuple[Tensor, Tensor], cache: KVCache, segments: Sequence[Segment]
    ) -> SparseAttention:
        """Store the index keys of the layer's input `x`, and return the attention for its tokens."""
        projected = torch.unflatten(self._projection(x), 1, (-1, self._indexer.head_dim))  # the queries, then one key
        lengths = [len(segment.tokens) for segment in segments]
        for segment, raw_keys in zip(segments, torch.split(projected[:, -1], lengths), strict=True):
            self._store(cache, segment, raw_keys)
        queries = rotate(self._q_norm(projected[:, :-1]), *angles)
        return SparseAttention(self._indexer, cache, segments, queries)

    def _store(self, cache: KVCache, segment: Segment, new_keys: Tensor) -> None:
        """Store raw keys, and the key of each block that they complete. Keys from rejected drafts are overwritten."""
        block_tokens = self._indexer.block_tokens
        raw_keys, block_keys = cache.index_keys(self._layer, segment.slot)
        end = segment.start + len(new_keys)
        raw_keys[segment.start : end] = new_keys
        completed_blocks = slice(segment.start // block_tokens, end // block_tokens)
        if completed_blocks.start == completed_blocks.stop:
            return
        raw_keys_by_block = torch.unflatten(raw_keys, 0, (-1, block_tokens))[completed_blocks].float()
        means = reduce(torch.add, raw_keys_by_block.unbind(1)) / block_tokens
        block_indices = torch.arange(completed_blocks.start, completed_blocks.stop, device=cache.device)
        normed = self._k_norm(means.to(cache.dtype))
        block_keys[completed_blocks] = rotate(normed[:, None], *self._rope.at(block_indices * block_tokens))[:, 0]


class SparseAttention:
    """The `Attention` of one layer in one pass. `index_queries` [rows, heads, head_dim] are in the segments' order."""

    def __init__(
        self, indexer: IndexerConfig, cache: KVCache, segments: Sequence[Segment], index_queries: Tensor
    ) -> None:
        self._indexer = indexer
        self._cache = cache
        self._segments = segments
        self._index_queries = index_queries

    def __call__(self, layer: int, q: Tensor, new: tuple[Tensor, Tensor] | None, sinks: Tensor | None) -> Tensor:
        assert new is not None
        cache = self._cache
        q = torch.unflatten(q, 1, (-1, cache.kinds[layer].group))
        outputs = []
        rows = slice(0)
        for segment in self._segments:
            rows = slice(rows.stop, rows.stop + len(segment.tokens))
            slot = slice(segment.slot, segment.slot + 1)
            end = segment.start + len(segment.tokens)
            keys = cache.keys[layer][slot, :, :end]
            values = cache.values[layer][slot, :, :end]
            keys[0, :, segment.start :], values[0, :, segment.start :] = (part[rows].transpose(0, 1) for part in new)
            _, block_keys = cache.index_keys(layer, segment.slot)
            if attends_one_by_one(cache, segment):
                for position, row in enumerate(range(rows.start, rows.stop), segment.start):
                    visible = self._visible_positions(self._index_queries[row : row + 1], block_keys, position)
                    query = q[row : row + 1].clone()  # the last bit of a matmul depends on its input's alignment
                    outputs.append(attend_masked(query, keys[:, :, visible], values[:, :, visible], None, sinks=sinks))
            else:
                mask = self._build_mask(self._index_queries[rows], block_keys, segment.start).repeat(q.shape[2], 1)
                outputs.append(attend_together(q[rows], keys, values, mask, sinks))
        return torch.cat(outputs).flatten(1)

    def _visible_positions(self, query: Tensor, block_keys: Tensor, position: int) -> Tensor | slice:
        """Return the positions that the token at `position` attends to, in ascending order."""
        block_tokens = self._indexer.block_tokens
        complete_blocks = (position + 1) // block_tokens
        if complete_blocks <= self._indexer.budget_blocks:
            return slice(position + 1)
        scores = _score_blocks(query.clone(), block_keys[:complete_blocks])
        blocks = best_blocks(scores, self._indexer.budget_blocks)[0].sort().values
        selected_positions = blocks[:, None] * block_tokens + torch.arange(block_tokens, device=query.device)
        tail_positions = torch.arange(complete_blocks * block_tokens, position + 1, device=query.device)
        return torch.cat([selected_positions.flatten(), tail_positions])

    def _build_mask(self, queries: Tensor, block_keys: Tensor, start: int) -> Tensor:
        """Return what is added to the attention scores of the tokens from `start` on, as [tokens, positions]."""
        block_tokens = self._indexer.block_tokens
        end = start + len(queries)
        positions = torch.arange(end, device=queries.device)
        is_visible = positions <= positions[start:, None]
        if (complete_blocks := end // block_tokens) > self._indexer.budget_blocks:
            is_incomplete = positions[:complete_blocks] >= (positions[start:, None] + 1) // block_tokens
            scores = _score_blocks(queries, block_keys[:complete_blocks]).masked_fill_(is_incomplete, -torch.inf)
            is_kept = is_incomplete.scatter(1, best_blocks(scores, self._indexer.budget_blocks), True)
            is_position_kept = is_kept[..., None].expand(-1, -1, block_tokens).flatten(1)
            is_visible[:, : complete_blocks * block_tokens] &= is_position_kept
        return torch.zeros_like(is_visible, dtype=self._cache.dtype).masked_fill_(~is_visible, -torch.inf)


def _score_blocks(queries: Tensor, block_keys: Tensor) -> Tensor:
    """Return the score [tokens, blocks] of each block, in fp32."""
    return (queries.float() @ block_keys.float().T).relu_().sum(1)


def best_blocks(scores: Tensor, count: int) -> Tensor:
    """Return the `count` best blocks of each token. Unlike `topk`, a stable sort lets the lower block win a tie."""
    return scores.sort(dim=1, descending=True, stable=True).indices[:, :count]
