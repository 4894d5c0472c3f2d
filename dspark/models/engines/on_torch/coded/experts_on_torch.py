"""Computes MoE experts in plain torch, as the fallback where no fused kernel exists.

FP4 weights are dequantised in every pass, so this is many times slower than a kernel.
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from dspark.models.engines.on_torch.activations import sigmoid, silu
from dspark.models.engines.on_torch.coded.formats import Expert, as_tensor, decode_fp4

_DEQUANTISED_WEIGHTS = 1 << 25
"""The number of weights that a GPU dequantises at a time."""


class Gating(NamedTuple):
    """An expert's gated activation, g * sigmoid(g * (slope + cubic * g^2)) * (u + offset).

    g is the gate projection, clamped to at most `limit`, and u is the up projection, clamped to ± `limit`. The defaults
    give SwiGLU.
    """

    limit: float = math.inf
    slope: float = 1.0
    cubic: float = 0.0
    offset: float = 0.0

    def __call__(self, gate: Tensor, up: Tensor) -> Tensor:
        if self.limit < math.inf:
            gate = gate.clamp(max=self.limit)
            up = up.clamp(-self.limit, self.limit)
        if self.cubic:
            active = gate * sigmoid(gate * (self.slope + self.cubic * gate * gate))
        else:
            active = silu(gate) if self.slope == 1 else gate * sigmoid(gate * self.slope)
        return active * (up + self.offset if self.offset else up)


class StackedExpertMatrix(NamedTuple):
    """One matrix of every expert: floats [experts, out, in], or FP4 codes with scales. `bias` is [experts, out]."""

    weights: Tensor
    scales: Tensor | None = None
    bias: Tensor | None = None

    def product(self, x: Tensor, experts: Tensor | slice) -> Tensor:
        """Multiply x [..., tokens, in] by the matrices of these experts."""
        matrices = self.weights[experts]
        y = x @ (matrices if self.scales is None else decode_fp4(matrices, self.scales[experts]).to(x.dtype)).mT
        return y if self.bias is None else y + self.bias[experts].unsqueeze(-2)


Stacked = Sequence[StackedExpertMatrix]
"""The three projections: gate (w1), up (w3) and down (w2)."""


def stacked(experts: Sequence[Expert], device: torch.device | str) -> Stacked:
    """Upload the experts to a device, still quantised. They pass through the host's memory one matrix at a time."""

    def stack(matrix: int, part: int) -> Tensor:
        """Stack the codes (`part` 0) or the scales (1) of one projection."""
        stacked_part = torch.empty((len(experts), *experts[0][matrix][part].shape), dtype=torch.uint8, device=device)
        for number, expert in enumerate(experts):
            stacked_part[number].copy_(as_tensor(expert[matrix][part]))
        return stacked_part

    return [StackedExpertMatrix(stack(matrix, 0), stack(matrix, 1)) for matrix in range(3)]


class OneByOne:
    """MoE for a CPU: each chosen expert runs on the tokens that chose it, and results are added in expert order.

    `held` are the ids of the experts in this process. `product(matrix, expert, x)` multiplies `x` by the gate (0),
    up (1) or down (2) matrix of the expert `held[expert]`.
    """

    def __init__(self, product: Callable[[int, int, Tensor], Tensor], held: range, gating: Gating) -> None:
        self._multiply = product
        self._expert_ids = held
        self._gating = gating

    def __call__(self, x: Tensor, chosen: Tensor, weights: Tensor) -> Tensor:
        total = torch.zeros(x.shape, device=x.device)
        for expert_id in sorted(set(chosen.flatten().tolist()).intersection(self._expert_ids)):
            rows, top_k_indices = torch.where(chosen == expert_id)
            inputs = x[rows]
            expert = expert_id - self._expert_ids.start
            activations = self._gating(self._multiply(0, expert, inputs), self._multiply(1, expert, inputs))
            outputs = self._multiply(2, expert, activations)
            total.index_add_(0, rows, outputs * weights[rows, top_k_indices, None].float())
        return total


class DenseGpuExperts:
    """MoE for a GPU: min(experts, tokens * top-k) experts run on all tokens, masked by their routing weights.

    No shape depends on the routing, so a CUDA graph can capture it.
    """

    def __init__(self, matrices: Stacked, first: int, gating: Gating) -> None:
        self._matrices = matrices
        self._gating = gating
        gate, _, down = (stack.weights for stack in matrices)
        self._expert_ids = torch.arange(first, first + len(gate), device=gate.device)
        self._experts_per_piece = max(1, _DEQUANTISED_WEIGHTS // (gate.shape[1] * down.shape[1]))

    def __call__(self, x: Tensor, chosen: Tensor, weights: Tensor) -> Tensor:
        chosen_mask = chosen == self._expert_ids[:, None, None]
        expert_count = len(self._expert_ids)
        routing_weights = (chosen_mask * weights.float()).sum(2, keepdim=True)
        expert_groups: Sequence[Tensor | slice]
        if chosen.numel() < expert_count:
            busiest_experts = chosen_mask.flatten(1).sum(1).topk(chosen.numel()).indices.sort().values
            expert_groups = torch.split(busiest_experts, self._experts_per_piece)
        else:  # all experts run, and slices avoid the copy that a gather would make
            starts = range(0, expert_count, self._experts_per_piece)
            expert_groups = [slice(start, start + self._experts_per_piece) for start in starts]
        total = torch.zeros(x.shape, device=x.device)
        gate, up, down = self._matrices
        for experts in expert_groups:
            activations = self._gating(gate.product(x, experts), up.product(x, experts))
            total += (down.product(activations, experts) * routing_weights[experts]).sum(0)
        return total
