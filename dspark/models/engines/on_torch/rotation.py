"""Rotary position embedding (RoPE) on torch, in the NeoX style: dimension i is paired with i + head_dim / 2."""

import torch
from torch import Tensor

from dspark.models import rotary
from dspark.models.config import RopeScaling


class RopeTable:
    """The cosines and sines of all positions, each [length, head_dim]. The first half of the sines is negated."""

    def __init__(
        self,
        head_dim: int,
        theta: float,
        length: int,
        device: torch.device,
        dtype: torch.dtype,
        scaling: RopeScaling | None = None,
    ) -> None:
        cos, sin = map(torch.from_numpy, rotary.tables(head_dim, theta, length, scaling))
        self.cos = torch.cat([cos, cos], dim=-1).to(device=device, dtype=dtype)
        self.sin = torch.cat([-sin, sin], dim=-1).to(device=device, dtype=dtype)

    def at(self, positions: Tensor) -> tuple[Tensor, Tensor]:
        """Return the cosines and sines of `positions`, as [..., 1, head_dim] so that they broadcast over heads."""
        return self.cos[positions].unsqueeze(-2), self.sin[positions].unsqueeze(-2)


def rotate(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Apply the rotation to x [..., heads, head_dim]. Dimensions beyond the table's width stay as they are."""
    if (width := cos.shape[-1]) < x.shape[-1]:
        return torch.cat([rotate(x[..., :width], cos, sin), x[..., width:]], dim=-1)
    return torch.addcmul(x * cos, x.roll(x.shape[-1] // 2, dims=-1), sin)
