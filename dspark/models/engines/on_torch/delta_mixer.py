"""What a Gated DeltaNet layer computes between its projections, in plain torch and fp32.

That is a causal convolution, the delta rule, and a gated norm of each head. `config.DeltaNet` describes them.
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.models.config import DeltaNet
from dspark.models.engines.on_torch.activations import sigmoid, silu, softplus
from dspark.models.engines.on_torch.delta_rule import DeltaRuleRows

L2_NORM_EPS = 1e-6
"""The epsilon for normalising queries and keys, whatever the config says of the other norms."""

Convolve = Callable[[Tensor], DeltaRuleRows]
"""A layer's convolution, whose input is [sequences, convolution - 1 + tokens, width]."""


class RecurrentPass(Protocol):
    """The recurrent states of one pass, which the tokens of each layer run through."""

    def __call__(self, layer: int, inputs: Tensor, convolve: Convolve) -> Tensor:
        """Map `inputs` [tokens, width] to [tokens, value_heads, value_dim]. `layer` counts only recurrent layers."""


class DeltaWeights(NamedTuple):
    """The small weights of one layer, all in fp32."""

    config: DeltaNet
    layer: int
    """The layer's index among the recurrent layers."""
    convolution: Tensor
    """The convolution's kernel [taps, channels]."""
    decay_rates: Tensor
    dt_bias: Tensor
    norm: Tensor
    norm_eps: float


class DeltaMixer:
    """Maps a layer's projected inputs, which are the channels, b, a and the output gate, to its heads' outputs."""

    def __init__(self, weights: DeltaWeights) -> None:
        self._weights = weights

    def __call__(self, projected: Tensor, recurrence: RecurrentPass) -> Tensor:
        weights = self._weights
        config = weights.config
        inputs = projected.float()
        gate_width = config.value_heads * config.value_dim
        head_outputs = recurrence(weights.layer, inputs[:, :-gate_width], self._convolve)
        normed = F.rms_norm(head_outputs, (config.value_dim,), weights.norm, weights.norm_eps)
        activation = sigmoid if config.sigmoid_gate else silu
        return (normed.flatten(1) * activation(inputs[:, -gate_width:])).to(projected.dtype)

    def _convolve(self, inputs: Tensor) -> DeltaRuleRows:
        """Turn projected inputs [sequences, convolution - 1 + tokens, width] into the inputs of the delta rule."""
        config = self._weights.config
        token_count = inputs.shape[1] - len(self._weights.convolution) + 1
        channels, b, a = torch.split(inputs, [config.channels, config.value_heads, config.value_heads], -1)
        convolved = channels[:, :token_count] * self._weights.convolution[0]
        for tap in range(1, len(self._weights.convolution)):
            convolved += channels[:, tap : tap + token_count] * self._weights.convolution[tap]
        convolved = silu(convolved)
        qk_width = 2 * config.key_heads * config.key_dim
        qk = torch.unflatten(convolved[..., :qk_width], 2, (2, config.key_heads, config.key_dim))
        qk = qk / (qk * qk).sum(-1, keepdim=True).add_(L2_NORM_EPS).sqrt_()
        if (group := config.value_heads // config.key_heads) > 1:  # repeat q and k for each value head
            qk = torch.cat([qk] * group, 3) if config.tiled else torch.stack([qk] * group, 4).flatten(3, 4)
        v = torch.unflatten(convolved[..., qk_width:], 2, (config.value_heads, config.value_dim))
        decay = softplus(a[:, -token_count:] + self._weights.dt_bias) * self._weights.decay_rates
        rate = sigmoid(b[:, -token_count:])
        parts = qk[:, :, 0] * config.key_dim**-0.5, qk[:, :, 1], v, decay[..., None], rate[..., None]
        return DeltaRuleRows(*(part.transpose(1, 2) for part in parts))
