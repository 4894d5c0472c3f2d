"""Activations that give a number the same bits wherever in a tensor it lies, in fp32 on a CPU.

torch's `sigmoid`, `silu`, `softplus` and `gelu` do not. They compute what is left after the last pair of full vectors
with the C library, and that rest moves with the number of rows and of threads. `exp`, `log1p`, `tanh` and plain
arithmetic treat it like the other numbers. Other devices and dtypes promise no bits, and keep torch's single kernels.
"""

import math

import torch
from torch import Tensor
from torch.nn import functional as F

GELU_SLOPE = math.sqrt(8 / math.pi)
GELU_CUBIC = 0.044715 * GELU_SLOPE
"""GELU's tanh form is x * sigmoid(x * (slope + cubic * x^2)), because (1 + tanh(y)) / 2 is sigmoid(2 y)."""


def sigmoid(x: Tensor) -> Tensor:
    return _sigmoid_of_minus(x.neg()) if _keeps_bits(x) else x.sigmoid()


def silu(x: Tensor) -> Tensor:
    return sigmoid(x).mul_(x) if _keeps_bits(x) else F.silu(x)


def softplus(x: Tensor) -> Tensor:
    return x.abs().neg_().exp_().log1p_().add_(x.clamp(min=0)) if _keeps_bits(x) else F.softplus(x)


def gelu(x: Tensor) -> Tensor:
    """Compute GELU in its tanh form."""
    if not _keeps_bits(x):
        return F.gelu(x, approximate="tanh")
    return _sigmoid_of_minus((x * x).mul_(-GELU_CUBIC).sub_(GELU_SLOPE).mul_(x)).mul_(x)


def _keeps_bits(x: Tensor) -> bool:
    return x.device.type == "cpu" and x.dtype is torch.float32


def _sigmoid_of_minus(x: Tensor) -> Tensor:
    """Compute sigmoid(-x) in place."""
    return x.exp_().add_(1).reciprocal_()
