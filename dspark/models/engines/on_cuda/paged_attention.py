"""Attention over the paged KV cache, and the reference of the engine's operators in plain torch.

A slot's *block table* lists its pages.
"""

import math
from collections.abc import Callable, Container
from functools import cached_property, partial
from itertools import groupby
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.models.engines.on_cuda.gpu_ranks import route_alike
from dspark.models.engines.on_cuda.paged_batch import PagedTokens
from dspark.models.engines.on_cuda.paged_cache import PagedKVCache
from dspark.models.engines.on_cuda.sizes import PAGE_TOKENS
from dspark.models.engines.on_torch.coded.experts_on_torch import OneByOne
from dspark.models.engines.on_torch.operators import Operators
from dspark.models.engines.on_torch.routed_experts import ExpertWeights, RoutedExperts
from dspark.models.engines.shares import NetworkRanks

type KeyRange = tuple[Tensor, Tensor]
"""The first and the last position that each token of a pass attends to."""


class LayerPages(NamedTuple):
    """The pages that a layer attends to, and the index of its kind of heads in `PagedTokens.plans`."""

    pages: Tensor
    head_kind: int = 0


class PagedOperators(Operators):
    """The operators of a network with a paged KV cache, in plain torch. Their bits depend on the batch."""

    name = "torch"
    takes_all_formats = True
    can_capture = False
    """Whether a CUDA graph can capture them. These read the tokens' positions and experts on the host."""
    uses_kernels = False

    def routed_experts(
        self, weights: ExpertWeights, dtype: torch.dtype, ranks: NetworkRanks | None
    ) -> Callable[[Tensor, Tensor], Tensor]:
        return route_alike(RoutedExperts(weights, partial(_sum_experts, weights)), ranks)

    def attend_to_pages(self, queries: Tensor, attention: PagedAttention, layer: int, sinks: Tensor | None) -> Tensor:
        """Map `queries` [tokens, heads, head_dim] to [tokens, heads * head_dim], which is zero for any padding."""
        attended: Tensor = _attend_by_request(
            queries,
            attention.find_pages(layer).pages,
            attention.find_block_tables(layer),
            attention.tokens.slots,
            attention.find_keys(layer),
            attention.scale_for(queries),
            sinks,
        )
        return attended


@torch.overrides.wrap_torch_function(lambda weights, x, *others: (x,))
def _sum_experts(weights: ExpertWeights, x: Tensor, chosen: Tensor, routing_weights: Tensor) -> Tensor:
    count = weights.config.count

    def multiply(matrix: int, expert: int, inputs: Tensor) -> Tensor:
        return weights.projections[matrix].of_expert(expert, count)(inputs)

    return OneByOne(multiply, range(count), weights.gating)(x, chosen, routing_weights)


@torch.overrides.wrap_torch_function(lambda queries, *others: (queries,))
def _attend_by_request(
    queries: Tensor,
    pages: Tensor,
    block_tables: Tensor,
    slots: Tensor,
    keys: KeyRange,
    scale: float,
    sinks: Tensor | None,
) -> Tensor:
    first_keys, last_keys = keys
    host_first_keys = first_keys.tolist()
    host_last_keys = last_keys.tolist()
    attended = torch.zeros_like(queries)
    rows = slice(0)
    for slot, members in groupby(slots.tolist()):
        rows = slice(rows.stop, rows.stop + len(list(members)))
        if slot == len(block_tables) - 1:  # the padding
            continue
        positions = torch.arange(min(host_first_keys[rows]), max(host_last_keys[rows]) + 1, device=queries.device)
        entries = pages[block_tables[slot, positions // PAGE_TOKENS], :, :, positions % PAGE_TOKENS]
        entries = entries.permute(1, 2, 0, 3)[:, None]
        mask = (positions >= first_keys[rows, None]) & (positions <= last_keys[rows, None])
        if sinks is not None:  # one more key and value of zeros, whose score comes from the mask
            entries = F.pad(entries, (0, 0, 0, 1))
            scores = torch.where(mask, 0.0, -torch.inf).expand(len(sinks), -1, -1)
            mask = torch.cat([scores, sinks[:, None, None].expand(-1, len(mask), 1)], dim=2).to(queries.dtype)
        attended[rows] = F.scaled_dot_product_attention(
            queries[rows].transpose(0, 1)[None], entries[0], entries[1], mask, scale=scale, enable_gqa=True
        )[0].transpose(0, 1)
    return attended.flatten(1)


class PagedAttention:
    """The `Attention` of one pass of one network.

    `find_pages` returns a layer's pages, and `find_keys` what the tokens attend to there. `scale` multiplies the
    scores, and defaults to the usual head_dim ** -0.5. The pages of the `windowed_kinds` of heads are window pages.
    """

    def __init__(
        self,
        operators: PagedOperators,
        cache: PagedKVCache,
        tokens: PagedTokens,
        find_pages: Callable[[int], LayerPages],
        find_keys: Callable[[int], KeyRange],
        scale: float | None = None,
        *,
        windowed_kinds: Container[int] = (),
    ) -> None:
        self.cache = cache
        self.tokens = tokens
        self.find_pages = find_pages
        self.find_keys = find_keys
        self._operators = operators
        self._scale = scale
        self._windowed_kinds = windowed_kinds
        self._entries: dict[bool, tuple[Tensor, Tensor]] = {}
        """Each token's page and its offset in that page, by whether that is a window page."""

    def __call__(self, layer: int, q: Tensor, new: tuple[Tensor, Tensor] | None, sinks: Tensor | None) -> Tensor:
        if new is not None:
            self.store(layer, *new)
        return self._operators.attend_to_pages(q, self, layer, sinks)

    def store(self, layer: int, keys: Tensor, values: Tensor) -> None:
        """Write the tokens' keys and values [tokens, kv_heads, head_dim] to their pages."""
        is_windowed = self._is_windowed(layer)
        if is_windowed not in self._entries:
            positions = self.tokens.positions
            pages = self.find_block_tables(layer)[self.tokens.slots, positions // PAGE_TOKENS]
            self._entries[is_windowed] = pages.long(), positions % PAGE_TOKENS
        pages, offsets = self._entries[is_windowed]
        self.find_pages(layer).pages[pages, :, :, offsets] = torch.stack([keys, values], dim=1)

    def scale_for(self, queries: Tensor) -> float:
        return self._scale or 1 / math.sqrt(queries.shape[-1])

    def find_block_tables(self, layer: int) -> Tensor:
        """Return the block tables that index the layer's pages."""
        return self._window_tables if self._is_windowed(layer) else self.cache.block_tables

    def _is_windowed(self, layer: int) -> bool:
        return self.find_pages(layer).head_kind in self._windowed_kinds

    @cached_property
    def _window_tables(self) -> Tensor:
        assert self.cache.windows is not None
        return self.cache.windows.translate(self.cache.block_tables)


def causal_keys(positions: Tensor, window_of_layer: Callable[[int], int]) -> Callable[[int], KeyRange]:
    """Return the `find_keys` of a decoder. A layer's window includes the token itself, and 0 stands for none."""
    by_window: dict[int, KeyRange] = {}

    def find_keys(layer: int) -> KeyRange:
        window = window_of_layer(layer)
        if window not in by_window:
            first_keys = (positions - (window - 1)).clamp_(min=0) if window else torch.zeros_like(positions)
            by_window[window] = first_keys, positions
        return by_window[window]

    return find_keys
