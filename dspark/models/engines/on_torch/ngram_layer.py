"""Qwen4's n-gram layer on torch, which gates the embeddings of a token's n-grams into the residual streams.

`config.NgramConfig` has the formulas. A *segment* is one request's new tokens, and a *slot* is its part of the cache.
"""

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
    """Everything after the lookup of the embeddings. It computes in fp32, except for the key and value projections."""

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
        self._conv_weights = weights.take("ngrams.conv1d").T.contiguous()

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

    def _convolve(self, new_inputs: Tensor, ring: Tensor, start: int) -> Tensor:
        """Convolve a segment's inputs. Its slot's `ring` buffer supplies the earlier inputs, and receives the new."""
        if not start:
            ring.zero_()  # the positions before the text count as zeros
        end = start + len(new_inputs)
        earlier_positions = torch.arange(start - self._ngrams.history, start, device=new_inputs.device)
        inputs = torch.cat([ring[earlier_positions % len(ring)], new_inputs])
        kept_positions = torch.arange(max(start, end - len(ring)), end, device=new_inputs.device)
        ring[kept_positions % len(ring)] = new_inputs[-len(ring) :]
        total = inputs[: len(new_inputs)] * self._conv_weights[0]
        for tap in range(1, len(self._conv_weights)):
            total += inputs[tap * self._ngrams.size :][: len(new_inputs)] * self._conv_weights[tap]
        return total
