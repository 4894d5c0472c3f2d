"""What a layer of a `DeltaNet` has in place of attention. Between its two products it computes in fp32."""

import torch
from torch import Tensor

from dspark.models.config import DeltaNet
from dspark.models.engines.on_torch.activations import sigmoid, silu, softplus
from dspark.models.engines.on_torch.delta_rule import DeltaRuleRows
from dspark.models.engines.on_torch.layer_weights import LayerWeights
from dspark.models.engines.on_torch.recurrence import Recurrence

_LENGTH_EPS = 1e-6
"""The epsilon for normalising queries and keys, whatever the config says of the other norms."""


class DeltaLayer:
    def __init__(self, net: DeltaNet, index: int, weights: LayerWeights) -> None:
        self._net = net
        self._number = net.layers.index(index)
        self._input_norm = weights.norm("input_layernorm")
        self._activation = sigmoid if net.sigmoid_gate else silu
        self._norm = weights.norm("linear_attn.norm")
        self._in = weights.linear("linear_attn.in_proj")
        self._out = weights.linear("linear_attn.out_proj")
        self._kernel = weights.take("linear_attn.conv1d").T.contiguous()
        self._decay = weights.take("linear_attn.decay")
        self._dt = weights.take("linear_attn.dt")

    def __call__(self, x: Tensor, recurrence: Recurrence) -> Tensor:
        projected = self._in(self._input_norm(x)).float()
        gates = self._net.value_heads * self._net.value_dim
        found = recurrence(self._number, projected[:, :-gates], self._convolve)
        gated = self._norm(found).flatten(1) * self._activation(projected[:, -gates:])
        return self._out(gated.to(x.dtype))

    def _convolve(self, inputs: Tensor) -> DeltaRuleRows:
        net = self._net
        count = inputs.shape[1] - len(self._kernel) + 1
        channels, b, a = torch.split(inputs, [net.channels, net.value_heads, net.value_heads], -1)
        mixed = channels[:, :count] * self._kernel[0]
        for back in range(1, len(self._kernel)):
            mixed += channels[:, back : back + count] * self._kernel[back]
        mixed = silu(mixed)
        keys = 2 * net.key_heads * net.key_dim
        qk = torch.unflatten(mixed[..., :keys], 2, (2, net.key_heads, net.key_dim))
        qk = qk / (qk * qk).sum(-1, keepdim=True).add_(_LENGTH_EPS).sqrt_()
        if (group := net.value_heads // net.key_heads) > 1:
            qk = torch.cat([qk] * group, 3) if net.tiled else torch.stack([qk] * group, 4).flatten(3, 4)
        v = torch.unflatten(mixed[..., keys:], 2, (net.value_heads, net.value_dim))
        decay = softplus(a[:, -count:] + self._dt) * self._decay
        rate = sigmoid(b[:, -count:])
        parts = qk[:, :, 0] * net.key_dim**-0.5, qk[:, :, 1], v, decay[..., None], rate[..., None]
        return DeltaRuleRows(*(part.transpose(1, 2) for part in parts))
