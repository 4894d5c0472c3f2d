"""Writes ternary weights in each of their packings. It shares no code with dspark's readers.

`quants` is uint8 [rows, inputs], `scales` is fp16 [rows, inputs / 128], and a weight is `(quant - 1) * scale`.
"""

import numpy as np

PACKINGS = {"Q2_0": 42, "legacy Q2_0": 42, "PQ2_0": 142, "PTQ1_0": 143}
"""The GGUF type of each packing."""
_WEIGHTS_OF_BASE_3_BYTES = [
    *([16 * digit + byte for digit in range(5)] for byte in range(16)),
    *([80 + 8 * digit + byte for digit in range(5)] for byte in range(8)),
    *([120 + 2 * digit + byte for digit in range(4)] for byte in range(2)),
]


def encode(quants, scales, packing):
    """Return the rows of a matrix as bytes. For Q2_0, `scales` may also have one scale for every 64 weights."""
    rows, inputs = quants.shape
    block_count = inputs // (64 if packing == "Q2_0" else 128)
    blocks = quants.reshape(rows, block_count, -1)
    scale_bytes = np.repeat(scales, block_count // scales.shape[1], axis=1)[..., None].view(np.uint8)
    if packing == "PTQ1_0":
        numbers = [blocks[..., weights] @ [81, 27, 9, 3, 1][: len(weights)] for weights in _WEIGHTS_OF_BASE_3_BYTES]
        fields = [np.ceil(np.stack(numbers, axis=-1) * 256 / 243).astype(np.uint8), scale_bytes]
    else:
        fields = [scale_bytes, sum(blocks[..., i::4] << 2 * i for i in range(4))]
    return np.concatenate(fields, axis=-1).reshape(rows, -1)


def weights_of(quants, scales):
    """Return the matrix in fp32."""
    return (quants.astype(np.float32) - 1) * np.repeat(scales, quants.shape[1] // scales.shape[1], axis=1)


def add_ternary(writer, name, quants, scales, packing):
    """Add a matrix to a GGUF."""
    # For uint8, the writer would look the type up to derive the shape.
    writer.add_tensor(name, encode(quants, scales, packing).view(np.int8), quants.shape, raw_dtype=PACKINGS[packing])
