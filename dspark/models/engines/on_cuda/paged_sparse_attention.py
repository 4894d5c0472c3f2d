"""Qwen4's sparse attention over the paged KV cache, and its reference in plain torch."""

from collections.abc import Callable
from itertools import groupby
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.models.engines.on_cuda.index_pages import Addresses, IndexPages
from dspark.models.engines.on_cuda.paged_attention import PagedAttention, PagedOperators
from dspark.models.engines.on_cuda.sizes import PAGE_TOKENS
from dspark.models.engines.on_torch.sparse_attention import BlockIndexer, mark_visible


class PagedSelector(NamedTuple):
    """The `BlockSelector` of a pass, whose dense `attention` would see all positions."""

    operators: PagedOperators
    attention: PagedAttention
    find_index_pages: Callable[[int], IndexPages]

    def __call__(self, indexer: BlockIndexer, projected: Tensor, angles: tuple[Tensor, Tensor]) -> _SparseAttention:
        return _SparseAttention(self, indexer, projected, angles)


class _SparseAttention(PagedAttention):
    """One layer's attention in one pass. It stores keys and values as the dense attention does."""

    def __init__(
        self, selector: PagedSelector, indexer: BlockIndexer, projected: Tensor, angles: tuple[Tensor, Tensor]
    ) -> None:
        dense = selector.attention
        super().__init__(selector.operators, dense.cache, dense.tokens, dense.find_pages, dense.find_keys)
        self._index_pages = selector.find_index_pages(indexer.layer)
        self._indexer = indexer
        self._projected = projected
        self._angles = angles

    def __call__(self, layer: int, q: Tensor, new: tuple[Tensor, Tensor] | None, sinks: Tensor | None) -> Tensor:
        assert sinks is None
        if new is not None:
            self.store(layer, *new)
        addresses = self.cache.block_tables, self.tokens.slots, self.tokens.positions
        first_keys, _ = self.find_keys(layer)
        attend = self._attend_on_kernels if self._operators.uses_kernels else self._attend_on_torch
        return attend(q, self.find_pages(layer).pages, addresses, first_keys)

    def _attend_on_kernels(self, q: Tensor, pages: Tensor, addresses: Addresses, first_keys: Tensor) -> Tensor:
        from dspark.models.engines.on_cuda.kernels import block_selection, sparse_attention

        config = self._indexer.config
        scratch = self.cache.attention_scratch
        index_queries = block_selection.store_keys(self._projected, self._indexer, self._index_pages, addresses)
        block_pages = self._index_pages.blocks
        selected = block_selection.select(index_queries, config, block_pages, addresses, first_keys, scratch)
        scale = self.scale_for(q)
        attended: Tensor = sparse_attention.attend(q, config, selected, pages, addresses, first_keys, scale, scratch)
        return attended

    def _attend_on_torch(self, q: Tensor, pages: Tensor, addresses: Addresses, first_keys: Tensor) -> Tensor:
        index_inputs = self._indexer.compute_queries(self._projected, self._angles), self._projected[:, -1]
        attended: Tensor = _attend_by_request(
            q, index_inputs, self._indexer, self._index_pages, pages, addresses, first_keys, self.scale_for(q)
        )
        return attended


@torch.overrides.wrap_torch_function(lambda queries, *others: (queries,))
def _attend_by_request(
    queries: Tensor,
    index_inputs: tuple[Tensor, Tensor],
    indexer: BlockIndexer,
    index_pages: IndexPages,
    pages: Tensor,
    addresses: Addresses,
    first_keys: Tensor,
    scale: float,
) -> Tensor:
    """Store the index keys and attend, under a mask. `index_inputs` are the indexer's queries and raw keys."""
    index_queries, raw_keys = index_inputs
    block_tables, slots, token_positions = addresses
    host_positions = token_positions.tolist()
    attended: Tensor = torch.zeros_like(queries)
    rows = slice(0)
    for slot, members in groupby(slots.tolist()):
        rows = slice(rows.stop, rows.stop + len(list(members)))
        if slot == len(block_tables) - 1:  # the padding
            continue
        block_table = block_tables[slot]
        start = host_positions[rows.start]
        block_keys = _update_index_keys(indexer, index_pages, block_table, raw_keys[rows], start)
        mask = mark_visible(indexer.config, index_queries[rows], block_keys, start, first_keys[rows])
        positions = torch.arange(int(first_keys[rows].min()), mask.shape[1], device=queries.device)
        entries = pages[block_table[positions // PAGE_TOKENS], :, :, positions % PAGE_TOKENS]
        keys, values = entries.permute(1, 2, 0, 3)[:, None]
        attended[rows] = F.scaled_dot_product_attention(
            queries[rows].transpose(0, 1)[None], keys, values, mask[:, positions], scale=scale, enable_gqa=True
        )[0].transpose(0, 1)
    return attended.flatten(1)


def _update_index_keys(
    indexer: BlockIndexer, pages: IndexPages, block_table: Tensor, new_keys: Tensor, start: int
) -> Tensor:
    """Store one request's raw keys from `start` on, and its new block keys. Return all its block keys."""
    block_tokens = indexer.config.block_tokens
    half_dim = indexer.config.head_dim // 2
    raw_pages, block_pages = (each.view(len(each), 2, -1, half_dim) for each in pages)

    def locate(key_pages: Tensor, first: int, end: int) -> tuple[Tensor, slice, Tensor]:
        indices = torch.arange(first, end, device=block_table.device)
        return block_table[indices // key_pages.shape[2]], slice(None), indices % key_pages.shape[2]

    end = start + len(new_keys)
    raw_pages[locate(raw_pages, start, end)] = new_keys.reshape(-1, 2, half_dim)
    first_block = start // block_tokens
    end_block = end // block_tokens
    if first_block < end_block:
        completed_keys = raw_pages[locate(raw_pages, first_block * block_tokens, end_block * block_tokens)]
        block_keys = indexer.compute_block_keys(completed_keys.flatten(1), first_block)
        block_pages[locate(block_pages, first_block, end_block)] = block_keys.reshape(-1, 2, half_dim)
    return block_pages[locate(block_pages, 0, end_block)].flatten(1)
