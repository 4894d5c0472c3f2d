"""The torch network behind the `Target` interface that the scheduler calls. `segments.py` describes the methods.

On a GPU, a pass takes one upload and one synchronisation.
"""

from collections.abc import Callable, Sequence

import torch

from dspark.models.description import ModelDescription
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.device_logits import PassDownload
from dspark.models.engines.on_torch.kv_cache import KVCache
from dspark.models.engines.on_torch.loading import DTYPES, load_target
from dspark.models.engines.shares import RankShare
from dspark.models.files.target_source import TargetSource
from dspark.models.saved import Saved
from dspark.models.segments import ForwardResult, Segment


class TorchTarget:
    """A target that torch computes.

    `threads` is the number of OpenMP threads for passes, and None keeps torch's setting. With `keep_logits`, a pass on
    a GPU gives `DeviceLogits` instead of an array.
    """

    def __init__(self, network: TargetModel, threads: int | None = None, *, keep_logits: bool = False) -> None:
        self.network = network
        self.config = network.config
        self._threads = threads
        self.description = ModelDescription.of_decoder(network.config, network.dtype.itemsize, compiled=False)
        self._download = PassDownload(network.staging, keeps_logits=keep_logits and network.device.type != "cpu")

    @classmethod
    def load(
        cls,
        source: TargetSource,
        *,
        device: str,
        dtype: str,
        max_positions: int | None,
        threads: int | None,
        share: RankShare | None = None,
        keep_logits: bool = False,
    ) -> TorchTarget:
        if threads is not None:
            # The loading thread must not start an OpenMP team. With two teams, OpenMP assumes oversubscription, and its
            # threads sleep between parallel regions. That makes every pass 1.5 times as slow.
            torch.set_num_threads(1)
        network = load_target(source, device=device, dtype=DTYPES[dtype], max_positions=max_positions, share=share)
        return cls(network, threads, keep_logits=keep_logits)

    def stage_weights_of(self, other: TorchTarget) -> Callable[[], None]:
        """Return the function that makes this target compute with the network of `other`. Both are on a CPU."""
        network = other.network

        def commit() -> None:
            self.network = network

        return commit

    def new_cache(self, slots: int, length: int, pool: int | None = None) -> KVCache:
        return self.network.new_cache(slots, length)

    @torch.inference_mode()
    def copy_kv(self, cache: KVCache, source: int, slot: int, count: int, start: int = 0) -> None:
        cache.copy(source, slot, count, start)

    def saved_bytes(self, cache: KVCache, count: int) -> int:
        return cache.saved_bytes(count)

    @torch.inference_mode()
    def save_kv(self, cache: KVCache, slot: int, count: int, start: int = 0) -> Saved:
        return cache.save(slot, count, start)

    @torch.inference_mode()
    def restore_kv(self, cache: KVCache, saved: Saved, slot: int, count: int, start: int = 0) -> None:
        cache.restore(saved, slot, count, start)

    @torch.inference_mode()
    def save_state(self, cache: KVCache, slot: int, position: int) -> Saved:
        assert cache.recurrent is not None
        return cache.recurrent.save(slot, position)

    @torch.inference_mode()
    def restore_state(self, cache: KVCache, state: Saved, slot: int) -> None:
        assert cache.recurrent is not None
        cache.recurrent.restore(state, slot)

    def free_slot(self, cache: KVCache, slot: int, keep: int = 0) -> None:
        """Drop the slot's recurrent state if need be. No memory is freed, since this KV cache is allocated once."""
        if cache.recurrent:
            cache.recurrent.forget(slot, keep)

    @torch.inference_mode()
    def forward(
        self,
        cache: KVCache,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
    ) -> ForwardResult:
        """Run all segments in one pass, and fetch the results from the device in one download."""
        if self._threads is not None and torch.get_num_threads() != self._threads:
            torch.set_num_threads(self._threads)
        result = self.network.forward(cache, segments, tap_layers=tap_layers, logit_rows=logit_rows)
        token_count = sum(len(segment.tokens) for segment in segments)
        forward_result, is_finite = self._download(result.logits, result.taps, token_count, result.finite)
        if not is_finite:  # the KV entries may hold NaN now
            cache.slots_with_nan.update(segment.slot for segment in segments)
        return forward_result
