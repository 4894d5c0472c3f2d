"""Elementary functions that are bit-identical on every machine, for constants that affect the generated text.

In `math` and NumPy, the last bits depend on the C library and on the processor's vector instructions.
`exp`, `log` and `power` compute in decimal arithmetic, which is defined digit for digit, and take tens of microseconds.
`cos_and_sin` serves whole arrays, with only the additions and multiplications that IEEE 754 rounds exactly.
"""

import math
from decimal import Context, Decimal
from functools import lru_cache

import numpy as np

_DECIMAL = Context(prec=40, traps=[])
"""Enough digits that a result is in practice the nearest float. Without traps, it may be an infinity or NaN."""

_HALF_PI_HIGH = float.fromhex("0x1.921fb5p+0")
_HALF_PI_MIDDLE = math.pi / 2 - _HALF_PI_HIGH
_HALF_PI_LOW = float.fromhex("0x1.1a62633145c07p-54")
"""The parts of pi / 2. The first two are so short that their products with an integer below 2**26 are exact."""
_SINE_SERIES = [(-1) ** (degree // 2) / math.factorial(degree) for degree in range(3, 19, 2)]
_COSINE_SERIES = [(-1) ** (degree // 2) / math.factorial(degree) for degree in range(4, 20, 2)]
"""The Taylor coefficients after x and after 1 - x**2 / 2. Up to pi / 4, the next terms are below 2**-62."""
_CHUNK_SIZE = 4096
"""The number of angles that are computed at a time, so that the temporary arrays stay in the CPU's cache."""


def exp(x: float) -> float:
    """Return e to the power of `x`, which is infinite where it overflows."""
    return float(_DECIMAL.exp(Decimal(x)))


@lru_cache(maxsize=256)
def log(x: float) -> float:
    """Return the natural logarithm of a positive number."""
    return float(_DECIMAL.ln(Decimal(x)))


@lru_cache(maxsize=4096)
def power(base: float, exponent: float) -> float:
    """Return a positive `base` to the power of `exponent`, which is infinite where it overflows."""
    return float(_DECIMAL.power(Decimal(base), Decimal(exponent)))


def cos_and_sin(angles: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the cosines and the sines of float64 angles. They are within 1 ulp for angles up to 10**8."""
    flat = angles.ravel()
    cosines = np.empty_like(flat)
    sines = np.empty_like(flat)
    for first in range(0, flat.size, _CHUNK_SIZE):
        chunk = slice(first, first + _CHUNK_SIZE)
        cosines[chunk], sines[chunk] = _cos_and_sin_of_chunk(flat[chunk])
    return cosines.reshape(angles.shape), sines.reshape(angles.shape)


def _cos_and_sin_of_chunk(angles: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    # An angle is `quarter_turns` * pi / 2 + `rest` + `tail`, where `tail` is the rounding error of `rest`.
    quarter_turns = np.rint(angles * (2 / math.pi))
    exact_part = (angles - quarter_turns * _HALF_PI_HIGH) - quarter_turns * _HALF_PI_MIDDLE
    low_part = quarter_turns * _HALF_PI_LOW
    rest = exact_part - low_part
    tail = (exact_part - rest) - low_part

    square = rest * rest
    half_square = square / 2
    rough_cosine = 1 - half_square
    rounding_error = (1 - rough_cosine) - half_square
    cosine = rough_cosine + (rounding_error + (square * square * _polynomial(_COSINE_SERIES, square) - rest * tail))
    sine = rest + (rest * square * _polynomial(_SINE_SERIES, square) + tail * rough_cosine)

    quadrant = quarter_turns.astype(np.int64)
    is_odd = (quadrant & 1) == 1
    sign = 1 - (quadrant & 2)
    return np.where(is_odd, -sine, cosine) * sign, np.where(is_odd, cosine, sine) * sign


def _polynomial(coefficients: list[float], x: np.ndarray) -> np.ndarray:
    """Evaluate a polynomial, whose constant coefficient is the first, by Horner's rule."""
    value = np.full_like(x, coefficients[-1])
    for coefficient in reversed(coefficients[:-1]):
        value *= x
        value += coefficient
    return value
