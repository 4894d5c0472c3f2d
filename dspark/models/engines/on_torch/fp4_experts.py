"""Which of a target's matrices torch keeps in their codes. This module does not import torch."""

import numpy as np
from gguf import GGMLQuantizationType as Kind

from dspark.models.files.stored_tensor import StoredTensor


def stays_coded(name: str, stored: StoredTensor) -> bool:
    return stored.kind == Kind.MXFP4 and ".mlp.experts." in name


def codes_and_scales(blocks: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Convert GGUF's MXFP4 [rows, blocks, 17] to the codes and scales of `coded.formats`.

    A GGUF's block is a scale and 16 bytes, each of which holds two values that are 16 apart.
    """
    even = blocks[..., 1::2]
    odd = blocks[..., 2::2]
    codes = np.concatenate([even & 15 | odd << 4, even >> 4 | odd & 240], axis=2)
    return codes.reshape(len(blocks), -1), blocks[..., 0].copy()
