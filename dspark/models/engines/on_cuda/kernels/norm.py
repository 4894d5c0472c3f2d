"""RMS norm, with one program for each token."""

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.models.engines.on_cuda.kernels.launch import launch


@triton.jit
def _rms_norm(x, weight, y, eps, WIDTH: tl.constexpr, PADDED_WIDTH: tl.constexpr):
    features = tl.arange(0, PADDED_WIDTH)
    is_feature = features < WIDTH
    offsets = tl.program_id(0).to(tl.int64) * WIDTH + features
    values = tl.load(x + offsets, is_feature, 0.0).to(tl.float32)
    values *= tl.rsqrt(tl.sum(values * values) / WIDTH + eps)
    if weight is not None:
        values *= tl.load(weight + features, is_feature, 0.0).to(tl.float32)
    tl.store(y + offsets, values.to(y.dtype.element_ty), is_feature)


@torch.overrides.wrap_torch_function(lambda x, *others: (x,))
def rms_norm(x: Tensor, weight: Tensor | None, eps: float) -> Tensor:
    """Return the RMS norm of the last dimension of the contiguous `x`."""
    width = x.shape[-1]
    row_count = x.numel() // width
    y = torch.empty_like(x)
    padded_width = triton.next_power_of_2(width)
    warps = 8 if padded_width >= 2048 else 4
    launch(_rms_norm, (row_count,), x, weight, y, eps, WIDTH=width, PADDED_WIDTH=padded_width, num_warps=warps)
    return y
