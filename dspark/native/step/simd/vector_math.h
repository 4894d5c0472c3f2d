/* Elementwise functions and reductions in fp32: rounding, exp, activation functions and RMSNorm.
 *
 * Array lengths are multiples of the vector width or more, so no loop needs a scalar tail.
 */
#ifndef DSPARK_STEP_SIMD_VECTOR_MATH_H
#define DSPARK_STEP_SIMD_VECTOR_MATH_H

#include <math.h>

#include "../common.h"
#include "simd.h"
#include "sums.h"

/* Adding 1.5 * 2^23 to a float rounds it to an integer, which then stands in the low bits of the mantissa. */
#define ROUNDING_MAGIC 12582912.0f

/* Round to the nearest integers, for magnitudes below 2^22. The subtrahend is the bit pattern of ROUNDING_MAGIC. */
INLINE vec_i32 round_to_i32(vec_f32 v) { return (vec_i32)(v + ROUNDING_MAGIC) - 0x4b400000; }

/* Return x * 2^n, where `shifted` is n + ROUNDING_MAGIC. */
INLINE vec_f32 times_power_of_two(vec_f32 x, vec_f32 shifted)
{
    return (vec_f32)((vec_u32)x + ((vec_u32)shifted << 23));
}

/* Replace `count` vectors, at most BLOCK floats, by their exp. The result is within 2 ulp for values in [-87, 87], and
 * meaningless outside. As in Cephes, exp(x) = 2^n * polynomial(x - n ln 2).
 *
 * Each step runs for all vectors before the next begins, because the CPU cannot overlap long dependency chains. */
INLINE void exp_in_place(const int count, vec_f32 *x)
{
    static const float coefficients[] = {1.3981999507e-3f, 8.3334519073e-3f, 4.1665795894e-2f, 1.6666665459e-1f,
                                         5.0000001201e-1f};
    /* `shifted` holds n = round(x * log2(e)) in its low bits. ln 2 is split into 0.693359375 - 2.12194440e-4, because
     * the first part has so few bits that its product with n is exact. */
    vec_f32 shifted[BLOCK / LANES], polynomial[BLOCK / LANES];
    UNROLLED for (int i = 0; i < count; i++)
        shifted[i] = x[i] * 1.44269504f + ROUNDING_MAGIC;
    UNROLLED for (int i = 0; i < count; i++) {
        const vec_f32 n = shifted[i] - ROUNDING_MAGIC;
        x[i] = fmadd(n, broadcast(2.12194440e-4f), fmadd(n, broadcast(-0.693359375f), x[i]));
        polynomial[i] = broadcast(1.9875691500e-4f);
    }
    UNROLLED for (int degree = 0; degree < 5; degree++) {
        UNROLLED for (int i = 0; i < count; i++) {
            polynomial[i] = fmadd(polynomial[i], x[i], broadcast(coefficients[degree]));
            if (count > 1)
                PIN_REGISTER(polynomial[i]);
        }
    }
    UNROLLED for (int i = 0; i < count; i++)
        x[i] = times_power_of_two(fmadd(polynomial[i] * x[i], x[i], x[i] + 1.0f), shifted[i]);
}

/* Like `exp_in_place`, with half the instructions and a relative error of 1e-4, for results that are quantised. */
INLINE void fast_exp_in_place(const int count, vec_f32 *x)
{
    vec_f32 shifted[BLOCK / LANES], polynomial[BLOCK / LANES];
    UNROLLED for (int i = 0; i < count; i++)
        shifted[i] = fmadd(x[i], broadcast(1.44269504f), broadcast(ROUNDING_MAGIC));
    UNROLLED for (int i = 0; i < count; i++) {
        x[i] = fmadd(x[i], broadcast(1.44269504f), ROUNDING_MAGIC - shifted[i]);
        PIN_REGISTER(x[i]);
    }
    UNROLLED for (int i = 0; i < count; i++) {
        polynomial[i] =
            fmadd(fmadd(x[i], broadcast(0.05500893f), broadcast(0.24221097f)), x[i], broadcast(0.69328293f));
        PIN_REGISTER(polynomial[i]);
    }
    UNROLLED for (int i = 0; i < count; i++)
        x[i] = times_power_of_two(fmadd(polynomial[i], x[i], broadcast(1.0f)), shifted[i]);
}

/* Clamp to the range in which `exp_in_place` is valid. */
INLINE vec_f32 clamp_for_exp(vec_f32 x) { return -vec_max(-vec_max(x, broadcast(-87.0f)), broadcast(-87.0f)); }

/* Return the exp of one vector, whose values are first clamped to [-87, 87]. */
INLINE vec_f32 vec_exp(vec_f32 x)
{
    x = clamp_for_exp(x);
    exp_in_place(/*count=*/1, &x);
    return x;
}

/* Return the largest of some magnitudes, given as float bits, or NaN if one is not finite. Compared as integers,
 * infinities and NaNs are above all other floats. */
INLINE float reduce_abs_max(vec_i32 magnitudes)
{
    const union {
        int32_t bits;
        float value;
    } max = {reduce_max_i32(magnitudes)};
    /* This turns infinity into NaN without a branch. */
    return max.value + max.value * 0;
}

/* Return the largest absolute value, or NaN if a value is not finite. */
INLINE float abs_max(const float *x, int64_t count)
{
    vec_i32 max_bits = {0};
    UNROLLED for (int64_t i = 0; i < count; i += LANES)
        max_bits = vec_max_i32(max_bits, (vec_i32)load(x + i) & 0x7fffffff);
    return reduce_abs_max(max_bits);
}

/* Quantisers treat a block whose range is below this as zeros, because the inverse of its scale could overflow. */
#define MIN_INVERTIBLE 1e-30f

/* Return the larger value, or NaN if `a` is NaN. */
INLINE float max_keeping_nan(float a, float b) { return a < b ? b : a; }

/* Compute out = x / sqrt(mean(x^2) + epsilon) * weight. `out` may be `x`. */
static void rms_norm(const float *x, const float *weight, int64_t width, float epsilon, float *out)
{
    const float scale = 1 / sqrtf(sum_of_squares(x, width) / (float)width + epsilon);
    for (int64_t i = 0; i < width; i += LANES)
        store(out + i, load(x + i) * scale * load(weight + i));
}

/* Callers treat exp(x) as zero below this, because products with it would be subnormal numbers, which are slow. */
#define MIN_EXP_ARGUMENT -60.0f

INLINE vec_f32 sigmoid(vec_f32 x) { return 1.0f / (vec_exp(-x) + 1.0f); }

/* Replace `count` vectors, at most BLOCK floats, by their SiLU. Several at once are faster, as in `exp_in_place`. */
INLINE void silu_in_place(const int count, vec_f32 *x)
{
    vec_f32 exponentials[BLOCK / LANES];
    UNROLLED for (int i = 0; i < count; i++)
        exponentials[i] = clamp_for_exp(-x[i]);
    exp_in_place(count, exponentials);
    UNROLLED for (int i = 0; i < count; i++)
        x[i] /= exponentials[i] + 1.0f;
}

INLINE vec_f32 silu(vec_f32 x)
{
    silu_in_place(/*count=*/1, &x);
    return x;
}

/* Return GELU's tanh approximation, using (1 + tanh u) / 2 = 1 / (1 + exp(-2u)). Far below zero, the result is exactly
 * zero instead of a slow subnormal number. */
INLINE vec_f32 gelu(vec_f32 x)
{
    const vec_f32 twice_u = x * fmadd(x * x, broadcast(0.044715f), broadcast(1.0f)) * 1.59576912f; /* 2 sqrt(2 / pi) */
    return (vec_f32)((vec_i32)x & ~(twice_u < MIN_EXP_ARGUMENT)) / (vec_exp(-twice_u) + 1.0f);
}

/* Compute x += scale * addend. */
INLINE void add_scaled(float *x, const float *addend, float scale, int64_t count)
{
    for (int64_t i = 0; i < count; i += LANES)
        store(x + i, fmadd(load(addend + i), broadcast(scale), load(x + i)));
}

INLINE float scalar_exp(float x) { return vec_exp(broadcast(x))[0]; }

#endif
