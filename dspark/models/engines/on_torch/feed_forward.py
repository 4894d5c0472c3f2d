"""The feed-forward half of a layer in the torch decoder: a gated MLP, or a mixture of experts.

Each class takes the residual stream, applies its input norm, and returns what is to be added to the stream. With
`ranks`, it holds one tensor-parallel shard, and all-reduces the result.
"""

import torch
from torch import Tensor

from dspark.models.config import DecoderConfig, MoeConfig
from dspark.models.engines.on_torch import activations
from dspark.models.engines.on_torch.coded.experts_on_torch import Gating
from dspark.models.engines.on_torch.layer_weights import LayerWeights
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.engines.on_torch.routed_experts import ExpertProjection, ExpertWeights
from dspark.models.engines.shares import NetworkRanks

_GELU_GATING = Gating(slope=activations.GELU_SLOPE, cubic=activations.GELU_CUBIC)


def all_reduce(part: Tensor, ranks: NetworkRanks | None) -> Tensor:
    """Sum the partial outputs of a row-parallel linear layer over all ranks."""
    return part if ranks is None else ranks.all_reduce(part)


class Mlp:
    def __init__(self, config: DecoderConfig, weights: LayerWeights, ranks: NetworkRanks | None = None) -> None:
        self._ranks = ranks
        self.norm = weights.norm("post_attention_layernorm")
        self._gelu = config.gelu
        self._gate_up = weights.linear("mlp.gate_up_proj")
        self._down = weights.linear("mlp.down_proj")

    def __call__(self, x: Tensor) -> Tensor:
        return all_reduce(self.apply_to_normed(self.norm(x)), self._ranks)

    def apply_to_normed(self, normed: Tensor, residual: Tensor | None = None) -> Tensor:
        """Apply the MLP to an input that is already normed, and add any `residual`. The result is not all-reduced."""
        return self._down(self._gate_up.gated(normed, self._gelu), residual)


class MoeLayer:
    """An MoE layer, as `config.MoeConfig` describes it."""

    def __init__(self, config: DecoderConfig, weights: LayerWeights, ranks: NetworkRanks | None = None) -> None:
        assert config.experts is not None
        self._ranks = ranks
        self._experts = experts = config.experts
        self._shared_expert = Mlp(config, weights) if config.intermediate_size else None
        self._norm = self._shared_expert.norm if self._shared_expert else weights.norm("post_attention_layernorm")
        self._shared_gate = None
        if experts.shared_gate:
            self._shared_gate = weights.operators.linear(Matrix(weights.take("mlp.shared_gate")[None]))
        self._router = weights.linear("mlp.router")
        self._router_norm = weights.norm("router_norm")
        self._input_norm = weights.norm("experts_input_norm")
        self._output_norm = weights.norm("experts_output_norm")
        self._shared_norm = weights.norm("shared_output_norm")
        expert_weights = _take_expert_weights(experts, config.gelu, weights)
        self._routed_experts = weights.operators.routed_experts(expert_weights, weights.dtype, ranks)

    def __call__(self, x: Tensor) -> Tensor:
        normed = expert_input = router_input = self._norm(x)
        if self._experts.own_norms:
            expert_input = self._input_norm(x)
            router_input = self._router_norm(x) * x.shape[1] ** -0.5
        routed_output = self._routed_experts(expert_input, self._router(router_input))
        if self._shared_expert is None:
            return self._output_norm(all_reduce(routed_output, self._ranks))
        shared_output = self._shared_expert.apply_to_normed(normed)
        if not self._experts.own_norms:
            return all_reduce(routed_output + self._gate_shared(shared_output, normed), self._ranks)
        if self._ranks is not None:  # each output is normed separately, so each is all-reduced first
            routed_output, shared_output = self._ranks.all_reduce(torch.cat([routed_output, shared_output])).chunk(2)
        return self._output_norm(routed_output) + self._gate_shared(self._shared_norm(shared_output), normed)

    def _gate_shared(self, shared: Tensor, normed: Tensor) -> Tensor:
        return shared if self._shared_gate is None else shared * activations.sigmoid(self._shared_gate(normed))


def _take_expert_weights(experts: MoeConfig, gelu: bool, weights: LayerWeights) -> ExpertWeights:
    gating = _GELU_GATING if gelu else Gating()
    if experts.limit:  # gpt-oss's clamped SwiGLU
        gating = Gating(experts.limit, slope=1.702, offset=1.0)
    names = [f"mlp.experts.{part}_proj" for part in ("gate", "up", "down")]
    projections = [ExpertProjection(weights.take_matrix(name), weights.take_bias(name)) for name in names]
    return ExpertWeights(experts, projections, gating, weights.take("mlp.expert_scales") if experts.own_norms else None)
