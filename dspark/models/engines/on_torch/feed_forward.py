"""The feed-forward half of a layer in the torch decoder: a gated MLP, or a mixture of experts.

Each class takes the residual stream, applies its input norm, and returns what is to be added to the stream. With
`ranks`, it holds one tensor-parallel shard, and all-reduces the result.
"""

from collections.abc import Callable

import torch
from torch import Tensor

from dspark.models.config import DecoderConfig, MoeConfig
from dspark.models.engines.on_torch import activations
from dspark.models.engines.on_torch.coded.experts import RoutedSum, on_gpu
from dspark.models.engines.on_torch.coded.experts_on_torch import Gating, OneByOne, StackedExpertMatrix
from dspark.models.engines.on_torch.coded.formats import decode_fp4
from dspark.models.engines.on_torch.layer_weights import LayerWeights
from dspark.models.engines.on_torch.linear import Linear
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
    """An MoE layer, as `config.MoeConfig` describes it. The routing stays on a GPU, so a CUDA graph can capture it."""

    def __init__(self, config: DecoderConfig, weights: LayerWeights, ranks: NetworkRanks | None = None) -> None:
        assert config.experts is not None
        self._ranks = ranks
        self._experts = experts = config.experts
        self._shared_expert = Mlp(config, weights) if config.intermediate_size else None
        self._norm = self._shared_expert.norm if self._shared_expert else weights.norm("post_attention_layernorm")
        self._shared_gate = Linear(weights.take("mlp.shared_gate")[None]) if experts.shared_gate else None
        self._router = weights.linear("mlp.router")
        self._router_norm = weights.norm("router_norm")
        self._input_norm = weights.norm("experts_input_norm")
        self._output_norm = weights.norm("experts_output_norm")
        self._shared_norm = weights.norm("shared_output_norm")
        self._expert_scales = weights.take("mlp.expert_scales") if experts.own_norms else None
        self._routed_experts = _build_routed_experts(experts, config.gelu, weights)

    def __call__(self, x: Tensor) -> Tensor:
        normed = expert_input = router_input = self._norm(x)
        if self._experts.own_norms:
            expert_input = self._input_norm(x)
            router_input = self._router_norm(x) * x.shape[1] ** -0.5
        routed_output = self._routed_experts(expert_input, *self._route(router_input)).to(x.dtype)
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

    def _route(self, normed: Tensor) -> tuple[Tensor, Tensor]:
        """Return the experts [tokens, active] that each token is routed to, and their weights in fp32."""
        scores = self._router(normed).float()
        top_scores, chosen = scores.topk(self._experts.active)
        if self._ranks is not None:
            chosen = _take_choice_of_rank_0(chosen, self._experts.count, self._ranks)
            top_scores = scores.gather(1, chosen)
        routing_weights = scores.softmax(1).gather(1, chosen) if self._experts.softmax_of_all else top_scores.softmax(1)
        if self._expert_scales is not None:
            routing_weights = routing_weights * self._expert_scales[chosen]
        return chosen, routing_weights


def _take_choice_of_rank_0(chosen: Tensor, expert_count: int, ranks: NetworkRanks) -> Tensor:
    """Return the experts that rank 0 has chosen, without waiting for a GPU.

    Each rank has a slice of every expert, so all must run the same experts. But the last bit of a router's score
    depends on the hardware, and can decide a near tie. The received ids are clamped, since they index the weights.
    """
    expert_ids = chosen.float() if ranks.rank == 0 else torch.zeros_like(chosen, dtype=torch.float32)
    return ranks.sum_tensor(expert_ids).long().clamp(0, expert_count - 1)


def _build_routed_experts(experts: MoeConfig, gelu: bool, weights: LayerWeights) -> RoutedSum:
    gating = _GELU_GATING if gelu else Gating()
    if experts.limit:  # gpt-oss's clamped SwiGLU
        gating = Gating(experts.limit, slope=1.702, offset=1.0)
    stacks = [weights.stack(f"mlp.experts.{part}_proj", experts.count) for part in ("gate", "up", "down")]
    if weights.device.type != "cpu":
        return on_gpu(stacks, 0, gating, weights.dtype)
    products = [[_build_expert_matmul(stack, expert) for expert in range(experts.count)] for stack in stacks]
    return OneByOne(lambda matrix, expert, x: products[matrix][expert](x), range(experts.count), gating)


def _build_expert_matmul(stack: StackedExpertMatrix, expert: int) -> Callable[[Tensor], Tensor]:
    """Return the product with one expert's matrix on a CPU, where `Linear` gives the same bits in any batch."""
    matrix, scales, bias = (None if part is None else part[expert] for part in stack)
    assert matrix is not None
    if scales is None:
        return Linear(matrix, bias)
    return lambda x: Linear(decode_fp4(matrix, scales).to(x.dtype), bias)(x)
