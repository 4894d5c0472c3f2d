"""Helpers for MoE experts in MXFP4, the only weights that the torch engine keeps quantised. They need no torch."""

import numpy as np
from gguf import GGMLQuantizationType as Kind

from dspark.models.files.stored_tensor import StoredTensor


def stays_quantized(name: str, stored: StoredTensor) -> bool:
    return stored.kind == Kind.MXFP4 and ".mlp.experts." in name


def split_codes_and_scales(blocks: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Convert GGUF's MXFP4 blocks [rows, blocks, 17] to the 4-bit codes and the scales of `coded/formats.py`.

    A block is one scale byte and 16 data bytes. In a GGUF, byte i holds the weights i and i + 16. In the result, it
    holds the weights 2i and 2i + 1.
    """
    even = blocks[..., 1::2]
    odd = blocks[..., 2::2]
    first_half = (even & 0x0F) | (odd << 4)
    second_half = (even >> 4) | (odd & 0xF0)
    codes = np.concatenate([first_half, second_half], axis=2)
    return codes.reshape(len(blocks), -1), blocks[..., 0].copy()
