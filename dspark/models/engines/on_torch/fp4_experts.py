"""Which of a target's matrices torch keeps in their codes. This module does not import torch."""

from __future__ import annotations

import numpy as np
from gguf import GGMLQuantizationType as Kind

from dspark.models.files.stored_tensor import StoredTensor


def stays_coded(name: str, stored: StoredTensor) -> bool:
    return stored.kind == Kind.MXFP4 and ".mlp.experts." in name


def codes_and_scales(blocks: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """As `coded.formats` has them, from GGUF's MXFP4 [rows, blocks, 17]: a scale, and bytes with numbers 16 apart."""
    even = blocks[..., 1::2]
    odd = blocks[..., 2::2]
    codes = np.concatenate([even & 15 | odd << 4, even >> 4 | odd & 240], axis=2)
    return codes.reshape(len(blocks), -1), blocks[..., 0].copy()
