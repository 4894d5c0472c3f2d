"""Linear layers `y = x @ weight.T` for a checkpoint's matrices in block-scaled FP8 or in bf16.

On a CPU, the matrix stays in its mapped file, and is decoded during each matmul, so it takes no more memory than on
disk. For a GPU, it is decoded once, into the dtype of the activations. `formats.py` describes the codes and scales.
"""

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.models.engines.on_torch.coded import on_cpu
from dspark.models.engines.on_torch.coded.formats import (
    FP8_TILE,
    as_bytes,
    as_tensor,
    check_fp8,
    decode_bf16,
    decode_fp8,
)

Product = Callable[[Tensor], Tensor]
"""A function that maps x [..., in] to [..., out], in the same dtype."""

_DECODE_CHUNK_WEIGHTS = 1 << 22
"""The number of weights that are decoded at a time, so that no whole matrix is in host memory as floats."""


def fp8_linear(
    weight: np.ndarray, scale: np.ndarray, device: torch.device | str, dtype: torch.dtype, tile: int = FP8_TILE
) -> Product:
    """Return the product with the FP8 codes `weight` [out, in].

    `scale` is [out / tile, in / tile], rounded up, and `tile` is 128 or 32.
    """
    weight = as_bytes(weight)
    scale = as_bytes(scale)
    check_fp8(weight, scale, tile)
    if torch.device(device).type == "cpu" and on_cpu.supports_input_width(weight.shape[1]):
        return on_cpu.CodedCpuProduct(weight, scale, tile)

    def decode_rows(rows: slice) -> Tensor:
        tiles = slice(rows.start // tile, rows.stop // tile)
        return decode_fp8(as_tensor(weight[rows]), as_tensor(scale[tiles]), tile)

    return _on_torch(decode_rows, weight.shape[0], weight.shape[1], device, dtype)


def bf16_linear(bits: np.ndarray, device: torch.device | str, dtype: torch.dtype) -> Product:
    """Return the product with a bf16 matrix. `bits` is [out, in] of 16 bits, or [out, 2 * in] of bytes."""
    bits = as_bytes(bits)
    if torch.device(device).type == "cpu" and on_cpu.supports_input_width(bits.shape[1] // 2):
        return on_cpu.CodedCpuProduct(bits)
    return _on_torch(lambda rows: decode_bf16(bits[rows]), bits.shape[0], bits.shape[1] // 2, device, dtype)


def _on_torch(
    decode_rows: Callable[[slice], Tensor], outputs: int, inputs: int, device: torch.device | str, dtype: torch.dtype
) -> Product:
    rows_per_piece = max(1, _DECODE_CHUNK_WEIGHTS // inputs // FP8_TILE) * FP8_TILE
    pieces = [slice(start, start + rows_per_piece) for start in range(0, outputs, rows_per_piece)]
    if torch.device(device).type == "cpu":
        return lambda x: torch.cat([F.linear(x, decode_rows(rows).to(dtype)) for rows in pieces], -1)
    weight = torch.empty((outputs, inputs), dtype=dtype, device=device)
    for rows in pieces:
        weight[rows].copy_(decode_rows(rows).to(dtype))
    return lambda x: F.linear(x, weight)
