"""Calls dspark's C kernels from torch, for CPU matmuls with weights that stay in FP8, bf16 or FP4.

FP8 and bf16 matrices are read straight from their stored bytes (`matmul/row_major_matmul.h`). FP4 experts are repacked
into *panels*, the kernels' interleaved SIMD layout, and run as in the packed engine (`layers/moe.h`).

The kernels run on torch's threads, and a token has the same bits in any batch.
"""

import mmap
from collections.abc import Sequence
from functools import lru_cache

import numpy as np
import torch
from gguf import GGMLQuantizationType as Kind
from torch import Tensor

from dspark.models.engines.on_torch.coded.formats import FP4_BLOCK, Coded, Expert
from dspark.models.engines.on_torch.openmp import torch_threads
from dspark.models.engines.packed.weights import AlignedBuffer, Panels, best_instructions
from dspark.models.files.expert_tensors import mxfp4_rows
from dspark.models.files.stored_tensor import StackedTensors, StoredTensor
from dspark.native import step_library

_MATRICES = "gate", "up", "down"


def supports_input_width(inputs: int) -> bool:
    """Return whether `CodedCpuProduct` supports this input width. `row_major_matrix` in step.h has the rule."""
    return step_library.library() is not None and inputs % 128 == 0


def takes_experts() -> bool:
    """Return whether `ExpertSum` can run, which needs the compiled library."""
    return step_library.library() is not None


class CodedCpuProduct:
    """A linear layer for FP8 codes with a scale for each square `tile`, or for bf16 bytes without `scales`."""

    def __init__(
        self, codes: np.ndarray, scales: np.ndarray | None = None, tile: int = 0, instructions: str | None = None
    ) -> None:
        native = step_library.library()
        assert native is not None
        if tile not in ((0,) if scales is None else (32, 128)):
            raise ValueError(f"compiled code has no tiles of {tile}")
        self._native = native
        self._keep_alive = (codes, scales)  # compiled code holds their addresses
        self._instruction_set = step_library.INSTRUCTIONS.index(instructions or best_instructions())
        self._matrix = step_library.RowMajorMatrix(codes.ctypes.data, stride=codes.strides[0], scale_block=tile)
        if scales is not None:
            self._matrix.scales = scales.ctypes.data
            self._matrix.scale_stride = scales.strides[0]
        self._outputs = len(codes)
        self._inputs = codes.shape[1] // (2 if scales is None else 1)
        # Touch each page of a mapped file now, so that the first request does not wait for the disk.
        (codes.reshape(1, -1) if codes.flags.c_contiguous else codes)[:, :: mmap.PAGESIZE].max(initial=0)

    def __call__(self, x: Tensor) -> Tensor:
        if x.shape[-1] != self._inputs or not x.is_cpu:
            raise ValueError(f"x is {list(x.shape)} on {x.device}, wanted [..., {self._inputs}] on the CPU")
        floats = x.float().contiguous()
        y = floats.new_empty((*x.shape[:-1], self._outputs))
        matmul_args = step_library.RowMajorMatmulArgs(
            self._matrix, self._outputs, self._inputs, floats.data_ptr(), y.data_ptr(), x.numel() // self._inputs
        )
        self._native.dspark_step_row_major_matmul(self._instruction_set, matmul_args, torch_threads())
        return y.to(x.dtype)


class ExpertSum:
    """The C implementation of `CodedExperts`, which has checked all shapes. With `narrow`, activations have 8 bits."""

    def __init__(
        self, held: Sequence[Expert], first: int, limit: float, narrow: bool, instructions: str | None = None
    ) -> None:
        stacks = {name: _stack(matrices) for name, matrices in zip(_MATRICES, zip(*held, strict=True), strict=True)}
        self._panels = Panels(stacks, instructions)
        self._scratch = AlignedBuffer(np.uint8)
        self._args = step_library.MoeArgs()
        packed = (self._panels.matrix(name, int8_activations=narrow) for name in _MATRICES)
        self._experts = step_library.ExpertShard(*packed, first, len(held), limit)
        self._panels.forget_file()

    def __call__(self, x: Tensor, chosen: Tensor, weights: Tensor) -> Tensor:
        inputs = [x.float().contiguous(), weights.float().contiguous(), chosen.long().contiguous()]
        y = torch.empty_like(inputs[0])
        args = self._args
        panels = self._panels
        args.x, args.weights, args.chosen, args.y = (tensor.data_ptr() for tensor in (*inputs, y))
        args.rows, args.k = chosen.shape
        # The kernel returns 0, or the size of the larger scratch buffer that it needs.
        run = panels.native.dspark_step_experts
        while scratch_bytes := run(panels.instruction_set_id, self._experts, args, torch_threads()):
            self._scratch.attach_as_scratch(args, scratch_bytes)
        return y


def _stack(matrices: Sequence[Coded]) -> StoredTensor:
    """Stack one matrix of every expert, lazily, so that the experts are never in memory twice."""
    outputs, blocks = matrices[0][1].shape

    @lru_cache(1)  # a piece that is packed may end within a matrix
    def matrix(index: int) -> np.ndarray:
        return mxfp4_rows(*matrices[index]).reshape(outputs, -1)

    shape = len(matrices) * outputs, blocks * FP4_BLOCK
    return StoredTensor(int(Kind.MXFP4), StackedTensors(len(matrices), outputs, matrix), shape)
