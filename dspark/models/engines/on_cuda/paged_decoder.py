"""A decoder whose passes use the paged KV cache. Targets and draft models are both such decoders."""

from collections.abc import Sequence
from typing import cast

import torch
from torch import Tensor

from dspark.models.engines.on_cuda.attention_plan import HeadSizes
from dspark.models.engines.on_cuda.gpu_ranks import GpuRanks
from dspark.models.engines.on_cuda.index_pages import IndexPages, list_index_shapes
from dspark.models.engines.on_cuda.paged_attention import LayerPages, PagedAttention, PagedOperators, causal_keys
from dspark.models.engines.on_cuda.paged_batch import PagedBatch, PagedTokens, SegmentArrays
from dspark.models.engines.on_cuda.paged_cache import KvShape, PagedKVCache
from dspark.models.engines.on_cuda.paged_ngrams import NgramLookup, PagedNgrams, find_windows
from dspark.models.engines.on_cuda.paged_recurrence import PagedRecurrence
from dspark.models.engines.on_cuda.paged_sparse_attention import PagedSelector
from dspark.models.engines.on_cuda.sizes import MAX_GRAPH_TOKENS
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.recurrent_cache import RecurrentCache
from dspark.models.segments import Segment


class PagedDecoder:
    """A `network` that was built on `operators`.

    Its layers with one kind of heads share a tensor of `PagedKVCache.networks`. A target has the first of those, and a
    drafter the last. The two tensors of any `IndexPages` follow those of the heads. With a `window` from
    `choose_window`, the sliding-window layers keep only their window's pages.
    """

    def __init__(
        self, network: TargetModel, operators: PagedOperators, *, is_drafter: bool = False, window: int = 0
    ) -> None:
        config = network.config
        self.network = network
        self.operators = operators
        self.window = window
        self.ranks = cast(GpuRanks, network.share.ranks) if network.share else None
        """The tensor-parallel group, if `network` is one rank's share."""
        self._is_drafter = is_drafter
        layers_by_kind: dict[HeadSizes, list[int]] = {}
        for index in range(config.layers):
            sizes = config.layer(index)
            if sizes.kv_heads and sizes.kv_source_layer == index:
                heads = HeadSizes(config.heads, sizes.kv_heads, sizes.head_dim, window if sizes.window else 0)
                layers_by_kind.setdefault(heads, []).append(index)
        self._head_kinds = list(layers_by_kind)
        self._windowed_kinds = {kind for kind, heads in enumerate(self._head_kinds) if heads.window}
        self.kv_shapes = [
            KvShape(len(layers), kind.kv_heads, kind.head_dim, kind.window) for kind, layers in layers_by_kind.items()
        ]
        self._places = {
            layer: (kind, place)
            for kind, layers in enumerate(layers_by_kind.values())
            for place, layer in enumerate(layers)
        }
        """The kind of each layer that has pages, and its place among the layers of that kind."""
        self.kv_shapes += list_index_shapes(config.indexer, len(self._places))
        table = network.ngram_table
        self.ngram_lookup = NgramLookup(table, network.device, network.dtype) if table else None
        self._eager_batch = self.new_batch(1)

    def new_batch(self, max_tokens: int) -> PagedBatch:
        is_recurrent = self.network.config.delta_net is not None
        return PagedBatch(self._head_kinds, max_tokens, self.network.device, is_recurrent=is_recurrent)

    @torch.inference_mode(False)
    def new_cache(
        self,
        slots: int,
        length: int,
        pool_tokens: int | None = None,
        drafter_shapes: Sequence[KvShape] = (),
        max_prefill_tokens: int | None = None,
    ) -> PagedKVCache:
        network = self.network
        shapes = [*self.kv_shapes, *drafter_shapes]
        recurrent = None
        if network.config.delta_net:
            recurrent = RecurrentCache(network.config, slots, network.device, is_paged=True)
        return PagedKVCache(
            shapes, slots, length, pool_tokens, network.device, network.dtype, recurrent, max_prefill_tokens
        )

    def run(
        self,
        cache: PagedKVCache,
        tokens: PagedTokens,
        tap_layers: Sequence[int] = (),
        ngram_embeddings: Tensor | None = None,
    ) -> tuple[Tensor, Tensor | None]:
        """Return the tokens' residual stream before the final norm, and their taps (hidden states for a drafter).

        A caller that has called `find_ngram_windows` itself gives the `ngram_embeddings` of those windows.
        """
        network = self.network
        own_networks = cache.networks[-len(self.kv_shapes) :] if self._is_drafter else cache.networks

        def find_pages(layer: int) -> LayerPages:
            kind, place = self._places[network.config.layer(layer).kv_source_layer]
            return LayerPages(own_networks[kind][place], kind)

        find_keys = causal_keys(tokens.positions, network.config.window)
        attention = PagedAttention(
            self.operators, cache, tokens, find_pages, find_keys, windowed_kinds=self._windowed_kinds
        )
        recurrence = None
        if cache.recurrent is not None and tokens.stretches is not None:
            recurrence = PagedRecurrence(cache.recurrent, tokens.stretches)
        # A draft model's context may be shorter than the text. It then only drafts badly.
        rotary_positions = tokens.positions.clamp(max=network.max_positions - 1)
        if network.config.hyper_connections is None:
            return network.run_layers(tokens.ids, rotary_positions, attention, tap_layers, recurrence)

        def find_index_pages(layer: int) -> IndexPages:
            _, place = self._places[layer]
            return IndexPages(*(each[place] for each in own_networks[len(self.kv_shapes) - 2 : len(self.kv_shapes)]))

        select_blocks = PagedSelector(self.operators, attention, find_index_pages)
        ngrams = None
        if (look_up := self.ngram_lookup) and cache.recurrent:
            if ngram_embeddings is None:
                ngram_embeddings = look_up(self.find_ngram_windows(cache, tokens))
            ngrams = PagedNgrams(look_up.config, ngram_embeddings, cache.recurrent.ngram_inputs, tokens)
        return network.run_streams(tokens.ids, rotary_positions, select_blocks, tap_layers, recurrence, ngrams)

    def find_ngram_windows(self, cache: PagedKVCache, tokens: PagedTokens) -> Tensor:
        """Return the input of `ngram_lookup`, and keep the tokens for later passes. Call this once for a pass."""
        assert self.ngram_lookup is not None
        assert cache.recurrent is not None
        return find_windows(self.ngram_lookup.config, cache.recurrent.ngram_tokens, tokens)

    def run_segments(
        self, cache: PagedKVCache, segments: Sequence[Segment], tap_layers: Sequence[int] = ()
    ) -> tuple[Tensor, Tensor | None]:
        """Stage and `run` a pass of any size, without a CUDA graph."""
        arrays = SegmentArrays.reserving(cache, segments)
        token_count = len(arrays.ids)
        if token_count > self._eager_batch.max_tokens:
            self._eager_batch = self.new_batch(2 * token_count)
        self._eager_batch.stage(cache, arrays, token_count)
        return self.run(cache, self._eager_batch.read(token_count), tap_layers)

    def compile_pass(self, cache: PagedKVCache, token_count: int) -> None:
        """Run a pass of padding alone, so that Triton compiles the kernels for this many tokens."""
        batch = self.new_batch(token_count)
        batch.stage(cache, SegmentArrays.reserving(cache, []), token_count)
        with torch.inference_mode():
            hidden, _ = self.run(cache, batch.read(token_count))
            self.network.head(hidden[:MAX_GRAPH_TOKENS])
