/* What simd.h asks for, in NEON with dot products. */
#include <arm_neon.h>

#define KEEP(v) __asm__ volatile("" : "+w"(v))

INLINE float sum_of(floats v) { return vaddvq_f32(v); }
INLINE float largest_of(floats v) { return vmaxvq_f32(v); }
INLINE int32_t largest_int(ints v) { return vmaxvq_s32(v); }
INLINE floats fused(floats a, floats b, floats c) { return vfmaq_f32(c, a, b); }
INLINE floats larger(floats a, floats b) { return vmaxq_f32(a, b); }
INLINE ints larger_ints(ints a, ints b) { return vmaxq_s32(a, b); }
INLINE floats from_half(const void *from) { return vcvt_f32_f16(vreinterpret_f16_u16(vld1_u16(from))); }
INLINE void to_half(void *to, floats v) { vst1_u16(to, vreinterpret_u16_f16(vcvt_f16_f32(v))); }
INLINE floats from_bytes(const void *from)
{
    return as_floats(vmovl_s16(vget_low_s16(vmovl_s8(vget_low_s8((int8x16_t)repeated(from))))));
}
INLINE ints bytes_as_ints(const void *from)
{
    return (ints)vmovl_u16(vget_low_u16(vmovl_u8(vget_low_u8((uint8x16_t)repeated(from)))));
}
INLINE shorts bytes_as_shorts(const void *from) { return (shorts)vmovl_s8(vld1_s8(from)); }
INLINE ints first_longs(ints a, ints b) { return (ints)vzip1q_s64((int64x2_t)a, (int64x2_t)b); }
INLINE ints second_longs(ints a, ints b) { return (ints)vzip2q_s64((int64x2_t)a, (int64x2_t)b); }
INLINE floats from_bf16(const void *from) { return (floats)vshll_n_u16(vld1_u16(from), 16); }
INLINE ints look_up(ints table, ints places) { return (ints)vqtbl1q_u8((uint8x16_t)table, (uint8x16_t)places); }
INLINE void to_shorts(void *to, ints v) { vst1_s16(to, vmovn_s32(v)); }
INLINE void to_bytes(void *to, ints v)
{
    const int8x8_t twice = vmovn_s16(vcombine_s16(vmovn_s32(v), vmovn_s32(v)));
    memcpy(to, &twice, LANES);
}

INLINE ints add_pairs(ints total, ints w, ints x)
{
    return vmlal_laneq_s16(vmlal_laneq_s16(total, vmovn_s32(w), (int16x8_t)x, 0), vshrn_n_s32(w, 16), (int16x8_t)x, 1);
}
INLINE ints add_bytes(ints total, ints w, ints x) { return vdotq_s32(total, (int8x16_t)w, (int8x16_t)x); }
INLINE ints finish_bytes(ints total) { return total; }

#ifdef BYTE_MATRICES
/* Eight inputs of two rows times four columns. `left` sums columns 0 and 1 of both rows, `right` columns 2 and 3. */
INLINE void add_byte_matrix(ints *left, ints *right, ints first, ints second, const void *upper, const void *lower)
{
    const int8x16_t x = vcombine_s8(vld1_s8(upper), vld1_s8(lower));
    *left = vmmlaq_s32(*left, x, (int8x16_t)vzip1q_s32(first, second));
    *right = vmmlaq_s32(*right, x, (int8x16_t)vzip2q_s32(first, second));
}
/* From there to a vector for each row. */
INLINE void finish_byte_matrix(ints *left, ints *right)
{
    const int64x2_t a = (int64x2_t)*left, b = (int64x2_t)*right;
    *left = (ints)vzip1q_s64(a, b);
    *right = (ints)vzip2q_s64(a, b);
}
#endif
