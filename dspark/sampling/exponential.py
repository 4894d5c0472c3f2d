"""The exponential function of every softmax: one definition, and the same bits on every machine.

Equal seeds must give equal samples everywhere. But ``numpy.exp`` is libm's on one machine and a vector library's on
another, and they differ in the last bit. This version is a fixed sequence of additions and multiplications.

Invariants:

- Every operation is one that IEEE 754 rounds once, and no two of them are fused. So numpy, the C kernel, and all ranks
  of a sharded vocabulary get equal bits.
- Within 1.01 ulp of exp(x) for x in [``LOWEST``, 0]; 0 below. exp(0) is 1, and no result is above it.
- The numpy code here defines the result; ``dspark.native.kernels`` computes the same, faster, where it can.

It never sees a positive argument: every caller has subtracted the maximum.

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

_LOG2_E = float.fromhex("0x1.71547652b82fep+0")
# Times an integer below 2**11 the first part is exact; the second is the rest of ln 2.
_LN2_HIGH = float.fromhex("0x1.62e42feep-1")
_LN2_LOW = float.fromhex("0x1.a39ef35793c76p-33")
# Added to a number below 2**51 it rounds to an integer, which is in the lowest bits of the sum.
_ROUNDING_OFFSET = 1.5 * 2.0**52
EXPONENT_SHIFT = 52  # the lowest bit of an FP64's exponent

# Numbers that numpy works on at once: some twenty temporary arrays of them stay in the second-level cache.
_CHUNK_LENGTH = 4096

# The Taylor coefficients of the powers 2 to 13, in pairs of an even power and the next odd power.
_TAYLOR_PAIRS = [(1.0 / factorial(power), 1.0 / factorial(power + 1)) for power in (2, 4, 6, 8, 10, 12)]


def exponentiate(values: Float64s) -> None:
    """Replace values <= 0 of any shape by their exponentials, in place; ``-inf`` becomes 0."""
    if kernels.exponentiate(values):
        return
    flat = values.ravel()
    for start in range(0, flat.size, _CHUNK_LENGTH):
        flat[start : start + _CHUNK_LENGTH] = _exponentials(flat[start : start + _CHUNK_LENGTH])
    values[...] = flat.reshape(values.shape)


def _exponentials(values: Float64s) -> Float64s:
    series, shifted = reduced(np.maximum(values, LOWEST))
    bits = series.view(np.uint64) + (shifted.view(np.uint64) << np.uint64(EXPONENT_SHIFT))
    exponentials: Float64s = np.where(values < LOWEST, 0.0, bits.view(np.float64))
    return exponentials


def reduced(x: Any) -> tuple[Any, Any]:
    """Split x into whole * ln 2 + rest. ``x`` is an FP64 array of numpy or torch in [``LOWEST``, 0].

    Returns:
        exp(rest), and a number whose lowest bits are ``whole``, which is yet to be added to the exponent.
    """
    shifted = x * _LOG2_E + _ROUNDING_OFFSET
    whole = shifted - _ROUNDING_OFFSET
    rest = (x - whole * _LN2_HIGH) - whole * _LN2_LOW
    square = rest * rest
    fourth = square * square
    from_2, from_4, from_6, from_8, from_10, from_12 = (even + rest * odd for even, odd in _TAYLOR_PAIRS)
    upper = (from_6 + square * from_8) + fourth * (from_10 + square * from_12)
    return 1.0 + (rest + square * ((from_2 + square * from_4) + fourth * upper)), shifted
