"""A Gated DeltaNet layer on torch: linear attention with a recurrent state, which replaces a layer's self-attention.

`config.DeltaNet` describes the computation. It runs in fp32 between the input and the output projection.
"""

import torch
from torch import Tensor

from dspark.models.config import DeltaNet
from dspark.models.engines.on_torch.activations import sigmoid, silu, softplus
from dspark.models.engines.on_torch.delta_rule import DeltaRuleRows
from dspark.models.engines.on_torch.layer_weights import LayerWeights
from dspark.models.engines.on_torch.recurrence import Recurrence

_L2_NORM_EPS = 1e-6
"""The epsilon for normalising queries and keys, whatever the config says of the other norms."""


class DeltaLayer:
    """The projections, convolution and output gate of the layer `index`. A `Recurrence` updates the states."""

    def __init__(self, config: DeltaNet, index: int, weights: LayerWeights) -> None:
        self._config = config
        self._recurrent_layer_index = config.layers.index(index)
        self._input_norm = weights.norm("input_layernorm")
        self._activation = sigmoid if config.sigmoid_gate else silu
        self._norm = weights.norm("linear_attn.norm")
        self._in_proj = weights.linear("linear_attn.in_proj")
        self._out_proj = weights.linear("linear_attn.out_proj")
        self._conv_weights = weights.take("linear_attn.conv1d").T.contiguous()
        self._decay = weights.take("linear_attn.decay")
        self._dt = weights.take("linear_attn.dt")

    def __call__(self, x: Tensor, recurrence: Recurrence) -> Tensor:
        projected = self._in_proj(self._input_norm(x)).float()
        gate_width = self._config.value_heads * self._config.value_dim
        head_outputs = recurrence(self._recurrent_layer_index, projected[:, :-gate_width], self._convolve)
        gated = self._norm(head_outputs).flatten(1) * self._activation(projected[:, -gate_width:])
        return self._out_proj(gated.to(x.dtype))

    def _convolve(self, inputs: Tensor) -> DeltaRuleRows:
        """Turn projected inputs [sequences, convolution - 1 + tokens, width] into the inputs of the delta rule."""
        config = self._config
        token_count = inputs.shape[1] - len(self._conv_weights) + 1
        channels, b, a = torch.split(inputs, [config.channels, config.value_heads, config.value_heads], -1)
        convolved = channels[:, :token_count] * self._conv_weights[0]
        for tap in range(1, len(self._conv_weights)):
            convolved += channels[:, tap : tap + token_count] * self._conv_weights[tap]
        convolved = silu(convolved)
        qk_width = 2 * config.key_heads * config.key_dim
        qk = torch.unflatten(convolved[..., :qk_width], 2, (2, config.key_heads, config.key_dim))
        qk = qk / (qk * qk).sum(-1, keepdim=True).add_(_L2_NORM_EPS).sqrt_()
        if (group := config.value_heads // config.key_heads) > 1:  # repeat q and k for each value head
            qk = torch.cat([qk] * group, 3) if config.tiled else torch.stack([qk] * group, 4).flatten(3, 4)
        v = torch.unflatten(convolved[..., qk_width:], 2, (config.value_heads, config.value_dim))
        decay = softplus(a[:, -token_count:] + self._dt) * self._decay
        rate = sigmoid(b[:, -token_count:])
        parts = qk[:, :, 0] * config.key_dim**-0.5, qk[:, :, 1], v, decay[..., None], rate[..., None]
        return DeltaRuleRows(*(part.transpose(1, 2) for part in parts))
