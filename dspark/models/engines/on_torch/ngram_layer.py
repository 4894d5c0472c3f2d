"""Turns n-gram embeddings into an update of the residual streams, on torch. `config.NgramConfig` has the formulas."""

from collections.abc import Sequence

import torch
from torch import Tensor

from dspark.models.config import DecoderConfig
from dspark.models.engines.on_torch.activations import sigmoid, silu
from dspark.models.engines.on_torch.kv_cache import KVCache
from dspark.models.engines.on_torch.layer_weights import LayerWeights
from dspark.models.segments import Segment

_MIN_SCORE = 1e-6


class NgramLayer:
    """The weights that follow the table. After its two products it computes in fp32."""

    def __init__(self, config: DecoderConfig, weights: LayerWeights) -> None:
        assert config.ngrams is not None
        assert config.hyper_connections is not None
        streams = config.hyper_connections.streams
        self._ngrams = config.ngrams
        self._key = weights.linear("ngrams.key_proj")
        self._value = weights.linear("ngrams.value_proj")
        self._key_norm = weights.stream_norm("ngrams.key_norm", streams)
        self._query_norm = weights.stream_norm("ngrams.query_norm", streams)
        self._conv_norm = weights.stream_norm("ngrams.conv_norm", streams)
        self._kernel = weights.take("ngrams.conv1d").T.contiguous()

    def __call__(self, streams: Tensor, embeddings: Tensor, cache: KVCache, segments: Sequence[Segment]) -> Tensor:
        """Return what is added to the streams."""
        assert cache.recurrent is not None
        keys = self._key_norm(self._key(embeddings).float())
        scores = (keys * self._query_norm(streams.float())).sum(-1, keepdim=True) * keys.shape[-1] ** -0.5
        gates = sigmoid(scores.abs().clamp_(min=_MIN_SCORE).sqrt_() * scores.sign())
        update = (gates * self._value(embeddings).float()[:, None]).flatten(1)
        by_segment = torch.split(self._conv_norm(update).flatten(1), [len(segment.tokens) for segment in segments])
        convolved = [
            self._convolve(inputs, cache.recurrent.ngram_inputs[segment.slot], segment.start)
            for segment, inputs in zip(segments, by_segment, strict=True)
        ]
        return (update + silu(torch.cat(convolved))).to(streams.dtype)

    def _convolve(self, new: Tensor, ring: Tensor, start: int) -> Tensor:
        """Convolve one segment's inputs after the earlier ones in its slot's `ring`, and store them there."""
        if not start:
            ring.zero_()  # which also stands for the positions before the text
        end = start + len(new)
        earlier = torch.arange(start - self._ngrams.history, start, device=new.device)
        inputs = torch.cat([ring[earlier % len(ring)], new])
        kept = torch.arange(max(start, end - len(ring)), end, device=new.device)
        ring[kept % len(ring)] = new[-len(ring) :]
        total = inputs[: len(new)] * self._kernel[0]
        for tap in range(1, len(self._kernel)):
            total += inputs[tap * self._ngrams.size :][: len(new)] * self._kernel[tap]
        return total
