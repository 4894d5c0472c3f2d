"""Experts in plain torch, for where there is no kernel. They decode what they use, which takes many times as long."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.models.coded.formats import Expert, as_tensor, decode_fp4

Stacked = Sequence[tuple[Tensor, Tensor]]
"""Codes and scales of w1, w3 and w2, each [experts, out, bytes of a row]."""

_PIECE = 1 << 25
"""Weights that a GPU decodes at a time."""


def stacked(held: Sequence[Expert], device: torch.device | str) -> Stacked:
    """The experts' bytes on a device. They pass through the host's memory one matrix at a time."""

    def stack(matrix: int, part: int) -> Tensor:
        whole = torch.empty((len(held), *held[0][matrix][part].shape), dtype=torch.uint8, device=device)
        for number, expert in enumerate(held):
            whole[number].copy_(as_tensor(expert[matrix][part]))
        return whole

    return [(stack(matrix, 0), stack(matrix, 1)) for matrix in range(3)]


def _expert(x: Tensor, w1: Tensor, w3: Tensor, w2: Tensor, limit: float) -> Tensor:
    return (F.silu((x @ w1.mT).clamp(max=limit)) * (x @ w3.mT).clamp(-limit, limit)) @ w2.mT


class OneByOne:
    """For a CPU: each chosen expert meets the rows that chose it."""

    def __init__(self, held: Sequence[Expert], first: int, limit: float) -> None:
        self._held, self._limit = dict(enumerate(held, first)), limit

    def __call__(self, x: Tensor, chosen: Tensor, weights: Tensor) -> Tensor:
        total = torch.zeros(x.shape)
        for number in sorted(self._held.keys() & chosen.flatten().tolist()):
            rows, places = torch.where(chosen == number)
            w1, w3, w2 = (decode_fp4(*matrix) for matrix in self._held[number])
            total.index_add_(0, rows, _expert(x[rows].float(), w1, w3, w2, self._limit) * weights[rows, places, None])
        return total


class Together:
    """For a GPU: as many experts as the rows can have chosen meet all rows, so no shape depends on the choice."""

    def __init__(self, matrices: Stacked, first: int, limit: float) -> None:
        self._matrices, self._limit = matrices, limit
        codes = matrices[0][0]
        self._numbers = torch.arange(first, first + len(codes), device=codes.device)
        self._at_once = max(1, _PIECE // (2 * codes[0].numel()))

    def __call__(self, x: Tensor, chosen: Tensor, weights: Tensor) -> Tensor:
        hits = chosen == self._numbers[:, None, None]
        shares = (hits * weights.float()).sum(2, keepdim=True)
        used = hits.flatten(1).sum(1).topk(min(len(self._numbers), chosen.numel())).indices
        total = torch.zeros(x.shape, device=x.device)
        for some in torch.split(used, self._at_once):
            w1, w3, w2 = (decode_fp4(codes[some], scales[some]).to(x.dtype) for codes, scales in self._matrices)
            total += (_expert(x, w1, w3, w2, self._limit) * shares[some]).sum(0)
        return total
