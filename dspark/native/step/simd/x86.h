/* The SIMD backend for AVX2 (8 lanes) and AVX-512 (16 lanes), each with or without VNNI. simd.h documents the
 * operations. `X86(name)` and `VNNI(name)` give the intrinsic of the current width.
 */
#ifndef DSPARK_STEP_SIMD_X86_H
#define DSPARK_STEP_SIMD_X86_H

#include <immintrin.h>
#include <string.h>

#include "../common.h"
#include "vectors.h"

#if LANES == 16
#define X86(name) _mm512_##name
#define VNNI(name) _mm512_##name##_epi32
typedef __m512i native_int;
typedef __m256i native_half;
INLINE int32_t reduce_max_i32(vec_i32 v) { return _mm512_reduce_max_epi32((native_int)v); }
INLINE float reduce_max(vec_f32 v) { return _mm512_reduce_max_ps(v); }
INLINE __m128i load_bytes(const void *src) { return _mm_loadu_si128(src); }
INLINE void store_i16(void *dst, vec_i32 v) { _mm256_storeu_si256(dst, _mm512_cvtepi32_epi16((native_int)v)); }
INLINE void store_i8(void *dst, vec_i32 v) { _mm_storeu_si128(dst, _mm512_cvtepi32_epi8((native_int)v)); }
/* Load eight floats into both halves of a vector. */
INLINE vec_f32 load_eight_twice(const float *src) { return _mm512_broadcast_f32x8(_mm256_loadu_ps(src)); }
/* Load eight 16-bit numbers from each of two places. */
INLINE half_vec_u16 load_two_eights(const void *first, const void *second)
{
    return (half_vec_u16)_mm256_inserti128_si256(_mm256_castsi128_si256(load_bytes(first)), load_bytes(second), 1);
}
#else
#define X86(name) _mm256_##name
#define VNNI(name) _mm256_##name##_avx_epi32
typedef __m256i native_int;
typedef __m128i native_half;
/* Combine all eight lanes of `v` in three shuffle steps. Every lane then holds the result. The pattern 0x4e swaps
 * the halves of four elements, and 0xb1 swaps neighbours. */
#define REDUCE_LANES(v, combine)                                                                                       \
    v = combine(v, (__typeof__(v))_mm256_permute4x64_epi64((native_int)v, 0x4e));                                      \
    v = combine(v, (__typeof__(v))_mm256_shuffle_epi32((native_int)v, 0x4e));                                          \
    v = combine(v, (__typeof__(v))_mm256_shuffle_epi32((native_int)v, 0xb1))
INLINE int32_t reduce_max_i32(vec_i32 v)
{
    native_int w = (native_int)v;
    REDUCE_LANES(w, _mm256_max_epi32);
    return ((vec_i32)w)[0];
}
INLINE float reduce_max(vec_f32 v)
{
    REDUCE_LANES(v, _mm256_max_ps);
    return v[0];
}
INLINE __m128i load_bytes(const void *src) { return _mm_loadl_epi64(src); }
INLINE __m128i pack_to_i16(vec_i32 v)
{
    return _mm_packs_epi32(_mm256_castsi256_si128((native_int)v), _mm256_extracti128_si256((native_int)v, 1));
}
INLINE void store_i16(void *dst, vec_i32 v) { _mm_storeu_si128(dst, pack_to_i16(v)); }
INLINE void store_i8(void *dst, vec_i32 v) { _mm_storel_epi64(dst, _mm_packs_epi16(pack_to_i16(v), pack_to_i16(v))); }
#endif

#define PIN_REGISTER(v) __asm__ volatile("" : "+v"(v))
/* Here the assembly only reads `v`. After PIN_REGISTER, GCC would copy each int16 accumulator to a new register. */
#define PIN_INT_ACCUMULATOR(v) __asm__ volatile("" : : "v"(v))

INLINE vec_f32 fmadd(vec_f32 a, vec_f32 b, vec_f32 c) { return X86(fmadd_ps)(a, b, c); }
INLINE vec_f32 vec_max(vec_f32 a, vec_f32 b) { return X86(max_ps)(a, b); }
INLINE vec_i32 vec_max_i32(vec_i32 a, vec_i32 b) { return (vec_i32)X86(max_epi32)((native_int)a, (native_int)b); }
INLINE vec_f32 load_i8_as_f32(const void *src) { return i32_to_f32((vec_i32)X86(cvtepi8_epi32)(load_bytes(src))); }
INLINE vec_i32 load_u8_as_i32(const void *src) { return (vec_i32)X86(cvtepu8_epi32)(load_bytes(src)); }
INLINE native_half load_half_vector(const void *src)
{
    native_half packed;
    memcpy(&packed, src, sizeof packed);
    return packed;
}
INLINE vec_f32 load_f16(const void *src) { return X86(cvtph_ps)(load_half_vector(src)); }
INLINE vec_f32 load_bf16(const void *src)
{
    return (vec_f32)((vec_i32)X86(cvtepu16_epi32)(load_half_vector(src)) << 16);
}
INLINE vec_u16 load_i8_as_i16(const void *src) { return (vec_u16)X86(cvtepi8_epi16)(load_half_vector(src)); }
INLINE vec_i32 lookup_bytes(vec_i32 table, vec_i32 indices)
{
    return (vec_i32)X86(shuffle_epi8)((native_int)table, (native_int)indices);
}
INLINE vec_i32 round_to_i16(vec_f32 a, vec_f32 b)
{
    return (vec_i32)X86(packs_epi32)(X86(cvtps_epi32)(a), X86(cvtps_epi32)(b));
}
INLINE vec_i32 narrow_to_i8(vec_i32 a, vec_i32 b) { return (vec_i32)X86(packs_epi16)((native_int)a, (native_int)b); }
INLINE void store_f16(void *dst, vec_f32 v)
{
    const native_half packed = X86(cvtps_ph)(v, _MM_FROUND_TO_NEAREST_INT);
    memcpy(dst, &packed, sizeof packed);
}

#define UNSIGNED_WEIGHTS
#ifdef HAS_INT8_DOT
#define DOT_INSTRUCTION DOT_VPDPBUSD
INLINE vec_i32 dot_i16(vec_i32 acc, vec_i32 w, vec_i32 x)
{
    /* A recent clang would split the intrinsic into VPMADDWD and VPADDD, which takes 50 % longer on Intel cores. */
#if defined(__clang__) && !defined(EMULATES_VNNI) && LANES == 16
    __asm__("vpdpwssd %2, %1, %0" : "+v"(acc) : "v"(w), "v"(x));
#elif defined(__clang__) && !defined(EMULATES_VNNI)
    __asm__("%{vex%} vpdpwssd %2, %1, %0" : "+x"(acc) : "x"(w), "x"(x));
#else
    acc = (vec_i32)VNNI(dpwssd)((native_int)acc, (native_int)w, (native_int)x);
#endif
    return acc;
}
INLINE vec_i32 dot_i8(vec_i32 acc, vec_i32 w, vec_i32 x)
{
    return (vec_i32)VNNI(dpbusd)((native_int)acc, (native_int)w, (native_int)x);
}
INLINE vec_i32 widen_dot_i8(vec_i32 acc) { return acc; }

/* Swap the two int16 of each lane. Only AVX-512 can rotate. */
INLINE vec_i32 swap_int16_pairs(vec_i32 v)
{
#if LANES == 16
    return (vec_i32)((vec_u32)v << 16 | (vec_u32)v >> 16);
#else
    return lookup_bytes(v, (vec_i32){0, 1, 2, 3, 0, 1, 2, 3} * 0x04040404 + 0x01000302);
#endif
}
#else
#define INT16_ACCUMULATORS
INLINE vec_i32 dot_i16(vec_i32 acc, vec_i32 w, vec_i32 x)
{
    return (vec_i32)((vec_u32)acc + (vec_u32)X86(madd_epi16)((native_int)w, (native_int)x));
}
INLINE vec_i32 dot_i8(vec_i32 acc, vec_i32 w, vec_i32 x)
{
    return (vec_i32)((vec_u16)acc + (vec_u16)X86(maddubs_epi16)((native_int)w, (native_int)x));
}
INLINE vec_i32 widen_dot_i8(vec_i32 acc) { return dot_i16((vec_i32){0}, acc, (vec_i32)X86(set1_epi16)(1)); }
#endif

#endif
