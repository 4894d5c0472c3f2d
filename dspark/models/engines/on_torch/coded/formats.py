"""The reference dequantisation of DeepSeek's FP8 and FP4 matrices, against which the fused kernels are tested.

A *coded* matrix is a pair of byte arrays: its codes and its scales. A scale byte b multiplies by 2^(b - 127). FP8
(E4M3) has a scale for each square tile of weights, and FP4 (E2M1) for each 32 inputs of a row. Byte i of an FP4 row has
input 2i in its low four bits.
"""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

FP8_TILE = 128
"""The usual side of an FP8 tile. DeepSeek-V4.1 has 32."""
FP4_BLOCK = 32

Coded = tuple[np.ndarray, np.ndarray]
"""Codes and scales of a matrix."""
Expert = Sequence[Coded]
"""w1 (gate), w3 (up) and w2 (down), in FP4."""


def decode_fp8(weight: np.ndarray | Tensor, scale: np.ndarray | Tensor, tile: int = FP8_TILE) -> Tensor:
    """Return fp32 [out, in], from codes [out, in] and scales [out / tile, in / tile], both rounded up."""
    check_fp8(weight, scale, tile)
    outputs, inputs = weight.shape
    tiles = _decode_scales(as_tensor(scale)).repeat_interleave(tile, 0).repeat_interleave(tile, 1)
    return as_tensor(weight).view(torch.float8_e4m3fn).float().mul_(tiles[:outputs, :inputs])


def decode_fp4(weight: np.ndarray | Tensor, scale: np.ndarray | Tensor) -> Tensor:
    """Return fp32 [..., out, in], from codes [..., out, in / 2] and scales [..., out, in / 32]."""
    check_fp4(weight, scale)
    values = decode_e2m1(as_tensor(weight))
    return values.reshape(*scale.shape, FP4_BLOCK).mul_(_decode_scales(as_tensor(scale))[..., None]).flatten(-2)


def decode_e2m1(code_pairs: Tensor) -> Tensor:
    """Return the unscaled values [..., in] in fp32, from FP4 codes [..., in / 2]."""
    codes = torch.stack((code_pairs & 15, code_pairs >> 4), -1).to(torch.int16)
    # Move the sign (bit 3) and the exponent and mantissa (bits 0 to 2) into an fp16, which is 2^-14 times the value.
    return ((codes & 7) << 9 | (codes & 8) << 12).view(torch.float16).float().mul_(2.0**14).flatten(-2)


def decode_bf16(bits: np.ndarray) -> Tensor:
    return as_tensor(bits).view(torch.bfloat16)


def check_fp8(weight: np.ndarray | Tensor, scale: np.ndarray | Tensor, tile: int) -> None:
    expected_shape = [-(-size // tile) for size in weight.shape]
    if weight.ndim != 2 or list(scale.shape) != expected_shape:
        raise ValueError(f"FP8 codes {list(weight.shape)} need scales {expected_shape}, not {list(scale.shape)}")


def check_fp4(weight: np.ndarray | Tensor, scale: np.ndarray | Tensor) -> None:
    if list(weight.shape) != [*scale.shape[:-1], scale.shape[-1] * FP4_BLOCK // 2]:
        raise ValueError(f"FP4 codes {list(weight.shape)} need a scale for every 16 bytes, not {list(scale.shape)}")


def as_bytes(stored: np.ndarray) -> np.ndarray:
    """View an array as uint8. It is copied only if its rows are not contiguous."""
    has_contiguous_rows = stored.strides[-1] == stored.itemsize
    return (np.asarray(stored) if has_contiguous_rows else np.ascontiguousarray(stored)).view(np.uint8)


def as_tensor(stored: np.ndarray | Tensor) -> Tensor:
    """Return the bytes as a tensor. An array is copied, because it may be a read-only mapping, which torch lacks."""
    return stored if isinstance(stored, Tensor) else torch.from_numpy(as_bytes(stored).copy())


def _decode_scales(scale: Tensor) -> Tensor:
    """Convert scale bytes to the fp32 powers of two that they stand for."""
    # The byte becomes the exponent field. 0 (the subnormal 2^-127) and 255 (NaN) also need the top bit of the mantissa.
    exponent = scale.int()
    return (exponent << 23 | ((exponent == 0) | (exponent == 255)).int() << 22).view(torch.float32)
