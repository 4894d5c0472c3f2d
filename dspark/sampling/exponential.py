"""The exponential function for every softmax, which gives the same bits on every machine.

Equal seeds must give equal samples everywhere. But ``numpy.exp`` is libm's on one machine and a vector library's on
another, and they differ in the last bit. This version is a fixed sequence of additions and multiplications.

Invariants:

- Every operation is one that IEEE 754 rounds once, and no two of them are fused. So numpy, the C kernel, and all ranks
  of a sharded vocabulary get equal bits.
- The result is within 1.01 ulp of exp(x) for x in [``LOWEST``, 0], and 0 below. exp(0) is 1, and no result is larger.
- No argument is positive, since every caller has subtracted the maximum.
- The numpy code here defines the result. ``dspark.native.kernels`` computes the same, faster, where it can.

Source: reduction by multiples of ln 2 in two parts, Cody and Waite, "Software Manual for the Elementary Functions"
(1980); Taylor series up to the 13th power, whose remainder is below 2**-57 at ln(2) / 2.
"""

from math import factorial
from typing import Any

import numpy as np

from dspark.native import kernels
from dspark.sampling.row import Float64s

# exp(-708) is about 2**-1021.4: every result is zero or a normal number.
LOWEST = -708.0

LOG2_E = float.fromhex("0x1.71547652b82fep+0")
# ln 2 in two parts. The product of the high part with an integer below 2**11 is exact.
LN2_HIGH = float.fromhex("0x1.62e42feep-1")
LN2_LOW = float.fromhex("0x1.a39ef35793c76p-33")
# Adding this to a number below 2**51 rounds that number to an integer, which is then in the lowest bits of the sum.
ROUNDING_OFFSET = 1.5 * 2.0**52
EXPONENT_SHIFT = 52  # the lowest bit of an FP64's exponent

# The number of values that numpy processes at once, so that some twenty temporary arrays stay in the L2 cache.
_CHUNK_LENGTH = 4096

# The Taylor coefficients of the powers 2 to 13, in pairs of an even power and the next odd power.
TAYLOR_PAIRS = [(1.0 / factorial(power), 1.0 / factorial(power + 1)) for power in (2, 4, 6, 8, 10, 12)]


def exponentiate(values: Float64s) -> None:
    """Replace values <= 0 of any shape by their exponentials, in place; ``-inf`` becomes 0."""
    if kernels.exponentiate(values):
        return
    flat = values.ravel()
    for start in range(0, flat.size, _CHUNK_LENGTH):
        flat[start : start + _CHUNK_LENGTH] = _exponentials(flat[start : start + _CHUNK_LENGTH])
    values[...] = flat.reshape(values.shape)


def _exponentials(values: Float64s) -> Float64s:
    series, shifted = reduce_range(np.maximum(values, LOWEST))
    bits = series.view(np.uint64) + (shifted.view(np.uint64) << np.uint64(EXPONENT_SHIFT))
    exponentials: Float64s = np.where(values < LOWEST, 0.0, bits.view(np.float64))
    return exponentials


def reduce_range(x: Any) -> tuple[Any, Any]:
    """Split x into n * ln 2 + r, so that exp(x) = 2**n * exp(r).

    ``x`` is an FP64 array of numpy or torch, with values in [``LOWEST``, 0].
    Return exp(r), and a float whose lowest bits are n. The caller adds those to the exponent of exp(r).
    """
    shifted = x * LOG2_E + ROUNDING_OFFSET
    n = shifted - ROUNDING_OFFSET
    r = (x - n * LN2_HIGH) - n * LN2_LOW
    # Estrin's scheme. `terms_k` holds the terms of the powers k and k + 1, divided by r**k.
    r2 = r * r
    r4 = r2 * r2
    terms_2, terms_4, terms_6, terms_8, terms_10, terms_12 = (even + r * odd for even, odd in TAYLOR_PAIRS)
    high_terms = (terms_6 + r2 * terms_8) + r4 * (terms_10 + r2 * terms_12)
    return 1.0 + (r + r2 * ((terms_2 + r2 * terms_4) + r4 * high_terms)), shifted
