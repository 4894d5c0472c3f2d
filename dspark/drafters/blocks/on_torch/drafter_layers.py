"""The layers of a DSpark or DFlash drafter on torch: Qwen3's, with or without DFlash 2's convolutions, or Gemma 4's.

A layer's queries come from the *block*, which is the draft positions of one request. Its keys and values come from the
block and from the *context*, which is the target's projected hidden states. `drafter.py` has the whole network.
"""

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from dspark.drafters.blocks.drafter_config import ConvolutionConfig, DrafterConfig
from dspark.drafters.blocks.on_torch.drafter_operators import Angles, DrafterOperators, Operator, Product


class DraftLayer:
    """The layer `index` of a drafter. `weights` are named relative to the layer, and `all_reduce` sums over ranks."""

    def __init__(
        self,
        config: DrafterConfig,
        index: int,
        weights: Mapping[str, Tensor],
        operators: DrafterOperators,
        all_reduce: Operator | None,
    ) -> None:
        self._is_gemma = config.gemma
        self._output_scale = weights.get("layer_scalar")
        self._norms = {
            name.removesuffix(".weight"): operators.norm(weight, config.rms_eps)
            for name, weight in weights.items()
            if name.endswith("layernorm.weight")
        }
        self.self_attention = operators.self_attention(config, index, weights)
        self._gated = operators.gated_product(
            weights["mlp.gate_proj.weight"], weights["mlp.up_proj.weight"], gelu=config.gemma
        )
        self._out, self._down = (
            _summed_over_ranks(operators.product(weights[f"{name}.weight"]), all_reduce)
            for name in ("self_attn.o_proj", "mlp.down_proj")
        )
        self._convolutions = {
            part: _Convolution(
                sizes, weights[f"{part}.base_kernel"], operators.product(weights[f"{part}.kernel_projection.weight"])
            )
            for part in ("attention_conv", "mlp_conv")
            if (sizes := config.convolution)
        }

    def __call__(self, x: Tensor, angles: Angles, attention: Any) -> Tensor:
        """Return the residual stream after this layer. `attention` is of the kind that the operators take."""

        def attend(x: Tensor, residual: Tensor | None = None) -> Tensor:
            return self._out(self.self_attention(x, angles, attention), residual)

        norms = self._norms
        h = norms["input_layernorm"](x)
        if self._is_gemma:
            assert self._output_scale is not None
            x = x + norms["post_attention_layernorm"](attend(h))
            x = x + norms["post_feedforward_layernorm"](self._mlp(norms["pre_feedforward_layernorm"](x)))
            return x * self._output_scale
        x = self._add_sublayer("attention_conv", attend, h, x)
        return self._add_sublayer("mlp_conv", self._mlp, norms["post_attention_layernorm"](x), x)

    def _mlp(self, x: Tensor, residual: Tensor | None = None) -> Tensor:
        return self._down(self._gated(x), residual)

    def _add_sublayer(self, name: str, sublayer: Product, h: Tensor, residual: Tensor) -> Tensor:
        return residual + self._convolutions[name].around(sublayer, h) if self._convolutions else sublayer(h, residual)


def _summed_over_ranks(product: Product, all_reduce: Operator | None) -> Product:
    if all_reduce is None:
        return product
    return lambda x, residual=None: all_reduce(product(x)) if residual is None else residual + all_reduce(product(x))


class _Convolution:
    """DFlash 2's dynamic causal convolution over the positions of a block, before and after a sublayer.

    Its kernel is the static `base` [2, kernel size, d] plus a projection of the input, which gives one value for each
    group of features.
    """

    def __init__(self, sizes: ConvolutionConfig, base: Tensor, projection: Operator) -> None:
        self._base = base.view(2, sizes.rows, -1, sizes.group)
        self._projection = projection

    def around(self, sublayer: Operator, h: Tensor) -> Tensor:
        """Convolve `h` [requests, block positions, d], apply the sublayer, and convolve its output."""
        dynamic_kernel = self._projection(h).view(*h.shape[:-1], *self._base.shape[:-1], 1)
        input_kernel, output_kernel = (self._base + dynamic_kernel).unbind(2)
        return _causal_convolve(sublayer(_causal_convolve(h, input_kernel)), output_kernel)


def _causal_convolve(rows: Tensor, weights: Tensor) -> Tensor:
    """Convolve along a block with per-position `weights` [requests, block positions, kernel size, groups, group]."""
    weights = weights.flatten(3)
    mixed = rows * weights[:, :, 0]
    for lag in range(1, min(weights.shape[2], rows.shape[1])):
        mixed[:, lag:].addcmul_(rows[:, :-lag], weights[:, lag:, lag])
    return mixed
