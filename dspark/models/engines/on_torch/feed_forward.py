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

_GELU = Gating(slope=activations.GELU_SLOPE, cubic=activations.GELU_CUBIC)


def activated(gate: Tensor, gelu: bool) -> Tensor:
    return activations.gelu(gate) if gelu else activations.silu(gate)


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
        return all_reduce(self.of_normed(self.norm(x)), self._ranks)

    def of_normed(self, h: Tensor) -> Tensor:
        """Apply the MLP to an input that is already normed. The result is not all-reduced."""
        gate, up = self._gate_up(h).chunk(2, dim=-1)
        return self._down(activated(gate, self._gelu) * up)


class MoeLayer:
    """An MoE layer, as `config.MoeConfig` describes it. The routing stays on a GPU, so a CUDA graph can capture it."""

    def __init__(self, config: DecoderConfig, weights: LayerWeights, ranks: NetworkRanks | None = None) -> None:
        assert config.experts is not None
        self._ranks = ranks
        self._experts = experts = config.experts
        self._shared = Mlp(config, weights) if config.intermediate_size else None
        self._norm = self._shared.norm if self._shared else weights.norm("post_attention_layernorm")
        self._shared_gate = Linear(weights.take("mlp.shared_gate")[None]) if experts.shared_gate else None
        self._router = weights.linear("mlp.router")
        self._router_norm = weights.norm("router_norm")
        self._input_norm = weights.norm("experts_input_norm")
        self._output_norm = weights.norm("experts_output_norm")
        self._shared_norm = weights.norm("shared_output_norm")
        self._scales = weights.take("mlp.expert_scales") if experts.own_norms else None
        self._sum = _routed_sum(experts, config.gelu, weights)

    def __call__(self, x: Tensor) -> Tensor:
        h = expert_input = router_input = self._norm(x)
        if self._experts.own_norms:
            expert_input = self._input_norm(x)
            router_input = self._router_norm(x) * x.shape[1] ** -0.5
        routed_output = self._sum(expert_input, *self._route(router_input)).to(x.dtype)
        if self._shared is None:
            return self._output_norm(all_reduce(routed_output, self._ranks))
        shared_output = self._shared.of_normed(h)
        if not self._experts.own_norms:
            return all_reduce(routed_output + self._gate_shared(shared_output, h), self._ranks)
        if self._ranks is not None:  # a norm needs the whole sum, so both sums travel
            routed_output, shared_output = self._ranks.all_reduce(torch.cat([routed_output, shared_output])).chunk(2)
        return self._output_norm(routed_output) + self._gate_shared(self._shared_norm(shared_output), h)

    def _gate_shared(self, shared: Tensor, h: Tensor) -> Tensor:
        return shared if self._shared_gate is None else shared * activations.sigmoid(self._shared_gate(h))

    def _route(self, h: Tensor) -> tuple[Tensor, Tensor]:
        """Return the experts [tokens, active] that each token is routed to, and their weights in fp32."""
        scores = self._router(h).float()
        top_scores, chosen = scores.topk(self._experts.active)
        if self._ranks is not None:
            chosen = _take_choice_of_rank_0(chosen, self._experts.count, self._ranks)
            top_scores = scores.gather(1, chosen)
        routing_weights = scores.softmax(1).gather(1, chosen) if self._experts.softmax_of_all else top_scores.softmax(1)
        return chosen, routing_weights if self._scales is None else routing_weights * self._scales[chosen]


def _take_choice_of_rank_0(chosen: Tensor, expert_count: int, ranks: NetworkRanks) -> Tensor:
    """Return the experts that rank 0 has chosen, without waiting for a GPU.

    Each rank has a slice of every expert, so all must run the same experts. But the last bit of a router's score
    depends on the hardware, and can decide a near tie. The received ids are clamped, since they index the weights.
    """
    expert_ids = chosen.float() if ranks.rank == 0 else torch.zeros_like(chosen, dtype=torch.float32)
    return ranks.sum_tensor(expert_ids).long().clamp(0, expert_count - 1)


def _routed_sum(experts: MoeConfig, gelu: bool, weights: LayerWeights) -> RoutedSum:
    gating = Gating(experts.limit, slope=1.702, offset=1.0) if experts.limit else _GELU if gelu else Gating()
    stacks = [weights.stack(f"mlp.experts.{part}_proj", experts.count) for part in ("gate", "up", "down")]
    if weights.device.type != "cpu":
        return on_gpu(stacks, 0, gating, weights.dtype)
    products = [[_product(stack, number) for number in range(experts.count)] for stack in stacks]
    return OneByOne(lambda matrix, number, x: products[matrix][number](x), range(experts.count), gating)


def _product(stack: StackedExpertMatrix, number: int) -> Callable[[Tensor], Tensor]:
    """Return the product with one expert's matrix on a CPU, where `Linear` gives the same bits in any batch."""
    matrix, scales, bias = (None if part is None else part[number] for part in stack)
    assert matrix is not None
    if scales is None:
        return Linear(matrix, bias)
    return lambda x: Linear(decode_fp4(matrix, scales).to(x.dtype), bias)(x)
