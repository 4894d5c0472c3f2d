"""Block-sparse attention, as in Qwen4, on torch. It loops over the requests, on any device.

An *indexer* scores blocks of earlier positions with small keys, and each token attends only to its best blocks.
`config.IndexerConfig` has the formulas.

A decoding token reads only the blocks that it has selected. A prefill chunk, whose tokens all select differently, reads
the whole slot under a mask. Neither synchronises a GPU with the host.
"""

from collections.abc import Sequence
from functools import reduce
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from dspark.models.config import IndexerConfig
from dspark.models.engines.on_torch.attention import Attention
from dspark.models.engines.on_torch.kv_cache import KVCache
from dspark.models.engines.on_torch.layer_weights import LayerWeights
from dspark.models.engines.on_torch.masked import attend_masked
from dspark.models.engines.on_torch.operators import Norm
from dspark.models.engines.on_torch.ragged_attention import attend_together, attends_one_by_one
from dspark.models.engines.on_torch.rotation import RopeTable, rotate
from dspark.models.segments import Segment


class BlockIndexer:
    """One layer's indexer, without its cached keys."""

    def __init__(self, config: IndexerConfig, layer: int, weights: LayerWeights, rope: RopeTable) -> None:
        self.config = config
        self.layer = layer
        self.rope = rope
        self.query_norm = Norm(weights.take("indexer.q_norm"), weights.eps)
        self.key_norm = Norm(weights.take("indexer.k_norm"), weights.eps)
        self._projection = weights.linear("indexer.qk_proj")

    def project(self, x: Tensor) -> Tensor:
        """Return each token's raw queries and then its raw key, as [tokens, heads + 1, head_dim]."""
        return torch.unflatten(self._projection(x), 1, (-1, self.config.head_dim))

    def compute_queries(self, projected: Tensor, angles: tuple[Tensor, Tensor]) -> Tensor:
        return rotate(self.query_norm(projected[:, :-1]), *angles)

    def compute_block_keys(self, raw_keys: Tensor, first_block: int) -> Tensor:
        """Return the keys [blocks, head_dim] of consecutive blocks, from the raw keys of all their positions."""
        block_tokens = self.config.block_tokens
        raw_keys_by_block = torch.unflatten(raw_keys, 0, (-1, block_tokens)).float()
        means = reduce(torch.add, raw_keys_by_block.unbind(1)) / block_tokens
        blocks = torch.arange(first_block, first_block + len(means), device=means.device)
        normed = self.key_norm(means.to(raw_keys.dtype))
        return rotate(normed[:, None], *self.rope.at(blocks * block_tokens))[:, 0]


class BlockSelector(Protocol):
    """A function that stores the index keys of a pass in one layer, and returns that layer's sparse attention."""

    def __call__(self, indexer: BlockIndexer, projected: Tensor, angles: tuple[Tensor, Tensor]) -> Attention: ...


class SegmentSelector(NamedTuple):
    """The `BlockSelector` of the engine `torch`."""

    cache: KVCache
    segments: Sequence[Segment]

    def __call__(self, indexer: BlockIndexer, projected: Tensor, angles: tuple[Tensor, Tensor]) -> SparseAttention:
        lengths = [len(segment.tokens) for segment in self.segments]
        for segment, raw_keys in zip(self.segments, torch.split(projected[:, -1], lengths), strict=True):
            self._store(indexer, segment, raw_keys)
        return SparseAttention(indexer.config, self.cache, self.segments, indexer.compute_queries(projected, angles))

    def _store(self, indexer: BlockIndexer, segment: Segment, new_keys: Tensor) -> None:
        """Store raw keys, and the key of each block that they complete. Keys from rejected drafts are overwritten."""
        block_tokens = indexer.config.block_tokens
        raw_keys, block_keys = self.cache.index_keys(indexer.layer, segment.slot)
        end = segment.start + len(new_keys)
        raw_keys[segment.start : end] = new_keys
        first_block = segment.start // block_tokens
        end_block = end // block_tokens
        if first_block < end_block:
            completed_keys = raw_keys[first_block * block_tokens : end_block * block_tokens]
            block_keys[first_block:end_block] = indexer.compute_block_keys(completed_keys, first_block)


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
        is_visible = mark_visible(self._indexer, queries, block_keys, start)
        return torch.zeros_like(is_visible, dtype=self._cache.dtype).masked_fill_(~is_visible, -torch.inf)


def mark_visible(
    indexer: IndexerConfig, queries: Tensor, block_keys: Tensor, start: int, first_keys: Tensor | None = None
) -> Tensor:
    """Return which positions the tokens from `start` on attend to, as booleans [tokens, positions].

    With `first_keys`, a token neither sees the positions before its own, nor selects a block that lies before it.
    """
    block_tokens = indexer.block_tokens
    end = start + len(queries)
    positions = torch.arange(end, device=queries.device)
    is_visible = positions <= positions[start:, None]
    if first_keys is not None:
        is_visible &= positions >= first_keys[:, None]
    if (complete_blocks := end // block_tokens) > indexer.budget_blocks:
        is_incomplete = positions[:complete_blocks] >= (positions[start:, None] + 1) // block_tokens
        scores = _score_blocks(queries, block_keys[:complete_blocks]).masked_fill_(is_incomplete, -torch.inf)
        if first_keys is not None:
            scores.masked_fill_(positions[:complete_blocks] < first_keys[:, None] // block_tokens, -torch.inf)
        is_kept = is_incomplete.scatter(1, best_blocks(scores, indexer.budget_blocks), True)
        is_position_kept = is_kept[..., None].expand(-1, -1, block_tokens).flatten(1)
        is_visible[:, : complete_blocks * block_tokens] &= is_position_kept
    return is_visible


def _score_blocks(queries: Tensor, block_keys: Tensor) -> Tensor:
    """Return the score [tokens, blocks] of each block, in fp32."""
    return (queries.float() @ block_keys.float().T).relu_().sum(1)


def best_blocks(scores: Tensor, count: int) -> Tensor:
    """Return the `count` best blocks of each token. Unlike `topk`, a stable sort lets the lower block win a tie."""
    return scores.sort(dim=1, descending=True, stable=True).indices[:, :count]
