"""Decides which matrices stay quantised on the device, and counts the weights' memory. It needs no torch.

A *coded* matrix is one that stays in the number format of its file. The engine `torch` keeps only experts in MXFP4 so.
The engine `cuda` has kernels for every `MatrixFormat`.
"""

import math
from collections.abc import Mapping
from enum import StrEnum

import numpy as np
from gguf import GGMLQuantizationType as Kind

from dspark.models.config import DecoderConfig
from dspark.models.files.small_floats import NVFP4_BLOCK_WEIGHTS, NVFP4_GROUP_WEIGHTS
from dspark.models.files.stored_tensor import FP8_BLOCK_WEIGHTS, Fp8Format, StoredTensor, stored_bytes
from dspark.models.shapes import HEAD, target_shapes


class MatrixFormat(StrEnum):
    """How a matrix lies on the device. Byte i of a row in FP4 has the weight 2i in its low four bits."""

    FLOATS = "floats"
    FP8 = "FP8"
    """E4M3, whose scale for the tensor or for a row is that row's factor."""
    FP8_BLOCKS = "FP8 in blocks"
    """E4M3, with scales in fp32."""
    MXFP4 = "MXFP4"
    """E2M1, with scale bytes. The byte b multiplies by 2^(b - 127)."""
    NVFP4 = "NVFP4"
    """E2M1, with scales in E4M3."""


WEIGHTS_PER_SCALE = {
    MatrixFormat.FP8_BLOCKS: FP8_BLOCK_WEIGHTS,
    MatrixFormat.MXFP4: 32,
    MatrixFormat.NVFP4: NVFP4_GROUP_WEIGHTS,
}
_FORMAT_BY_KIND: dict[int, MatrixFormat] = {
    Fp8Format.ROWS: MatrixFormat.FP8,
    Fp8Format.BLOCKS: MatrixFormat.FP8_BLOCKS,
    Kind.MXFP4: MatrixFormat.MXFP4,
    Kind.NVFP4: MatrixFormat.NVFP4,
}
_PROJECTION_ENDINGS = ("_proj.weight", "in_proj_qkv.weight", "in_proj_z.weight", "in_proj_a.weight", "in_proj_b.weight")


def choose_format(name: str, stored: StoredTensor, *, keeps_all: bool) -> MatrixFormat:
    """Return the format of a target's tensor on the device. Without `keeps_all`, only MXFP4 experts stay coded."""
    if keeps_all:
        # A GGUF's interleaved rows of q and k are reordered as floats.
        is_interleaved = stored.paired and name.endswith(("q_proj.weight", "k_proj.weight"))
        is_product = name == HEAD or name.endswith(_PROJECTION_ENDINGS)
        # The kernels decode a row's weights in pairs.
        stays_coded = is_product and not is_interleaved and stored.shape[-1] % 2 == 0
    else:
        stays_coded = stored.kind == Kind.MXFP4 and ".mlp.experts." in name
    return _FORMAT_BY_KIND.get(stored.kind, MatrixFormat.FLOATS) if stays_coded else MatrixFormat.FLOATS


def count_weight_bytes(
    config: DecoderConfig, stored: Mapping[str, StoredTensor], float_bytes: int, *, keeps_all: bool
) -> int:
    """Return the memory of a target's weights on the device, where a float takes `float_bytes`."""
    total_bytes = 0
    for name, shape in target_shapes(config).items():
        tensor = stored.get(name)
        if tensor is None or choose_format(name, tensor, keeps_all=keeps_all) is MatrixFormat.FLOATS:
            total_bytes += float_bytes * math.prod(shape)
        else:
            total_bytes += (stored_bytes(tensor.kind, shape) or 0) + (0 if tensor.factors is None else 4 * shape[0])
    return total_bytes


def split_codes_and_scales(rows: np.ndarray, matrix_format: MatrixFormat) -> tuple[np.ndarray, np.ndarray | None]:
    """Split the blocks of a `StoredTensor`, each of which begins with its scales. The results are writable."""
    if matrix_format is MatrixFormat.FP8:
        return np.require(rows, requirements="W"), None
    if matrix_format is MatrixFormat.FP8_BLOCKS:
        fp8_blocks = rows.reshape(len(rows), -1, 4 + FP8_BLOCK_WEIGHTS)
        return fp8_blocks[..., 4:].copy().reshape(len(rows), -1), fp8_blocks[..., :4].copy().view(np.float32)[..., 0]
    group_bytes = WEIGHTS_PER_SCALE[matrix_format] // 2
    groups_per_block = NVFP4_BLOCK_WEIGHTS // NVFP4_GROUP_WEIGHTS if matrix_format is MatrixFormat.NVFP4 else 1
    blocks = rows.reshape(-1, groups_per_block * (1 + group_bytes))
    # In a GGUF, byte i of a group holds the weight i of each of its halves.
    groups = blocks[:, groups_per_block:].reshape(-1, group_bytes)
    even = groups[:, 0::2]
    odd = groups[:, 1::2]
    codes = np.concatenate([(even & 0x0F) | (odd << 4), (even >> 4) | (odd & 0xF0)], axis=1)
    return codes.reshape(len(rows), -1), blocks[:, :groups_per_block].copy().reshape(len(rows), -1)
