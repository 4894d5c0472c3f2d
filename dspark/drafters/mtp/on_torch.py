"""An `MtpNetwork` on torch, on any device. Its logits come to the host."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch.nn import functional as F

from dspark.models.config import DecoderConfig
from dspark.models.engines.engine import Options
from dspark.models.engines.on_torch.attention import Attention, lay_out
from dspark.models.engines.on_torch.decoder_layer import DecoderLayer
from dspark.models.engines.on_torch.kv_cache import KVCache
from dspark.models.engines.on_torch.layer_weights import EMBEDDING, LayerWeights
from dspark.models.engines.on_torch.loading import DTYPES, as_tensor
from dspark.models.engines.on_torch.placing import joined_weights
from dspark.models.engines.on_torch.ragged_attention import RaggedAttention
from dspark.models.engines.on_torch.rotation import RopeTable
from dspark.models.engines.on_torch.staging import Staging
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.segments import Logits, Segment
from dspark.models.shapes import HEAD

_JOIN = "model.join"


class TorchMtp:
    def __init__(
        self, config: DecoderConfig, stored: Mapping[str, StoredTensor], options: Options, positions: int
    ) -> None:
        self._config = config
        self._device = torch.device(options.device)
        self._dtype = DTYPES[options.dtype]
        of_decoder = ((name, as_tensor(one)) for name, one in stored.items() if not name.startswith(_JOIN))
        weights = joined_weights(config, of_decoder, self._device, self._dtype)
        for name in (name for name in stored if name.startswith(_JOIN)):
            weights[name] = as_tensor(stored[name]).to(device=self._device, dtype=self._dtype)
        self._embedding = weights[EMBEDDING]
        outer_weights = LayerWeights(weights, "model.", config.rms_eps)
        self._head = weights.get(HEAD, self._embedding)
        self._embedding_norm = outer_weights.norm("join_embedding_norm")
        self._hidden_norm = outer_weights.norm("join_hidden_norm")
        self._join = outer_weights.linear("join")
        self._norm = outer_weights.norm("norm")
        self._layer = DecoderLayer(config, 0, LayerWeights(weights, "model.layers.0.", config.rms_eps))
        self._rope = RopeTable(
            config.rotated_numbers, config.rope_theta, positions, self._device, self._dtype, config.rope_scaling
        )
        self._for_hidden, self._for_logits = (Staging(self._device, grows=True) for _ in range(2))
        self._hidden = self._embedding[:0]

    def new_cache(self, slots: int, length: int) -> KVCache:
        return KVCache(self._config, slots, length, self._device, self._dtype)

    @torch.inference_mode()
    def copy_kv(self, cache: KVCache, source: int, slot: int, count: int) -> None:
        cache.copy(source, slot, count)

    @torch.inference_mode()
    def forward(
        self, cache: KVCache, segments: Sequence[Segment], before: np.ndarray, wanted: Sequence[int]
    ) -> np.ndarray:
        (given,) = self._for_hidden.upload(before)
        attention: Attention
        if self._device.type == "cpu":
            ids = torch.tensor([token for segment in segments for token in segment.tokens])
            positions = torch.tensor([s.start + i for s in segments for i in range(len(s.tokens))])
            attention = RaggedAttention(cache, segments)
            rows = torch.tensor(wanted, dtype=torch.int64)
        else:
            ids, positions, attention, places, rows, _ = lay_out(cache, segments, wanted, self._for_logits)
            given = torch.empty_like(given).index_copy_(0, places, given)
        parts = self._embedding_norm(self._embedding[ids]), self._hidden_norm(given.to(self._dtype))
        x = self._layer(self._join(torch.cat(parts, dim=1)), self._rope.at(positions), attention, None)
        self._hidden = self._norm(x[rows])
        hidden, is_finite = self._for_hidden.download(self._hidden.float(), x.isfinite().all())
        if not is_finite:
            cache.spoiled.update(segment.slot for segment in segments)
        return hidden

    @torch.inference_mode()
    def logits(self, ids: Sequence[range]) -> Logits:
        parts = [F.linear(self._hidden, self._head[run.start : run.stop]) for run in ids]
        return self._for_logits.download(torch.cat(parts, dim=1).float())[0]
