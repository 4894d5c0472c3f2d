"""Dequantises the formats of ternary models, which the `gguf` package does not know.

A weight is `(quant - 1) * scale`. Each function takes blocks as uint8 [blocks, bytes of a block], and returns fp32
[blocks, weights of a block]. The packed engine reads the same blocks in `dspark/native/step/matmul/gguf_blocks.h`.

Q2_0 has 64 weights in 18 bytes, PQ2_0 has 128 in 34, and PTQ1_0 has 128 in 28. All can hold the same weights, and then
give identical logits. Only Q2_0 is tested against llama.cpp, which does not read the others.

The packed engine merges Q2_0's scales in a matrix whose pairs of scales are all equal. The memory plan counts every
scale, which is up to 6 % too much.
"""

import numpy as np

_TWO_BIT_WEIGHTS = ((np.arange(256)[:, None] >> np.arange(0, 8, 2) & 3) - 1).astype(np.float32)
"""The four weights that each byte stands for, at a scale of 1."""
_POWERS_OF_3 = np.array([1, 3, 9, 27, 81], np.uint8)
_BASE_3_RUNS = ((slice(0, 16), 5), (slice(16, 24), 5), (slice(24, 26), 4))
"""The runs of bytes in a block of PTQ1_0, and the number of digits in each of their bytes."""


def dequantize_two_bits(blocks: np.ndarray) -> np.ndarray:
    """Read Q2_0 or PQ2_0: an fp16 scale, and then four consecutive quants in each byte, from its lowest bits on."""
    weights: np.ndarray = _TWO_BIT_WEIGHTS.take(blocks[:, 2:], axis=0).reshape(len(blocks), -1)
    weights *= blocks[:, :2].view(np.float16).astype(np.float32)
    return weights


def dequantize_base_3(blocks: np.ndarray) -> np.ndarray:
    """Read PTQ1_0: three runs of bytes, and then an fp16 scale.

    The quants are the base-3 digits of `byte / 256`. A run gives the first digits of all its bytes, then their second
    digits, and so on.
    """
    runs = []
    for run, digit_count in _BASE_3_RUNS:
        # The product wraps around at 256, which drops the earlier digits.
        shifted = blocks[:, None, run] * _POWERS_OF_3[:digit_count, None]
        runs.append((shifted.astype(np.uint16) * 3 >> 8).reshape(len(blocks), -1))
    weights: np.ndarray = np.concatenate(runs, axis=1, dtype=np.float32) - 1
    weights *= blocks[:, -2:].view(np.float16).astype(np.float32)
    return weights
