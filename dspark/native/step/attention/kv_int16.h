/* Quantises one head of a key or a value to int16, in exactly the memory that fp16 would take.
 *
 * An element is its quant times the head's scale, which is a power of two. The scale's 6-bit exponent is stored in the
 * lowest bits of the first two quants:
 *
 *   | quant 0                       | quant 1                       | quant 2    | ...
 *   | bits 15..3 | exponent & 7     | bits 15..3 | exponent >> 3    | bits 15..0 |
 *
 * Those two are rounded to the nearest integers that end in these bits. So a dot product uses them without masking, and
 * the KV cache needs no array of scales.
 *
 * A *quant* is the integer that stands for a quantised value.
 */
#ifndef DSPARK_STEP_ATTENTION_KV_INT16_H
#define DSPARK_STEP_ATTENTION_KV_INT16_H

#include <math.h>
#include <string.h>

#include "../common.h"
#include "../simd/simd.h"
#include "../simd/sums.h"
#include "../simd/vector_math.h"

/* The largest Euclidean norm of a key's or a query's quants. By Cauchy-Schwarz, their dot product fits int32. */
#define MAX_QUANT_NORM 32000
/* The largest quant of a value. It is small so that a sum of values times softmax weights fits int32. */
#define MAX_VALUE_QUANT 4096

/* A scale is 2^(exponent - EXPONENT_BIAS), except that the highest exponent stands for NaN. */
enum { EXPONENT_BIAS = 32, NAN_EXPONENT = 63, FP32_BIAS = 127 };

INLINE float euclidean_norm(const float *x, int64_t count) { return sqrtf(sum_of_squares(x, count)); }

/* Return the scales of LANES heads from their first two quants. A true comparison sets all bits, which is a NaN. */
INLINE vec_f32 decode_int16_scales(vec_i32 first_quants, vec_i32 second_quants)
{
    const vec_i32 exponents = (first_quants & 7) | (second_quants & 7) << 3;
    return (vec_f32)((exponents + (FP32_BIAS - EXPONENT_BIAS)) << 23 | (exponents == NAN_EXPONENT));
}

/* Quantise a head with the smallest scale above `min_scale`. A head that is huge or not finite gets the scale NaN. */
static void quantize_int16_head(const float *x, int64_t head_dim, float min_scale, char *quants)
{
    uint32_t bits;
    memcpy(&bits, &min_scale, sizeof bits);
    /* Take the exponent field of `min_scale`, add 1 for the next power of two, change its bias, and clamp it. */
    const int exponent =
        (int)min_i64(max_i64((int)(bits >> 23 & 255) + 1 - FP32_BIAS + EXPONENT_BIAS, 0), NAN_EXPONENT);
    const vec_f32 inverse_scale =
        times_power_of_two(broadcast(1), broadcast(ROUNDING_MAGIC + (float)(EXPONENT_BIAS - exponent)));
    for (int64_t i = 0; i < head_dim; i += LANES)
        store_i16(quants + 2 * i, round_to_i32(load(x + i) * inverse_scale));
    /* Round the first two elements again, to a multiple of 8 plus their three bits of the exponent. */
    const vec_i32 exponent_bits = {exponent & 7, exponent >> 3};
    const vec_i32 tagged =
        round_to_i32((load(x) * inverse_scale - i32_to_f32(exponent_bits)) * 0.125f) << 3 | exponent_bits;
    const int16_t first_pair[] = {(int16_t)tagged[0], (int16_t)tagged[1]};
    memcpy(quants, first_pair, sizeof first_pair);
}

INLINE void quantize_int16_key(const float *x, int64_t head_dim, char *quants)
{
    quantize_int16_head(x, head_dim, euclidean_norm(x, head_dim) * (1.0f / MAX_QUANT_NORM), quants);
}

INLINE void quantize_int16_value(const float *x, int64_t head_dim, char *quants)
{
    quantize_int16_head(x, head_dim, abs_max(x, head_dim) * (1.0f / MAX_VALUE_QUANT), quants);
}

#endif
