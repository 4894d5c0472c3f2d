"""A weight matrix in the form in which this machine multiplies it fastest.

On CPUs in fp32 that is the native product of `fp32_products`: six verify rows cost little more than one, which is what
speculation lives on. Everything else (no compiled library, bf16, CUDA) takes the plain product.
"""

from collections.abc import Callable

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.models.engines.on_torch import fp32_products


class Linear:
    """``y = x @ weight.T + bias`` for x [..., in] and weight [out, in]; owns the (possibly re-laid-out) weight."""

    def __init__(self, weight: Tensor, bias: Tensor | None = None) -> None:
        self.out_features, self.in_features = weight.shape
        self._product = _fastest_product(weight)
        self._bias = bias

    def __call__(self, x: Tensor) -> Tensor:
        return self._product(x) if self._bias is None else self._product(x) + self._bias


def _fastest_product(weight: Tensor) -> Callable[[Tensor], Tensor]:
    if weight.device.type == "cpu" and weight.dtype is torch.float32 and fp32_products.works():
        return fp32_products.PanelWeight(weight)
    weight = weight.contiguous()
    return lambda x: F.linear(x, weight)
