"""The linear layer of the torch engine, which picks the fastest matmul for its device and dtype.

In fp32 on a CPU that is dspark's C kernel (`fp32_products.py`). It takes little longer for six tokens than for one,
which makes verifying drafts cheap. bf16, GPUs and installations without the C kernels use `F.linear`.
"""

from collections.abc import Callable

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.models.engines.on_torch import activations, fp32_products


class Linear:
    """``y = x @ weight.T + bias`` for x [..., in] and weight [out, in]. It may keep a repacked copy of `weight`."""

    def __init__(self, weight: Tensor, bias: Tensor | None = None) -> None:
        self.out_features, self.in_features = weight.shape
        self._matmul = _choose_matmul(weight)
        self._bias = bias

    def __call__(self, x: Tensor, residual: Tensor | None = None) -> Tensor:
        """Return the product, added to `residual` if there is one."""
        y = self._matmul(x) if self._bias is None else self._matmul(x) + self._bias
        return y if residual is None else residual + y

    def gated(self, x: Tensor, gelu: bool) -> Tensor:
        """Return the second half of the product times the activation of its first half, which is GELU or SiLU."""
        gate, up = self(x).chunk(2, dim=-1)
        return activations.activate(gate, gelu) * up


def _choose_matmul(weight: Tensor) -> Callable[[Tensor], Tensor]:
    if weight.device.type == "cpu" and weight.dtype is torch.float32 and fp32_products.is_available():
        return fp32_products.PanelWeight(weight)
    weight = weight.contiguous()
    return lambda x: F.linear(x, weight)
