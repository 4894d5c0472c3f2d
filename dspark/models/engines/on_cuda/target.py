"""The paged decoder behind the `Target` interface, whose methods `segments.py` describes.

The prefix cache uses this interface, and so does any caller that wants a pass's logits. A server runs the `decoder` in
`dspark_spark.cuda_runner` instead.
"""

from collections.abc import Sequence
from copy import replace
from typing import cast

import numpy as np
import torch

from dspark.models.engines.on_cuda import trial
from dspark.models.engines.on_cuda.gpu_ranks import DeviceGroup, GpuRanks
from dspark.models.engines.on_cuda.paged_attention import PagedOperators
from dspark.models.engines.on_cuda.paged_cache import KvShape, PagedKVCache
from dspark.models.engines.on_cuda.paged_decoder import PagedDecoder
from dspark.models.engines.on_cuda.sizes import choose_window, describe_paged_decoder
from dspark.models.engines.on_torch.device_logits import PassDownload
from dspark.models.engines.on_torch.loading import load_target
from dspark.models.engines.shares import RankShare
from dspark.models.files.target_source import TargetSource
from dspark.models.saved import Saved
from dspark.models.segments import ForwardResult, Segment


class PagedTarget:
    """A target of the engine `cuda`. Its passes give `DeviceLogits`."""

    def __init__(self, decoder: PagedDecoder) -> None:
        network = decoder.network
        self.decoder = decoder
        self.description = describe_paged_decoder(network.config, decoder.window)
        self.kernels = decoder.operators.name
        self.drafter_shapes: list[KvShape] = []
        """The sizes of a local drafter's KV entries, which each new cache holds beside the target's."""
        self._download = PassDownload(network.staging, keeps_logits=True)

    @classmethod
    def load(
        cls,
        source: TargetSource,
        *,
        device: str,
        max_positions: int | None,
        threads: int | None = None,
        dtype: torch.dtype = torch.bfloat16,
        operators: PagedOperators | None = None,
        share: RankShare | None = None,
    ) -> PagedTarget:
        """Load a decoder, or a rank's `share`. By default it runs on the kernels, if those pass their trial here."""
        if threads is not None:
            torch.set_num_threads(threads)
        operators = operators or trial.choose_operators(torch.device(device), source, share)
        if share is not None:
            share = replace(share, ranks=GpuRanks(cast(DeviceGroup, share.ranks)))
        network = load_target(
            source, device=device, dtype=dtype, max_positions=max_positions, share=share, operators=operators
        )
        decoder = PagedDecoder(network, operators, window=choose_window(network.config, max_positions))
        trial.compile_kernels(decoder)
        if decoder.ranks is not None:
            decoder.ranks.connect(operators.name if operators.uses_kernels else None, can_capture=operators.can_capture)
        return cls(decoder)

    def new_cache(
        self, slots: int, length: int, pool: int | None = None, max_prefill_tokens: int | None = None
    ) -> PagedKVCache:
        return self.decoder.new_cache(slots, length, pool, self.drafter_shapes, max_prefill_tokens)

    def copy_kv(self, cache: PagedKVCache, source: int, slot: int, count: int, start: int = 0) -> None:
        cache.share(source, slot, count, start)

    def saved_bytes(self, cache: PagedKVCache, count: int) -> int:
        return cache.saved_bytes(count)

    @torch.inference_mode()
    def save_kv(self, cache: PagedKVCache, slot: int, count: int, start: int = 0) -> Saved:
        return cache.save(slot, count, start)

    @torch.inference_mode()
    def restore_kv(self, cache: PagedKVCache, saved: Saved, slot: int, count: int, start: int = 0) -> None:
        cache.restore(saved, slot, count, start)

    @torch.inference_mode()
    def save_state(self, cache: PagedKVCache, slot: int, position: int) -> Saved:
        return cache.save_state(slot, position)

    @torch.inference_mode()
    def restore_state(self, cache: PagedKVCache, state: Saved, slot: int) -> None:
        cache.restore_state(state, slot)

    def starts(self, cache: PagedKVCache, slot: int) -> range:
        assert cache.windows is not None
        return cache.windows.tracker.starts(slot)

    def free_slot(self, cache: PagedKVCache, slot: int, keep: int = 0) -> None:
        cache.free(slot, keep)

    @torch.inference_mode()
    def forward(
        self,
        cache: PagedKVCache,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
    ) -> ForwardResult:
        network = self.decoder.network
        hidden, taps = self.decoder.run_segments(cache, segments, tap_layers)
        token_count = len(hidden)
        if logit_rows is not None:
            hidden = hidden[network.staging.upload(np.array(logit_rows, np.int64))[0]]
        logits, _ = network.head(hidden)
        result, _ = self._download(logits, taps, token_count)
        return result
