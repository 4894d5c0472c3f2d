/* The SIMD backend for any processor, in the compiler's generic vectors of four lanes. simd.h documents the
 * operations. Its int8 dot product imitates AVX2, with unsigned weights and int16 accumulators.
 */
#ifndef DSPARK_STEP_SIMD_PLAIN_H
#define DSPARK_STEP_SIMD_PLAIN_H

#include <string.h>
#ifdef __SSE2__
#include <emmintrin.h>
#endif

#include "../common.h"
#include "vectors.h"

typedef int8_t quarter_vec_i8 __attribute__((vector_size(LANES)));

#define PLAIN_VECTORS
#define PIN_REGISTER(v) (void)(v)

#define SCALAR_MAX(a, b) ((a) > (b) ? (a) : (b))
INLINE float reduce_max(vec_f32 v) { return SCALAR_MAX(SCALAR_MAX(v[0], v[2]), SCALAR_MAX(v[1], v[3])); }
INLINE int32_t reduce_max_i32(vec_i32 v) { return SCALAR_MAX(SCALAR_MAX(v[0], v[2]), SCALAR_MAX(v[1], v[3])); }
INLINE vec_i32 vec_max_i32(vec_i32 a, vec_i32 b)
{
    const vec_i32 a_is_greater = a > b;
    return (a & a_is_greater) | (b & ~a_is_greater);
}
INLINE vec_f32 load_i8_as_f32(const void *src)
{
    quarter_vec_i8 b;
    memcpy(&b, src, sizeof b);
    return __builtin_convertvector(b, vec_f32);
}
INLINE vec_i32 load_u8_as_i32(const void *src)
{
    const uint8_t *b = src;
    return (vec_i32){b[0], b[1], b[2], b[3]};
}
INLINE void store_i16(void *dst, vec_i32 v)
{
    const half_vec_u16 out = __builtin_convertvector(v, half_vec_u16);
    memcpy(dst, &out, sizeof out);
}
INLINE void store_i8(void *dst, vec_i32 v)
{
    const quarter_vec_i8 out = __builtin_convertvector(v, quarter_vec_i8);
    memcpy(dst, &out, sizeof out);
}

#if defined(__FP_FAST_FMAF) || defined(__ARM_FEATURE_FMA) || defined(__FMA__)
INLINE vec_f32 fmadd(vec_f32 a, vec_f32 b, vec_f32 c)
{
    UNROLLED for (int lane = 0; lane < LANES; lane++)
        c[lane] = __builtin_fmaf(a[lane], b[lane], c[lane]);
    return c;
}
#else
/* Without the instruction, a fused multiply-add is computed in doubles, where the product of two floats is exact. The C
 * library's fmaf would be many times slower, and some libraries round it wrongly. */

/* Return a * b + c, rounded only once. An inexact sum is first moved to its neighbour with an odd mantissa, which is
 * never halfway between two floats (Boldo and Melquiond, "Emulation of FMA and correctly rounded sums", 2008). */
INLINE float fused_multiply_add(float a, float b, float c)
{
    const double product = (double)a * b;
    double sum = product + c;
    const double added = sum - product;
    const double error = (product - (sum - added)) + (c - added);
    uint64_t bits;
    memcpy(&bits, &sum, sizeof bits);
    /* Both comparisons are false for the NaN that an infinite sum leaves. */
    if ((error < 0 || error > 0) && bits % 2 == 0)
        bits += (error > 0) == (sum > 0) ? 1 : -1;
    memcpy(&sum, &bits, sizeof sum);
    return (float)sum;
}

static __attribute__((noinline, unused)) vec_f32 fmadd_by_lanes(vec_f32 a, vec_f32 b, vec_f32 c)
{
    for (int lane = 0; lane < LANES; lane++)
        c[lane] = fused_multiply_add(a[lane], b[lane], c[lane]);
    return c;
}

#ifdef __SSE2__
/* Compute in doubles, and round to floats. Rounding twice is wrong only for a double halfway between two floats, whose
 * lowest 28 bits are zero, so those take the slow path. This is not inlined, because it has thousands of callers. */
static __attribute__((noinline, unused)) vec_f32 fmadd(vec_f32 a, vec_f32 b, vec_f32 c)
{
    const __m128d low = _mm_cvtps_pd(a) * _mm_cvtps_pd(b) + _mm_cvtps_pd(c);
    const __m128d high =
        _mm_cvtps_pd(_mm_movehl_ps(a, a)) * _mm_cvtps_pd(_mm_movehl_ps(b, b)) + _mm_cvtps_pd(_mm_movehl_ps(c, c));
    const vec_u32 low_words = (vec_u32)_mm_shuffle_ps((__m128)low, (__m128)high, _MM_SHUFFLE(2, 0, 2, 0));
    if (_mm_movemask_ps((__m128)(low_words << 4 == 0)))
        return fmadd_by_lanes(a, b, c);
    return _mm_movelh_ps(_mm_cvtpd_ps(low), _mm_cvtpd_ps(high));
}
#else
#define fmadd fmadd_by_lanes
#endif
#endif

INLINE vec_f32 vec_max(vec_f32 a, vec_f32 b)
{
    const vec_i32 a_is_greater = a > b;
    return (vec_f32)(((vec_i32)a & a_is_greater) | ((vec_i32)b & ~a_is_greater));
}
INLINE vec_f32 load_f16(const void *src)
{
    const vec_i32 v = load_u16_as_i32(src);
    const vec_i32 magnitude = (v & 0x7fff) << 13;
    /* The exponent biases differ by 112. Multiplying by 2^112 also handles subnormals, but not infinities and NaNs. */
    const vec_i32 is_inf_or_nan = magnitude >= (0x7c00 << 13);
    const vec_i32 scaled = (vec_i32)((vec_f32)magnitude * 0x1p112f);
    return (vec_f32)((scaled & ~is_inf_or_nan) | ((magnitude | 0x7f800000) & is_inf_or_nan) | (v & 0x8000) << 16);
}
INLINE vec_u16 load_i8_as_i16(const void *src)
{
    int8_t __attribute__((vector_size(2 * LANES))) b;
    memcpy(&b, src, sizeof b);
    return __builtin_convertvector(b, vec_u16);
}
INLINE vec_f32 load_bf16(const void *src) { return (vec_f32)(load_u16_as_i32(src) << 16); }
/* This is not inlined, because it is long and the matmul kernels call it in hundreds of places. */
static __attribute__((noinline)) vec_i32 lookup_bytes(vec_i32 table, vec_i32 indices)
{
    /* The extra entry makes index 128 give zero, as it does in the byte shuffles of x86 and NEON. */
    uint8_t values[129], found[sizeof indices];
    memcpy(values, &table, sizeof table);
    values[128] = 0;
    memcpy(found, &indices, sizeof found);
    UNROLLED for (unsigned i = 0; i < sizeof found; i++)
        found[i] = values[found[i]];
    return (vec_i32)load(found);
}
INLINE void store_f16(void *dst, vec_f32 v)
{
    const vec_i32 sign = (vec_i32)v & (int32_t)0x80000000;
    const vec_i32 magnitude = (vec_i32)v ^ sign;
    const vec_i32 is_inf_or_nan = magnitude >= 0x7f800000;
    const vec_i32 is_nan = magnitude > 0x7f800000;
    /* Adding 1.5 * 2^23 times the result's ulp rounds to nearest, with ties to even. Magnitudes from 2^16 (exponent
     * field 143) on become infinite with any ulp. Those below 2^-14 (field 113) become subnormal, with a fixed ulp. */
    vec_i32 exponent = magnitude & 0x7f800000 & (magnitude < (143 << 23));
    const vec_i32 is_subnormal = exponent < (113 << 23);
    exponent = (exponent & ~is_subnormal) | ((113 << 23) & is_subnormal);
    const vec_f32 shift = (vec_f32)(exponent + (13 << 23)) * 1.5f;
    const vec_f32 rounded = ((vec_f32)magnitude + shift) - shift;
    vec_i32 f16_bits = (vec_i32)(rounded * 0x1p-112f) >> 13;
    const vec_i32 overflows = f16_bits > 0x7c00;
    f16_bits = (f16_bits & ~overflows) | (0x7c00 & overflows);
    f16_bits = (f16_bits & ~is_inf_or_nan) | (0x7c00 & is_inf_or_nan) | (0x0200 & is_nan);
    store_i16(dst, f16_bits | sign >> 16);
}

#define UNSIGNED_WEIGHTS
#define INT16_ACCUMULATORS

/* Below, shifting left and back sign-extends the low half of an element, and shifting right the high half. */
INLINE vec_i32 dot_i16(vec_i32 acc, vec_i32 w, vec_i32 x)
{
#ifdef __SSE2__
    return (vec_i32)((vec_u32)acc + (vec_u32)_mm_madd_epi16((__m128i)w, (__m128i)x));
#else
    const vec_i32 low = (w << 16 >> 16) * (x << 16 >> 16);
    const vec_i32 high = (w >> 16) * (x >> 16);
    return (vec_i32)((vec_u32)acc + (vec_u32)low + (vec_u32)high);
#endif
}
INLINE vec_i32 dot_i8(vec_i32 acc, vec_i32 w, vec_i32 x)
{
    const vec_i16 a = (vec_i16)w;
    const vec_i16 b = (vec_i16)x;
    return (vec_i32)((vec_u16)acc + (vec_u16)((a & 255) * (b << 8 >> 8)) + ((vec_u16)a >> 8) * (vec_u16)(b >> 8));
}
INLINE vec_i32 widen_dot_i8(vec_i32 acc) { return (acc << 16 >> 16) + (acc >> 16); }

#endif
