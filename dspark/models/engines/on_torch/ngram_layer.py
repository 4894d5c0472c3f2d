"""Qwen4's n-gram layer on torch, which gates the embeddings of a token's n-grams into the residual streams.

`config.NgramConfig` has the formulas.
"""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from dspark.models.config import DecoderConfig, NgramConfig
from dspark.models.engines.on_torch.activations import silu
from dspark.models.engines.on_torch.layer_weights import LayerWeights
from dspark.models.engines.on_torch.streams import NgramNorms
from dspark.models.segments import Segment


class NgramPass(Protocol):
    """What the n-gram layer needs of a pass. Both parts depend on the tokens before it."""

    @property
    def embeddings(self) -> Tensor:
        """The tokens' rows of the table, as [tokens, `NgramConfig.width`]."""

    def convolve(self, new_inputs: Tensor, weights: Tensor) -> Tensor:
        """Convolve `new_inputs` [tokens, width] with `weights` [taps, width], and keep them for later passes."""


class NgramLayer:
    """Everything after the lookup of the embeddings. It computes in fp32, except for the key and value projections."""

    def __init__(self, config: DecoderConfig, weights: LayerWeights) -> None:
        self._operators = weights.operators.streams
        self._key = weights.linear("ngrams.key_proj")
        self._value = weights.linear("ngrams.value_proj")
        key_gain, query_gain, conv_gain = (
            weights.take(f"ngrams.{name}_norm").view(-1, config.hidden_size) for name in ("key", "query", "conv")
        )
        self._norms = NgramNorms(key_gain, query_gain, conv_gain, weights.eps)
        self._conv_weights = weights.take("ngrams.conv1d").T.contiguous()

    def __call__(self, streams: Tensor, ngrams: NgramPass) -> Tensor:
        """Return what is added to the streams."""
        keys = self._key(ngrams.embeddings)
        values = self._value(ngrams.embeddings)
        update, conv_inputs = self._operators.gate_ngrams(streams, keys, values, self._norms)
        return (update + silu(ngrams.convolve(conv_inputs, self._conv_weights))).to(streams.dtype)


class SegmentNgrams(NamedTuple):
    """The `NgramPass` of the engine `torch`, which loops over the segments. `rings` are the slots' earlier inputs."""

    config: NgramConfig
    embeddings: Tensor
    rings: Tensor
    segments: Sequence[Segment]

    def convolve(self, new_inputs: Tensor, weights: Tensor) -> Tensor:
        by_segment = torch.split(new_inputs, [len(segment.tokens) for segment in self.segments])
        convolved = [
            self._convolve_segment(inputs, weights, self.rings[segment.slot], segment.start)
            for segment, inputs in zip(self.segments, by_segment, strict=True)
        ]
        return torch.cat(convolved)

    def _convolve_segment(self, new_inputs: Tensor, weights: Tensor, ring: Tensor, start: int) -> Tensor:
        """Convolve a segment's inputs. Its slot's `ring` buffer supplies the earlier inputs, and receives the new."""
        if not start:
            ring.zero_()  # the positions before the text count as zeros
        end = start + len(new_inputs)
        earlier_positions = torch.arange(start - self.config.history, start, device=new_inputs.device)
        inputs = torch.cat([ring[earlier_positions % len(ring)], new_inputs])
        kept_positions = torch.arange(max(start, end - len(ring)), end, device=new_inputs.device)
        ring[kept_positions % len(ring)] = new_inputs[-len(ring) :]
        total = inputs[: len(new_inputs)] * weights[0]
        for tap in range(1, len(weights)):
            total += inputs[tap * self.config.size :][: len(new_inputs)] * weights[tap]
        return total
