"""torch's network as a `segments.Target`: its results come to the host as numpy arrays, from any device."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from dspark.models.files.source import TargetSource
from dspark.models.on_torch.decoder import KVCache, TargetModel
from dspark.models.on_torch.loading import DTYPES, load_target
from dspark.models.segments import ForwardResult, Segment
from dspark.models.shares import Share


class TorchTarget:
    """threads: OpenMP threads of the thread that runs the passes; None leaves torch's setting as it is."""

    cut_invariant = False

    def __init__(self, network: TargetModel, threads: int | None = None) -> None:
        self.network, self.config, self._threads = network, network.config, threads

    @classmethod
    def load(
        cls,
        source: TargetSource,
        *,
        device: str,
        dtype: str,
        max_positions: int | None,
        threads: int | None,
        share: Share | None = None,
    ) -> TorchTarget:
        if threads is not None:
            # The loading thread must not start an OpenMP team. Beside a second team, that of the engine's thread counts
            # as oversubscribed and sleeps between parallel regions: every pass then takes half as long again.
            torch.set_num_threads(1)
        network = load_target(source, device=device, dtype=DTYPES[dtype], max_positions=max_positions, share=share)
        return cls(network, threads)

    def new_cache(self, slots: int, length: int) -> KVCache:
        return self.network.new_cache(slots, length)

    @torch.inference_mode()
    def copy_rows(self, cache: KVCache, source: int, slot: int, count: int) -> None:
        for rows in (cache.keys, cache.values):
            rows[:, slot, :, :count] = rows[:, source, :, :count]

    def free_slot(self, cache: KVCache, slot: int) -> None:
        """torch's cache is one allocation, which stays."""

    def forward(
        self,
        cache: KVCache,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
    ) -> ForwardResult:
        """See `segments.Target.forward`."""
        if self._threads is not None and torch.get_num_threads() != self._threads:
            torch.set_num_threads(self._threads)
        result = self.network.forward(cache, segments, tap_layers=tap_layers, logit_rows=logit_rows)
        logits = result.logits.float().cpu().numpy()
        if result.taps is None:
            return ForwardResult(logits, np.empty((sum(len(segment.tokens) for segment in segments), 0), np.uint16))
        return ForwardResult(logits, result.taps.view(torch.int16).cpu().numpy().view(np.uint16))
