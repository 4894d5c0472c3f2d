"""The compiled products of a CPU, straight from the stored bytes (`stored_products.h` and `experts.h`).

They compute in fp32, on torch's threads, and a row has the same bits in any batch.
"""

from __future__ import annotations

import mmap
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from dspark.models.engines.on_torch.coded.formats import Expert
from dspark.models.engines.on_torch.crew import torchs_crew
from dspark.models.engines.packed.weights import best_instructions
from dspark.native import step_library


def takes(inputs: int) -> bool:
    """Whether `Product` can have a matrix with so many inputs: see `stored_matrix` in step.h."""
    return step_library.library() is not None and inputs % 128 == 0


def takes_experts(width: int, inner: int) -> bool:
    return step_library.library() is not None and width % 256 == inner % 256 == 0


class _Kernel:
    def __init__(self, arrays: Sequence[np.ndarray], instructions: str | None) -> None:
        native = step_library.library()
        assert native is not None
        self._native, self._arrays = native, arrays  # compiled code holds their addresses
        self._code = step_library.INSTRUCTIONS.index(instructions or best_instructions())
        for array in arrays:
            # A mapped file is read now, not by the first rounds that choose each expert.
            (array.reshape(1, -1) if array.flags.c_contiguous else array)[:, :: mmap.PAGESIZE].max(initial=0)


class Product(_Kernel):
    """`y = x @ weight.T` for FP8 codes with their scales, or for the bytes of bf16 without."""

    def __init__(self, codes: np.ndarray, scales: np.ndarray | None, instructions: str | None = None) -> None:
        super().__init__([codes] if scales is None else [codes, scales], instructions)
        self._matrix = _described(codes, scales)
        self._outputs, self._inputs = len(codes), codes.shape[1] // (2 if scales is None else 1)

    def __call__(self, x: Tensor) -> Tensor:
        if x.shape[-1] != self._inputs or not x.is_cpu:
            raise ValueError(f"x is {list(x.shape)} on {x.device}, wanted [..., {self._inputs}] on the CPU")
        floats = x.float().contiguous()
        y = floats.new_empty((*x.shape[:-1], self._outputs))
        product = step_library.StoredProduct(
            self._matrix, self._outputs, self._inputs, floats.data_ptr(), y.data_ptr(), x.numel() // self._inputs
        )
        self._native.dspark_step_stored_product(self._code, product, torchs_crew())
        return y.to(x.dtype)


class ExpertSum(_Kernel):
    """What `Experts` computes, for matrices and arguments whose shapes it has checked."""

    def __init__(self, held: Sequence[Expert], first: int, limit: float, instructions: str | None = None) -> None:
        matrices = [matrix for expert in held for matrix in expert]
        super().__init__([array for matrix in matrices for array in matrix], instructions)
        described = (step_library.StoredMatrix * len(matrices))(*(_described(*matrix) for matrix in matrices))
        inner, width = len(matrices[0][0]), len(matrices[2][0])
        self._experts = step_library.Experts(described, first, len(held), width, inner, limit)
        self._scratch = torch.empty(0, dtype=torch.uint8)

    def __call__(self, x: Tensor, chosen: Tensor, weights: Tensor) -> Tensor:
        given = [x.float().contiguous(), weights.float().contiguous(), chosen.long().contiguous()]
        y = torch.empty_like(given[0])
        addresses = [tensor.data_ptr() for tensor in (*given, y)]
        while True:
            asked = step_library.Routed(*addresses, self._scratch.data_ptr(), len(self._scratch), *chosen.shape)
            if not (needed := self._native.dspark_step_experts(self._code, self._experts, asked, torchs_crew())):
                return y
            self._scratch = torch.empty(needed, dtype=torch.uint8)


def _described(codes: np.ndarray, scales: np.ndarray | None) -> step_library.StoredMatrix:
    if scales is None:
        return step_library.StoredMatrix(codes.ctypes.data, None, codes.strides[0], 0)
    return step_library.StoredMatrix(codes.ctypes.data, scales.ctypes.data, codes.strides[0], scales.strides[0])
