"""Experts in plain torch, for where there is no kernel. They decode what they use, which takes many times as long."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from dspark.models.engines.on_torch.activations import sigmoid, silu
from dspark.models.engines.on_torch.coded.formats import Expert, as_tensor, decode_fp4

_PIECE = 1 << 25
"""Weights that a GPU decodes at a time."""


class Gating(NamedTuple):
    """g * sigmoid(g * (slope + cubic * g^2)) * (u + offset), where g is the gate below `limit`, and u is up within it.

    The defaults are SiLU's.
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


class Stack(NamedTuple):
    """One matrix of every expert: floats [experts, out, in], or FP4 codes with scales. `bias` is [experts, out]."""

    weights: Tensor
    scales: Tensor | None = None
    bias: Tensor | None = None

    def product(self, x: Tensor, some: Tensor | slice) -> Tensor:
        """x [..., rows, in] with these experts' matrices."""
        matrices = self.weights[some]
        y = x @ (matrices if self.scales is None else decode_fp4(matrices, self.scales[some]).to(x.dtype)).mT
        return y if self.bias is None else y + self.bias[some].unsqueeze(-2)


Stacked = Sequence[Stack]
"""Gate (w1), up (w3) and down (w2)."""


def stacked(held: Sequence[Expert], device: torch.device | str) -> Stacked:
    """The experts' bytes on a device. They pass through the host's memory one matrix at a time."""

    def stack(matrix: int, part: int) -> Tensor:
        whole = torch.empty((len(held), *held[0][matrix][part].shape), dtype=torch.uint8, device=device)
        for number, expert in enumerate(held):
            whole[number].copy_(as_tensor(expert[matrix][part]))
        return whole

    return [Stack(stack(matrix, 0), stack(matrix, 1)) for matrix in range(3)]


class OneByOne:
    """MoE for a CPU: each chosen expert runs on the tokens that chose it, and results are added in expert order.

    `product(matrix, expert, x)` multiplies by gate (0), up (1) or down (2) of one of the experts `held`, counted from
    0.
    """

    def __init__(self, product: Callable[[int, int, Tensor], Tensor], held: range, gating: Gating) -> None:
        self._product = product
        self._held = held
        self._gating = gating

    def __call__(self, x: Tensor, chosen: Tensor, weights: Tensor) -> Tensor:
        total = torch.zeros(x.shape)
        for number in sorted(set(chosen.flatten().tolist()).intersection(self._held)):
            rows, places = torch.where(chosen == number)
            inputs = x[rows]
            expert = number - self._held.start
            between = self._gating(self._product(0, expert, inputs), self._product(1, expert, inputs))
            total.index_add_(0, rows, self._product(2, expert, between) * weights[rows, places, None].float())
        return total


class Together:
    """MoE for a GPU: as many experts as can have been chosen run on all tokens, so no shape depends on the routing."""

    def __init__(self, matrices: Stacked, first: int, gating: Gating) -> None:
        self._matrices = matrices
        self._gating = gating
        gate, _, down = (stack.weights for stack in matrices)
        self._numbers = torch.arange(first, first + len(gate), device=gate.device)
        self._at_once = max(1, _PIECE // (gate.shape[1] * down.shape[1]))

    def __call__(self, x: Tensor, chosen: Tensor, weights: Tensor) -> Tensor:
        hits = chosen == self._numbers[:, None, None]
        count = len(self._numbers)
        shares = (hits * weights.float()).sum(2, keepdim=True)
        pieces: Sequence[Tensor | slice]
        if chosen.numel() < count:
            pieces = torch.split(hits.flatten(1).sum(1).topk(chosen.numel()).indices.sort().values, self._at_once)
        else:  # read where they lie
            pieces = [slice(start, start + self._at_once) for start in range(0, count, self._at_once)]
        total = torch.zeros(x.shape, device=x.device)
        gate, up, down = self._matrices
        for some in pieces:
            between = self._gating(gate.product(x, some), up.product(x, some))
            total += (down.product(between, some) * shares[some]).sum(0)
        return total
