"""Attention over the paged KV cache, and its reference in plain torch.

A *slot* is one request's part of the KV cache, and its *block table* lists its pages.
"""

from collections.abc import Callable
from functools import cached_property
from itertools import groupby

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.models.engines.on_cuda.paged_batch import PagedTokens
from dspark.models.engines.on_cuda.paged_cache import PagedKVCache
from dspark.models.engines.on_cuda.sizes import PAGE_TOKENS
from dspark.models.engines.on_torch.operators import Operators

type KeyRange = tuple[Tensor, Tensor]
"""The first and the last position that each token of a pass attends to."""


class PagedOperators(Operators):
    """The operators of a network with a paged KV cache, in plain torch. Their bits depend on the batch."""

    name = "torch"
    can_capture = False
    """Whether a CUDA graph can capture them. This attention reads the tokens' positions on the host."""
    uses_kernels = False

    def attend_to_pages(
        self, queries: Tensor, pages: Tensor, cache: PagedKVCache, tokens: PagedTokens, keys: KeyRange, scale: float
    ) -> Tensor:
        """Map `queries` [tokens, heads, head_dim] to [tokens, heads * head_dim], from one layer's `pages`.

        The result of a token that only pads the batch is undefined.
        """
        attended: Tensor = _attend_by_request(queries, pages, cache.block_tables, tokens.slots, keys, scale)
        return attended


@torch.overrides.wrap_torch_function(lambda queries, *others: (queries,))
def _attend_by_request(
    queries: Tensor, pages: Tensor, block_tables: Tensor, slots: Tensor, keys: KeyRange, scale: float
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
        request_keys, request_values = entries.permute(1, 2, 0, 3)[:, None]
        is_visible = (positions >= first_keys[rows, None]) & (positions <= last_keys[rows, None])
        attended[rows] = F.scaled_dot_product_attention(
            queries[rows].transpose(0, 1)[None], request_keys, request_values, is_visible, scale=scale, enable_gqa=True
        )[0].transpose(0, 1)
    return attended.flatten(1)


class PagedAttention:
    """The `Attention` of one pass of one network. `layers` is that network's tensor in `cache.networks`.

    `find_keys` returns what the tokens attend to in a layer. `scale` multiplies the scores, and defaults to the usual
    head_dim ** -0.5.
    """

    def __init__(
        self,
        operators: PagedOperators,
        cache: PagedKVCache,
        layers: Tensor,
        tokens: PagedTokens,
        find_keys: Callable[[int], KeyRange],
        scale: float | None = None,
    ) -> None:
        self.cache = cache
        self.layers = layers
        self.tokens = tokens
        self._operators = operators
        self._find_keys = find_keys
        self._scale = scale or layers.shape[-1] ** -0.5

    def __call__(self, layer: int, q: Tensor, new: tuple[Tensor, Tensor] | None, sinks: Tensor | None) -> Tensor:
        assert new is not None, "a paged layer has its own keys and values"
        assert sinks is None, "paged attention has no sinks"
        self.store(layer, *new)
        return self.attend(layer, q)

    def store(self, layer: int, keys: Tensor, values: Tensor) -> None:
        """Write the tokens' keys and values [tokens, kv_heads, head_dim] to their pages."""
        pages, offsets = self._entries
        self.layers[layer][pages, :, :, offsets] = torch.stack([keys, values], dim=1)

    def attend(self, layer: int, queries: Tensor) -> Tensor:
        """Attend to a layer's entries, which include the tokens' own."""
        keys = self._find_keys(layer)
        return self._operators.attend_to_pages(queries, self.layers[layer], self.cache, self.tokens, keys, self._scale)

    @cached_property
    def _entries(self) -> tuple[Tensor, Tensor]:
        """Each token's page, and its offset in that page."""
        positions = self.tokens.positions
        return self.cache.block_tables[self.tokens.slots, positions // PAGE_TOKENS].long(), positions % PAGE_TOKENS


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
