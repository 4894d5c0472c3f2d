"""Dequantises the formats of ternary models, which the `gguf` package does not know.

A weight is `(quant - 1) * scale`. Each function takes blocks as uint8 [blocks, bytes of a block], and returns fp32
[blocks, weights of a block]. The packed engine reads the same blocks in `dspark/native/step/matmul/gguf_blocks.h`.

The four packings can hold the same weights, and then give identical logits:

    packing                  GGUF type  weights and bytes of a block  in the packed engine
    Q2_0                     42         64 in 18                      each pair of equal scales is merged
    Q2_0 with groups of 128  42         128 in 34                     it is read as PQ2_0
    PQ2_0                    142        128 in 34                     it is only reordered
    PTQ1_0                   143        128 in 28                     its base-3 digits are expanded to two bits

The second is recognised by the distances between its tensors. A matrix of Q2_0 in which any pair differs keeps all its
scales, so the memory plan counts them all, which is up to 6 % too much. Only Q2_0 is tested against llama.cpp, which
reads none of the other three.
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
