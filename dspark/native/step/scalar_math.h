/* exp and log of single numbers, with bit-identical results on every machine.
 *
 * Those of the C library differ in their last bits between glibc, musl, macOS and Windows, and even between processors.
 * These use only operations that IEEE 754 rounds exactly. They compute in doubles, within 2 ulp, so a result that is
 * rounded to a float is nearly always the nearest one. The sampling library uses this header too, and
 * dspark/native/portable_math.py has such functions for Python.
 */
#ifndef DSPARK_STEP_SCALAR_MATH_H
#define DSPARK_STEP_SCALAR_MATH_H

#include <math.h>
#include <stdint.h>
#include <string.h>

/* Between these inputs, exp(x) is a normal double, so adding to its exponent field cannot wrap around. */
#define MIN_EXP_INPUT -708.0
#define MAX_EXP_INPUT 709.0
#define LOG2_E 0x1.71547652b82fep+0
/* The product of the first part with an exponent is exact, and the second is the rest of ln 2. */
#define LN2_HIGH 0x1.62e42feep-1
#define LN2_LOW 0x1.a39ef35793c76p-33
/* Doubles near 1.5 * 2^52 are spaced 1 apart, so adding this rounds a number of either sign to an integer. */
#define ROUNDING_SHIFT 0x1.8p+52
#define SQRT_HALF 0x1.6a09e667f3bcdp-1

static inline uint64_t bits_of(double value)
{
    uint64_t bits;
    memcpy(&bits, &value, sizeof bits);
    return bits;
}

static inline double double_from_bits(uint64_t bits)
{
    double value;
    memcpy(&value, &bits, sizeof value);
    return value;
}

/* Return exp(x) for x <= MAX_EXP_INPUT, within 1.01 ulp. The result is 0 below MIN_EXP_INPUT. It has no branch, so a
 * loop over it is vectorised.
 *
 * With x = n * ln 2 + r, exp(x) is 2**n * exp(r). Adding ROUNDING_SHIFT rounds x / ln 2 to the integer n and leaves it
 * in the lowest mantissa bits. From there it is shifted into the exponent field of exp(r). */
static inline double exponential(double x)
{
    const double shifted = x * LOG2_E + ROUNDING_SHIFT;
    const double n = shifted - ROUNDING_SHIFT;
    const double r = (x - n * LN2_HIGH) - n * LN2_LOW;
    const double r2 = r * r;
    const double r4 = r2 * r2;
    /* Estrin's scheme keeps dependency chains short: `from_n` is the Taylor terms n and n + 1, divided by r**n. */
    const double from_2 = 1.0 / 2.0 + r * (1.0 / 6.0);
    const double from_4 = 1.0 / 24.0 + r * (1.0 / 120.0);
    const double from_6 = 1.0 / 720.0 + r * (1.0 / 5040.0);
    const double from_8 = 1.0 / 40320.0 + r * (1.0 / 362880.0);
    const double from_10 = 1.0 / 3628800.0 + r * (1.0 / 39916800.0);
    const double from_12 = 1.0 / 479001600.0 + r * (1.0 / 6227020800.0);
    const double upper = (from_6 + r2 * from_8) + r4 * (from_10 + r2 * from_12);
    const double series = 1.0 + (r + r2 * ((from_2 + r2 * from_4) + r4 * upper));
    const uint64_t in_range_mask = (uint64_t)(x < MIN_EXP_INPUT) - 1;
    return double_from_bits((bits_of(series) + (bits_of(shifted) << 52)) & in_range_mask);
}

/* Return exp(x) for any x. It is infinite above MAX_EXP_INPUT, and NaN for NaN. */
static inline double portable_exp(double x) { return x <= MAX_EXP_INPUT ? exponential(x) : x * INFINITY; }

/* Return the natural logarithm. It is -INFINITY for 0, and NaN below.
 *
 * With x = 2**n * (1 + f) and s = f / (2 + f), log(1 + f) is 2 atanh(s) = 2s + 2s**3 / 3 + 2s**5 / 5 + ... Its first
 * term equals f - s * f, which keeps the rounding error of s out of the largest part. */
static inline double portable_log(double x)
{
    if (!(x > 0 && x < INFINITY))
        return x == 0 ? -INFINITY : x > 0 ? x : NAN;
    const int subnormal_shift = x < 0x1p-1022 ? 64 : 0;
    const uint64_t bits = bits_of(subnormal_shift ? x * 0x1p64 : x);
    /* This exponent leaves 1 + f in [sqrt(1 / 2), sqrt(2)). */
    const int64_t exponent = (int64_t)(bits - bits_of(SQRT_HALF)) >> 52;
    const double n = (double)(exponent - subnormal_shift);
    const double f = double_from_bits(bits - ((uint64_t)exponent << 52)) - 1;
    const double s = f / (2 + f);
    const double s2 = s * s;
    const double s4 = s2 * s2;
    const double from_3 = 2.0 / 3 + s4 * (2.0 / 7 + s4 * (2.0 / 11 + s4 * (2.0 / 15 + s4 * (2.0 / 19))));
    const double from_5 = 2.0 / 5 + s4 * (2.0 / 9 + s4 * (2.0 / 13 + s4 * (2.0 / 17 + s4 * (2.0 / 21))));
    return n * LN2_HIGH + (f - (s * (f - (s2 * from_3 + s4 * from_5)) - n * LN2_LOW));
}

static inline float portable_expf(float x) { return (float)portable_exp(x); }
static inline float portable_logf(float x) { return (float)portable_log(x); }

/* Return log(1 + x). The sum is exact in a double, unless x is so small that it is itself the result. */
static inline float portable_log1pf(float x) { return fabsf(x) < 0x1p-28f ? x : (float)portable_log(1.0 + x); }

static inline double portable_sigmoid(double x) { return 1 / (1 + portable_exp(-x)); }

#endif
