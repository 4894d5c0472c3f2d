"""Batch-invariant activation functions: in fp32 on a CPU, an element's result does not depend on its place in a tensor.

torch's `sigmoid`, `silu`, `softplus` and `gelu` compute most elements with SIMD, but the tail with the C library, which
rounds differently. Which elements are in the tail depends on the batch size and the threads. So they are rebuilt here
from `exp`, `log1p` and arithmetic, which have no such tail. Other devices and dtypes keep torch's fused kernels.
"""

import math

import torch
from torch import Tensor
from torch.nn import functional as F

GELU_SLOPE = math.sqrt(8 / math.pi)
GELU_CUBIC = 0.044715 * GELU_SLOPE
"""GELU's tanh form is x * sigmoid(x * (slope + cubic * x^2)), because (1 + tanh(y)) / 2 is sigmoid(2 y)."""


def sigmoid(x: Tensor) -> Tensor:
    return _sigmoid_of_minus(x.neg()) if _must_be_batch_invariant(x) else x.sigmoid()


def silu(x: Tensor) -> Tensor:
    return sigmoid(x).mul_(x) if _must_be_batch_invariant(x) else F.silu(x)


def softplus(x: Tensor) -> Tensor:
    return x.abs().neg_().exp_().log1p_().add_(x.clamp(min=0)) if _must_be_batch_invariant(x) else F.softplus(x)


def gelu(x: Tensor) -> Tensor:
    """Compute GELU in its tanh form."""
    if not _must_be_batch_invariant(x):
        return F.gelu(x, approximate="tanh")
    return _sigmoid_of_minus((x * x).mul_(-GELU_CUBIC).sub_(GELU_SLOPE).mul_(x)).mul_(x)


def activate(gate: Tensor, is_gelu: bool) -> Tensor:
    return gelu(gate) if is_gelu else silu(gate)


def _must_be_batch_invariant(x: Tensor) -> bool:
    return x.device.type == "cpu" and x.dtype is torch.float32


def _sigmoid_of_minus(x: Tensor) -> Tensor:
    """Compute sigmoid(-x) in place."""
    return x.exp_().add_(1).reciprocal_()
