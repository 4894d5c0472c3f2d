"""One layer of the torch decoder: attention or Gated DeltaNet, and then an MLP or MoE.

The same classes serve all model families. `DecoderConfig` says which optional parts exist, and `LayerWeights.norm`
gives the identity for a norm that a family lacks.
"""

import math
from collections.abc import Callable

import torch
from torch import Tensor

from dspark.models.config import DecoderConfig
from dspark.models.engines.on_torch.activations import activate, sigmoid
from dspark.models.engines.on_torch.attention import Attention
from dspark.models.engines.on_torch.delta_layer import DeltaLayer
from dspark.models.engines.on_torch.delta_mixer import RecurrentPass
from dspark.models.engines.on_torch.feed_forward import Mlp, MoeLayer, all_reduce
from dspark.models.engines.on_torch.layer_weights import LayerWeights
from dspark.models.engines.on_torch.operators import HeadTransform, Norm
from dspark.models.engines.shares import NetworkRanks


class SelfAttention:
    """An attention layer's input norm, projections, QK norm and RoPE. The caller's `Attention` has the KV cache."""

    def __init__(self, config: DecoderConfig, index: int, weights: LayerWeights) -> None:
        self._index = index
        self._operators = weights.operators
        sizes = config.layer(index)
        self._head_dim = sizes.head_dim
        self._input_norm = weights.norm("input_layernorm")
        self._qkv = weights.linear("self_attn.qkv_proj")
        self._out = weights.linear("self_attn.o_proj")
        query_norm = Norm(weights.take("self_attn.q_norm"), config.rms_eps) if config.qk_norm else None
        key_norm = weights.norm("self_attn.k_norm")
        if config.weightless_qk_norm:
            query_norm = key_norm = Norm(None, config.rms_eps)
        self._transform = HeadTransform(
            heads=config.heads,
            kv_heads=sizes.kv_heads,
            query_norm=query_norm,
            key_norm=key_norm,
            value_norm=Norm(None, config.rms_eps) if config.value_norm else None,
            has_rope=index not in config.unrotated_layers,
            query_scale=sizes.query_scale,
            computes_kv=sizes.kv_source_layer == index,
        )
        self._sinks = weights.take("self_attn.sinks").float() if config.sinks else None
        self._gate = weights.linear("self_attn.gate_proj") if config.attention_gate else None

    def __call__(
        self, x: Tensor, angles: tuple[Tensor, Tensor], attention: Attention, residual: Tensor | None = None
    ) -> Tensor:
        """Return the layer's output for the residual stream `x`, added to `residual` if there is one."""
        normed = self._input_norm(x)
        qkv = torch.unflatten(self._qkv(normed), 1, (-1, self._head_dim))
        attended = self._operators.self_attention(attention, self._index, qkv, self._transform, angles, self._sinks)
        return self._out(attended if self._gate is None else attended * sigmoid(self._gate(normed)), residual)


class _PerLayerInput:
    """The gated projection by which a layer adds a token's per-layer embedding to the residual stream."""

    def __init__(self, config: DecoderConfig, weights: LayerWeights) -> None:
        self._gate = weights.linear("per_layer_input_gate")
        self._up = weights.linear("per_layer_projection")
        self._norm = weights.norm("post_per_layer_input_norm")
        self._gelu = config.gelu

    def __call__(self, x: Tensor, layer_input: Tensor) -> Tensor:
        return self._norm(self._up(activate(self._gate(x), self._gelu) * layer_input))


class DecoderLayer:
    """One decoder layer. With `ranks`, it is one tensor-parallel shard, and all-reduces its outputs."""

    def __init__(
        self, config: DecoderConfig, index: int, weights: LayerWeights, ranks: NetworkRanks | None = None
    ) -> None:
        self._ranks = ranks
        self._residual_scale = config.residual_scale
        delta_net = config.delta_net if config.is_recurrent(index) else None
        self._attention = DeltaLayer(delta_net, index, weights) if delta_net else SelfAttention(config, index, weights)
        self._feed_forward = (Mlp if config.experts is None else MoeLayer)(config, weights, ranks)
        self._attention_output_norm = weights.norm("attention_output_norm", config.output_norm_eps)
        self._mlp_output_norm = weights.norm("mlp_output_norm", config.output_norm_eps)
        self._per_layer_input = _PerLayerInput(config, weights) if config.layer_input_size else None
        self._output_scale = weights.take("layer_scalar") if config.layer_scalars else None
        # Where nothing comes between a sublayer's last product and the residual stream, one kernel can do both.
        self._fuses_residual = ranks is None and config.residual_scale == 1 and not config.output_norms

    def __call__(
        self,
        x: Tensor,
        angles: tuple[Tensor, Tensor],
        attention: Attention,
        layer_input: Tensor | None,
        recurrence: RecurrentPass | None = None,
    ) -> Tensor:
        """Return the residual stream [tokens, d] after this layer. `layer_input` is its part of `LayerInputs`."""
        x = self.add_attention(x, angles, attention, recurrence)
        if self._fuses_residual and isinstance(self._feed_forward, Mlp):
            x = self._feed_forward.apply_to_normed(self._feed_forward.norm(x), residual=x)
        else:
            x = self._add_residual(x, self._feed_forward(x), self._mlp_output_norm)
        if self._per_layer_input is not None and layer_input is not None:
            x = x + self._per_layer_input(x, layer_input)
        return x if self._output_scale is None else x * self._output_scale

    def add_attention(
        self, x: Tensor, angles: tuple[Tensor, Tensor], attention: Attention, recurrence: RecurrentPass | None = None
    ) -> Tensor:
        """Return the residual stream after the layer's first half, which is all that writes to the KV cache."""
        residual = x if self._fuses_residual else None
        if isinstance(self._attention, DeltaLayer):
            assert recurrence is not None
            attended = self._attention(x, recurrence, residual)
        else:
            attended = self._attention(x, angles, attention, residual)
        if self._fuses_residual:
            return attended
        return self._add_residual(x, all_reduce(attended, self._ranks), self._attention_output_norm)

    def _add_residual(self, x: Tensor, output: Tensor, norm: Callable[[Tensor], Tensor]) -> Tensor:
        # Avoid `add(alpha=)`, whose last bit on a CPU depends on an element's place in the batch.
        change = norm(output)
        return x + (change if self._residual_scale == 1 else change * self._residual_scale)


class LayerInputs:
    """Gemma 4's per-layer embeddings, of shape [tokens, layers, layer_input_size].

    Each is a row of a lookup table, mixed with a projection of the token's embedding.
    """

    def __init__(self, config: DecoderConfig, weights: LayerWeights) -> None:
        self._table = weights.take("embed_tokens_per_layer")
        self._shape = (config.layers, config.layer_input_size)
        self._projection = weights.linear("per_layer_model_projection")
        self._norm = weights.norm("per_layer_projection_norm")

    def __call__(self, ids: Tensor, embedded: Tensor) -> Tensor:
        projected = torch.unflatten(self._projection(embedded) * embedded.shape[1] ** -0.5, 1, self._shape)
        looked_up = self._table[ids].view_as(projected) * math.sqrt(self._shape[1])
        return (self._norm(projected) + looked_up) * math.sqrt(0.5)
