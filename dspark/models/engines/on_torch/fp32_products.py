"""A batch-invariant fp32 matmul for torch networks on a CPU, which calls dspark's C kernels.

It reads every weight once, so verifying a few drafts takes little longer than decoding one token. It also sums each
output in the same order for any number of tokens, so a token has the same bits alone, in a batch, and among drafts.

The kernels read weights in *panels*: groups of outputs that are interleaved for SIMD.
"""

import ctypes
import threading

import numpy as np
import torch
from torch import Tensor

from dspark.models.engines.on_torch.openmp import torch_threads
from dspark.models.engines.packed.weights import AlignedBuffer, Panels
from dspark.models.files.stored_tensor import from_floats
from dspark.native import step_library

_MAX_SINGLE_THREAD_MULTIPLICATIONS = 1 << 16
"""The number of multiplications up to which one thread is faster than waking the others."""


class _ThreadState(threading.local):
    def __init__(self) -> None:
        self.scratch = AlignedBuffer(np.uint8)


_thread_state = _ThreadState()


def is_available() -> bool:
    """Return whether dspark's C kernels are installed."""
    return step_library.library() is not None


class PanelWeight:
    """A linear layer `y = x @ weight.T` for fp32 CPU tensors. It keeps a copy of `weight` [out, in] in panels."""

    def __init__(self, weight: Tensor) -> None:
        assert weight.dtype is torch.float32
        self.out_features, self.in_features = weight.shape
        self._panels = Panels({"weight": from_floats(np.ascontiguousarray(weight.detach().numpy()))})
        self._matrix = self._panels.matrix("weight")
        self._panels.forget_file()

    def __call__(self, x: Tensor) -> Tensor:
        if x.dtype is not torch.float32 or x.shape[-1] != self.in_features:
            raise ValueError(f"x is {x.dtype} {list(x.shape)}, wanted float32 [..., {self.in_features}]")
        x = x.contiguous()
        rows = x.numel() // self.in_features
        width = step_library.padded(self.out_features)
        y = x.new_empty((*x.shape[:-1], width))
        openmp = torch_threads()
        if x.numel() * width <= _MAX_SINGLE_THREAD_MULTIPLICATIONS:
            openmp.threads = 1
        matmul_args = step_library.MatmulArgs(
            self._matrix, x.data_ptr(), None, y.data_ptr(), rows=rows, openmp=ctypes.pointer(openmp)
        )
        _thread_state.scratch.attach_as_scratch(matmul_args, len(_thread_state.scratch.array))
        # The kernel returns 0, or the size of the larger scratch buffer that it needs.
        panels = self._panels
        while scratch_bytes := panels.native.dspark_step_matmul(panels.instruction_set_id, matmul_args, openmp.threads):
            _thread_state.scratch.attach_as_scratch(matmul_args, scratch_bytes)
        return y if width == self.out_features else y[..., : self.out_features].contiguous()
