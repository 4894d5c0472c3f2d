"""A Gated DeltaNet layer: linear attention with a recurrent state, which replaces a layer's self-attention."""

from torch import Tensor

from dspark.models.config import DeltaNet
from dspark.models.engines.on_torch.delta_mixer import DeltaWeights, RecurrentPass
from dspark.models.engines.on_torch.layer_weights import LayerWeights


class DeltaLayer:
    """The layer `index`: its input norm, its projections, and the `DeltaMixer` between them."""

    def __init__(self, config: DeltaNet, index: int, weights: LayerWeights) -> None:
        self._input_norm = weights.norm("input_layernorm")
        self._in_proj = weights.linear("linear_attn.in_proj")
        self._out_proj = weights.linear("linear_attn.out_proj")
        mixer_weights = DeltaWeights(
            config,
            layer=config.layers.index(index),
            convolution=weights.take("linear_attn.conv1d").T.contiguous(),
            decay_rates=weights.take("linear_attn.decay"),
            dt_bias=weights.take("linear_attn.dt"),
            norm=weights.take("linear_attn.norm"),
            norm_eps=weights.eps,
        )
        self._mixer = weights.operators.delta_mixer(mixer_weights)

    def __call__(self, x: Tensor, recurrence: RecurrentPass, residual: Tensor | None = None) -> Tensor:
        """Return the layer's output for the residual stream `x`, added to `residual` if there is one."""
        return self._out_proj(self._mixer(self._in_proj(self._input_norm(x)), recurrence), residual)
