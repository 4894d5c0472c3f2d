"""Reads the Hadamard rotation that is folded into the matrices of some GGUFs, such as those of Bonsai 2.

A row w of a rotated matrix is stored as H(s * w). H is the normalised Walsh-Hadamard transform of consecutive blocks,
and s has a sign for each column. A forward pass must transform the matrix's input in the same way, which only llama.cpp
does. dspark's drafters can still borrow such a target's embedding and LM head, because `unrotate` restores them.
"""

from __future__ import annotations

import gguf
import numpy as np

from dspark.models.config import ModelConfigError, fields_of
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.stored_tensor import StoredTensor, as_floats

PREFIX = "prism.hadamard."
_CHUNK_ROWS = 4096
"""The rows that are transformed at once, so that a large matrix is never whole in fp32."""


def is_rotated(container: GgufContainer) -> bool:
    """Return whether a GGUF has any key of the rotation, including one of a later version."""
    return bool(container.keys_under(PREFIX))


@fields_of("the GGUF metadata")
def unrotate(container: GgufContainer, name: str, tensor: StoredTensor) -> StoredTensor:
    """Return the tensor `name` without its rotation, in fp16, or unchanged if it has none. Raises ModelConfigError."""
    keys = container.under(PREFIX)
    if name not in (*keys.get("weight_names", ()), *keys.get("inverse_weight_names", ())):
        return tensor
    rows, width = tensor.shape
    block_size = keys["block_size"]
    if block_size.bit_count() != 1 or width % block_size:
        raise ModelConfigError(f"{PREFIX}block_size {block_size} does not fit {name}: fetch {container.path} again")
    signs = np.ones(width, np.float32)
    if keys["sign_mode"] == "explicit":
        widths = keys["sign_widths"]
        offset = sum(widths[: widths.index(width)])
        signs[:] = keys["sign_values"][offset : offset + width]
    transform = _make_transform(block_size)
    restored = np.empty((rows, width), np.float16)
    for first_row in range(0, rows, _CHUNK_ROWS):
        chunk = slice(first_row, first_row + _CHUNK_ROWS)
        blocks = as_floats(tensor.rows(chunk)).reshape(-1, block_size)
        restored[chunk] = (blocks @ transform).reshape(-1, width) * signs
    return StoredTensor(int(gguf.GGMLQuantizationType.F16), restored.view(np.uint8), tensor.shape)


def _make_transform(block_size: int) -> np.ndarray:
    """Return the matrix of H, which is its own inverse."""
    matrix = np.ones((1, 1), np.float32)
    while len(matrix) < block_size:
        matrix = np.block([[matrix, matrix], [matrix, -matrix]])
    return matrix / np.float32(block_size**0.5)
