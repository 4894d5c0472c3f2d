"""The encodings of FP8 and FP4 numbers in checkpoints, and their conversion to GGUF's formats without rounding."""

import numpy as np
from numpy.typing import NDArray

FP8_NAN = 0x7F
"""The magnitude bits of E4M3's NaN. The format has no infinity."""
NVFP4_GROUP_WEIGHTS = 16
"""The number of weights that share one FP8 scale."""
NVFP4_BLOCK_WEIGHTS = 64
"""The number of weights in a block of GGUF's NVFP4, which is four scales and then the codes of four groups."""


def _list_fp8_values() -> NDArray[np.float32]:
    """Return the value of each byte in the format E4M3: a sign, 4 bits of exponent with bias 7, and 3 of mantissa."""
    exponents, mantissas = np.divmod(np.arange(128), 8)
    magnitudes = np.where(exponents, (8 + mantissas) * 2.0 ** (exponents - 10), mantissas * 2.0**-9)
    magnitudes[FP8_NAN] = np.nan
    return np.concatenate([magnitudes, -magnitudes]).astype(np.float32)


FP8_VALUES = _list_fp8_values()
FP8_VALUES_IN_F16 = FP8_VALUES.astype(np.float16)


def interleave_nibbles(first_half: np.ndarray, second_half: np.ndarray, out: np.ndarray) -> None:
    """Reorder groups of FP4 codes from a checkpoint's order to GGUF's, into the bytes `out` [..., bytes of a group].

    In a checkpoint, byte i of a group holds the values 2i and 2i + 1. In a GGUF it holds value i of each half of the
    group. `first_half` and `second_half` have each group's halves, as one unsigned integer each.
    """
    low_nibbles = first_half.dtype.type(int.from_bytes(b"\x0f" * first_half.itemsize, "little"))
    even = (first_half & low_nibbles) | (second_half & low_nibbles) << 4
    odd = (first_half >> 4 & low_nibbles) | (second_half & ~low_nibbles)
    half_shape = (*out.shape[:-1], first_half.itemsize)
    out[..., 0::2] = even.view(np.uint8).reshape(half_shape)
    out[..., 1::2] = odd.view(np.uint8).reshape(half_shape)


def nvfp4_rows(codes: np.ndarray, scales: np.ndarray) -> np.ndarray:
    """Join codes [rows, inputs / 2] and FP8 scales [rows, inputs / 16] into rows of GGUF's NVFP4 blocks."""
    first_half, second_half = codes.view("<u4").reshape(-1, 2).T
    groups = np.empty((scales.size, NVFP4_GROUP_WEIGHTS // 2), np.uint8)
    interleave_nibbles(first_half, second_half, groups)
    # One word holds a block's four scales, and eight words hold its codes.
    blocks = np.concatenate([scales.view("<u4").reshape(-1, 1), groups.view("<u4").reshape(-1, 8)], axis=1)
    return blocks.view(np.uint8).reshape(len(codes), -1)
