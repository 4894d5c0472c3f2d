"""Encodes the partial sums of a tensor-parallel all-reduce in 16 bits: fp16, with a power-of-two scale for each token.

Plain fp16 would overflow on the largest activations of some models. A scale per token keeps results batch-invariant.
This module serves the torch engine. The CPU kernels have their own code, in `native/step/ranks/all_reduce.h`.
"""

import numpy as np
from numpy.typing import NDArray

_PEAK_EXPONENT = 15
"""A token's largest magnitude is scaled to just below this power of two, the highest that fp16 has."""


def encode(values: NDArray[np.float32]) -> NDArray[np.float16]:
    """Turn [..., hidden] into [..., hidden + 1], where the last number is the exponent of the scale."""
    exponents = np.frexp(np.abs(values).max(axis=-1, keepdims=True))[1] - _PEAK_EXPONENT
    with np.errstate(over="ignore"):  # only a token that already has inf or NaN can overflow
        return np.concatenate([np.ldexp(values, -exponents), exponents], axis=-1, dtype=np.float16)


def decode(encoded: NDArray[np.float16]) -> NDArray[np.float32]:
    """Return the values that `encode` has rounded."""
    values: NDArray[np.float32] = np.ldexp(encoded[..., :-1].astype(np.float32), encoded[..., -1:].astype(np.int32))
    return values
