"""A dense decoder whose passes use the paged KV cache. Targets and draft models are both such decoders."""

from collections.abc import Sequence

import torch
from torch import Tensor

from dspark.models.engines.on_cuda.attention_plan import HeadSizes
from dspark.models.engines.on_cuda.paged_attention import PagedAttention, PagedOperators, causal_keys
from dspark.models.engines.on_cuda.paged_batch import PagedBatch, PagedTokens, SegmentArrays
from dspark.models.engines.on_cuda.paged_cache import KvShape, PagedKVCache
from dspark.models.engines.on_cuda.sizes import MAX_GRAPH_TOKENS
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.segments import Segment


class PagedDecoder:
    """A `network` that was built on `operators`. Its entries are those of `PagedKVCache.networks[network_index]`."""

    def __init__(self, network: TargetModel, operators: PagedOperators, network_index: int = 0) -> None:
        config = network.config
        self.network = network
        self.operators = operators
        self.head_sizes = HeadSizes(config.heads, config.kv_heads, config.head_dim)
        self.kv_shape = KvShape(config.layers, config.kv_heads, config.head_dim)
        self._network_index = network_index
        self._eager_batch = self.new_batch(1)

    def new_batch(self, max_tokens: int) -> PagedBatch:
        return PagedBatch(self.head_sizes, max_tokens, self.network.device)

    def run(
        self, cache: PagedKVCache, tokens: PagedTokens, tap_layers: Sequence[int] = ()
    ) -> tuple[Tensor, Tensor | None]:
        """Return the tokens' residual stream before the final norm, and their taps (hidden states for a drafter)."""
        network = self.network
        find_keys = causal_keys(tokens.positions, network.config.window)
        attention = PagedAttention(self.operators, cache, cache.networks[self._network_index], tokens, find_keys)
        # A draft model's context may be shorter than the text. It then only drafts badly.
        rotary_positions = tokens.positions.clamp(max=network.max_positions - 1)
        return network.run_layers(tokens.ids, rotary_positions, attention, tap_layers)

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
