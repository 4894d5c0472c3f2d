"""The random numbers of the kernels, and the arithmetic beyond 64 bits that the acceptance rules need.

A *wide* integer is a pair (high, low) that stands for high * 2**60 + low, with 0 <= low < 2**60. Products are made of
30-bit digits, so every intermediate value is a nonnegative int64, and nothing depends on unsigned types.
"""

import triton
import triton.language as tl

from dspark.sampling.on_device.kernels.layout import TOTAL

_DIGIT = tl.constexpr((1 << 30) - 1)
_LOW = tl.constexpr((1 << 60) - 1)
K_BITS = tl.constexpr(36)
"""The binary logarithm of K, the number of tickets that equal one count."""


@triton.jit
def draw_coin(seed, round_number, domain, position):
    """Return the high and the low half of `Keys(seed, 0, round_number).draw64(domain, position)`, as int64."""
    zero = tl.full((), 0, tl.int64)
    high, low, _, _ = tl.philox(
        seed,
        ((zero + domain) << 24).to(tl.uint32),
        position.to(tl.uint32),
        round_number.to(tl.uint32),
        zero.to(tl.uint32),
    )
    return high.to(tl.int64), low.to(tl.int64)


@triton.jit
def multiply(a, b):
    """Return the wide product of two integers in [0, 2**60]."""
    middle = (a >> 30) * (b & _DIGIT) + (a & _DIGIT) * (b >> 30)
    low = (a & _DIGIT) * (b & _DIGIT) + ((middle & _DIGIT) << 30)
    return (a >> 30) * (b >> 30) + (middle >> 30) + (low >> 60), low & _LOW


@triton.jit
def subtract(a_high, a_low, b_high, b_low):
    """Return the wide difference a - b."""
    low = a_low - b_low
    return a_high - b_high + (low >> 60), low & _LOW  # the shift gives -1 for a borrow


@triton.jit
def is_less(a_high, a_low, b_high, b_low):
    return (a_high < b_high) | ((a_high == b_high) & (a_low < b_low))


@triton.jit
def scale_by_coin(coin_high, coin_low, high, low):
    """Return the wide floor(U x / 2**64), for the coin U and a wide x of at most 2**120.

    U x < y 2**64 holds exactly if that result is less than y, so it serves both tests and draws.
    """
    # These are the digits of U * 2**26, so the result is the product without its lowest three digits.
    u0 = (coin_low & 15) << 26
    u1 = (coin_low >> 4) | ((coin_high & 3) << 28)
    u2 = coin_high >> 2
    x0 = low & _DIGIT
    x1 = low >> 30
    x2 = high & _DIGIT
    x3 = high >> 30
    column1 = u0 * x1 + u1 * x0 + ((u0 * x0) >> 30)
    column2 = u0 * x2 + u1 * x1 + u2 * x0 + (column1 >> 30)
    column3 = u0 * x3 + u1 * x2 + u2 * x1 + (column2 >> 30)
    column4 = u1 * x3 + u2 * x2 + (column3 >> 30)
    return u2 * x3 + (column4 >> 30), ((column4 & _DIGIT) << 30) | (column3 & _DIGIT)


@triton.jit
def accepts(coin_high, coin_low, count, tickets):
    """Return the standard rule's test U c K < a 2**64."""
    share = count << K_BITS
    _, scaled_share = scale_by_coin(coin_high, coin_low, share >> 60, share & _LOW)
    return scaled_share < tickets


@triton.jit
def extend_weight(weight, tickets, counts):
    """Return block verification's min(N, floor(w a / (K c))), for counts in [1, 2**24]."""
    high, low = multiply(weight, tickets)
    # Divide high * 2**24 + (low >> 36) by the count, in two steps.
    quotient = high // counts
    rest = ((high - quotient * counts) << 24) + (low >> K_BITS)
    capped_quotient = tl.minimum(quotient, TOTAL >> 24)
    return tl.minimum((capped_quotient << 24) + rest // counts, TOTAL)
