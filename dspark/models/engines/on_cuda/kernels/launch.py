"""Launches a Triton kernel with the options that all of this package's kernels share."""

from typing import Any

import torch
from torch import Tensor


def launch(kernel: Any, grid: tuple[int, ...], first: Tensor, *arguments: Any, **options: Any) -> None:
    """Launch `kernel` on the GPU that holds its `first` argument."""
    with torch.cuda.device(first.device):  # Triton launches on the current device
        kernel[grid](first, *arguments, enable_fp_fusion=False, **options)
