"""The operators on several residual streams, in plain torch, which are the reference for the engine `cuda`.

A pass keeps its *streams* as one tensor [tokens, streams * hidden]. A *gain* [streams, hidden] is the weight of an RMS
norm of each stream alone. `config.HyperConnections` and `config.NgramConfig` have the formulas.
"""

from functools import reduce
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.models.engines.on_torch.activations import sigmoid, silu

MIN_NGRAM_SCORE = 1e-6


class NgramNorms(NamedTuple):
    """The gains of the n-gram layer's three norms, in fp32."""

    key_gain: Tensor
    query_gain: Tensor
    conv_gain: Tensor
    eps: float


class StreamOperators:
    """What mixers and the n-gram layer compute between their products."""

    def norm(self, streams: Tensor, gain: Tensor, eps: float) -> Tensor:
        """Return the normed streams as [tokens, streams, hidden]."""
        return F.rms_norm(streams.reshape(len(streams), *gain.shape), gain.shape[1:], None, eps) * gain

    def activate(self, down_output: Tensor, rank: int, stream_count: int) -> tuple[Tensor, Tensor]:
        """Return the input of a mixer's `up` from the first `rank` columns, and its write gates from any others."""
        scaled = down_output / stream_count
        return silu(scaled[:, :rank]), 2 * sigmoid(scaled[:, rank:])

    def mix(self, normed: Tensor, up_output: Tensor) -> Tensor:
        """Return the mean [tokens, hidden] of the `normed` streams, each multiplied by its read gates."""
        gated = sigmoid(up_output).view_as(normed) * normed
        return reduce(torch.add, gated.unbind(1)) / normed.shape[1]

    def inject(self, streams: Tensor, output: Tensor, write_gates: Tensor) -> Tensor:
        """Add the `output` [tokens, hidden] of an attention or MLP to every stream."""
        return streams + (write_gates[:, :, None] * output[:, None]).flatten(1)

    def gate_ngrams(self, streams: Tensor, keys: Tensor, values: Tensor, norms: NgramNorms) -> tuple[Tensor, Tensor]:
        """Return the n-grams' update of the streams, and its norm for the convolution. Both are in fp32."""
        normed_keys = self.norm(keys.float(), norms.key_gain, norms.eps)
        queries = self.norm(streams.float(), norms.query_gain, norms.eps)
        scores = (normed_keys * queries).sum(-1, keepdim=True) * queries.shape[-1] ** -0.5
        gates = sigmoid(scores.abs().clamp_(min=MIN_NGRAM_SCORE).sqrt_() * scores.sign())
        update = (gates * values.float()[:, None]).flatten(1)
        return update, self.norm(update, norms.conv_gain, norms.eps).flatten(1)
