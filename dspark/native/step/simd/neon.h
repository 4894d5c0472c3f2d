/* The SIMD backend for ARM NEON with dot products, and optionally i8mm. simd.h documents the operations. */
#ifndef DSPARK_STEP_SIMD_NEON_H
#define DSPARK_STEP_SIMD_NEON_H

#include <arm_neon.h>
#include <string.h>

#include "../common.h"
#include "vectors.h"

#define NEON_VECTORS
#ifdef HAS_I8MM
#define DOT_INSTRUCTION DOT_SMMLA
#else
#define DOT_INSTRUCTION DOT_SDOT
#endif

#define PIN_REGISTER(v) __asm__ volatile("" : "+w"(v))

INLINE float reduce_max(vec_f32 v) { return vmaxvq_f32(v); }
INLINE int32_t reduce_max_i32(vec_i32 v) { return vmaxvq_s32(v); }
INLINE vec_f32 fmadd(vec_f32 a, vec_f32 b, vec_f32 c) { return vfmaq_f32(c, a, b); }
INLINE vec_f32 vec_max(vec_f32 a, vec_f32 b) { return vmaxq_f32(a, b); }
INLINE vec_i32 vec_max_i32(vec_i32 a, vec_i32 b) { return vmaxq_s32(a, b); }
INLINE vec_f32 load_f16(const void *src) { return vcvt_f32_f16(vreinterpret_f16_u16(vld1_u16(src))); }
INLINE void store_f16(void *dst, vec_f32 v) { vst1_u16(dst, vreinterpret_u16_f16(vcvt_f16_f32(v))); }
INLINE vec_f32 load_i8_as_f32(const void *src)
{
    return i32_to_f32(vmovl_s16(vget_low_s16(vmovl_s8(vget_low_s8((int8x16_t)broadcast_word(src))))));
}
INLINE vec_i32 load_u8_as_i32(const void *src)
{
    return (vec_i32)vmovl_u16(vget_low_u16(vmovl_u8(vget_low_u8((uint8x16_t)broadcast_word(src)))));
}
INLINE vec_u16 load_i8_as_i16(const void *src) { return (vec_u16)vmovl_s8(vld1_s8(src)); }
INLINE vec_f32 load_bf16(const void *src) { return (vec_f32)vshll_n_u16(vld1_u16(src), 16); }
INLINE vec_i32 lookup_bytes(vec_i32 table, vec_i32 indices)
{
    return (vec_i32)vqtbl1q_u8((uint8x16_t)table, (uint8x16_t)indices);
}
INLINE void store_i16(void *dst, vec_i32 v) { vst1_s16(dst, vmovn_s32(v)); }
INLINE void store_i8(void *dst, vec_i32 v)
{
    const int8x8_t narrowed = vmovn_s16(vcombine_s16(vmovn_s32(v), vmovn_s32(v)));
    memcpy(dst, &narrowed, LANES);
}
INLINE vec_i32 round_to_i16(vec_f32 a, vec_f32 b)
{
    /* Adding 1.5 * 2^23 leaves the nearest integer in the low bits, and is faster than a conversion. */
    return (vec_i32)vuzp1q_s16((int16x8_t)(a + 0x1.8p23f), (int16x8_t)(b + 0x1.8p23f));
}
INLINE vec_i32 narrow_to_i8(vec_i32 a, vec_i32 b) { return (vec_i32)vuzp1q_s8((int8x16_t)a, (int8x16_t)b); }

/* This reads only the first lane of `x`, which all callers have broadcast. */
INLINE vec_i32 dot_i16(vec_i32 acc, vec_i32 w, vec_i32 x)
{
    return vmlal_laneq_s16(vmlal_laneq_s16(acc, vmovn_s32(w), (int16x8_t)x, 0), vshrn_n_s32(w, 16), (int16x8_t)x, 1);
}
INLINE vec_i32 dot_i8(vec_i32 acc, vec_i32 w, vec_i32 x) { return vdotq_s32(acc, (int8x16_t)w, (int8x16_t)x); }
INLINE vec_i32 widen_dot_i8(vec_i32 acc) { return acc; }

/* The dot products below are in assembly, which keeps their order. With intrinsics, GCC also copies accumulators. */

/* Like `dot_i8`, with the four bytes in one lane of `x` for all lanes of `w`. That saves a broadcast. */
#define SDOT_CASE(LANE)                                                                                                \
    case LANE:                                                                                                         \
        __asm__ volatile("sdot %0.4s, %1.16b, %2.4b[" #LANE "]" : "+w"(acc) : "w"(w), "w"(x));                         \
        break;
INLINE vec_i32 dot_i8_by_lane(vec_i32 acc, vec_i32 w, vec_i32 x, int lane)
{
    switch (lane) {
        SDOT_CASE(0)
        SDOT_CASE(1)
        SDOT_CASE(2)
        SDOT_CASE(3)
    }
    return acc;
}

#ifdef HAS_I8MM
/* Add the four dot products of two rows in `x` with two columns in `w`, each of eight bytes, row after row. */
INLINE vec_i32 mmla_i8(vec_i32 acc, vec_i32 w, vec_i32 x)
{
    __asm__ volatile("smmla %0.4s, %1.16b, %2.16b" : "+w"(acc) : "w"(x), "w"(w));
    return acc;
}

/* Like `mmla_i8`, with unsigned bytes in `x`. */
INLINE vec_i32 mmla_u8(vec_i32 acc, vec_i32 w, vec_i32 x)
{
    __asm__ volatile("usmmla %0.4s, %1.16b, %2.16b" : "+w"(acc) : "w"(x), "w"(w));
    return acc;
}
#endif

/* Separate the two rows in the results of two SMMLA instructions. Before, `acc_low` has columns 0 and 1 of both rows,
 * and `acc_high` columns 2 and 3. Afterwards, `acc_low` holds the first row, and `acc_high` the second. */
INLINE void unzip_mmla_sums(vec_i32 *acc_low, vec_i32 *acc_high)
{
    const int64x2_t a = (int64x2_t)*acc_low;
    const int64x2_t b = (int64x2_t)*acc_high;
    /* From the intrinsic, clang would make a copy and an insertion. */
    __asm__("zip1 %0.2d, %1.2d, %2.2d" : "=w"(*acc_low) : "w"(a), "w"(b));
    *acc_high = (vec_i32)vzip2q_s64(a, b);
}

#endif
