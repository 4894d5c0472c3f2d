/* Loads quants and scales from a block of packed weights into vectors. weight_layout.h draws the bytes that it reads.
 *
 * Each function serves vector `v` (0 or 1) of a panel, with one column per lane. A *group* is the consecutive inputs
 * that fill a lane: four int8 if INT8 is set, and otherwise two int16. Parameters in capitals are compile-time
 * constants.
 *
 * A *quant* is the integer that stands for a quantised value. A *panel* is PANEL_COLUMNS columns (output features),
 * interleaved with one per SIMD lane.
 */
#ifndef DSPARK_STEP_MATMUL_DECODE_WEIGHTS_H
#define DSPARK_STEP_MATMUL_DECODE_WEIGHTS_H

#include "../common.h"
#include "../simd/simd.h"
#include "../step.h"
#include "activations.h"
#include "weight_layout.h"

/* A *word* is 32 bits of one column's quants. A block stores word 0 of all its columns, then word 1 of all, and so on,
 * so the words of one column are this far apart. */
#define WORD_STRIDE_BYTES (4 * PANEL_COLUMNS)

/* Load word number `index` of the LANES columns whose words 0 are at `words`. */
INLINE vec_u16 load_word(const char *words, unsigned index) { return (vec_u16)load(words + index * WORD_STRIDE_BYTES); }

/* Shift so that bit `src_bit` becomes bit `dst_bit`. */
INLINE vec_i32 move_bits(vec_u16 word, unsigned src_bit, unsigned dst_bit)
{
    if (src_bit > dst_bit)
        return (vec_i32)(word >> (src_bit - dst_bit));
    return (vec_i32)(word << (dst_bit - src_bit));
}

/* Sign-extend the even or the odd bytes to int16. */
INLINE vec_i32 sign_extend_alternate_bytes(vec_u16 word, unsigned odd)
{
    return (vec_i32)((vec_i16)(odd ? word : word << 8) >> 8);
}

/* Extract one group's BITS bits per quant from the field qs (low bits) or qh (high bits), shifted to `dst_bit`. */
INLINE vec_i32 extract_bit_plane(const int INT8, const int BITS, const char *words, unsigned group,
                                 const unsigned dst_bit)
{
    const unsigned groups_per_word = (INT8 ? 8 : 16) / BITS;
    const unsigned src_bit = group % groups_per_word * BITS;
    const vec_u16 word = load_word(words, group / groups_per_word);
    if (BITS == 8)
        return INT8 ? (vec_i32)word : sign_extend_alternate_bytes(word, group % 2);
    /* The multiplication repeats the mask of one quant in every byte, or in every int16. */
    const int32_t mask = ((1 << BITS) - 1) * (INT8 ? 0x01010101 : 0x00010001);
    /* The int16 kernels are not unrolled, so `group` is not a constant there, and two shifts avoid a branch. */
    if (!INT8)
        return ((vec_i32)(word >> src_bit) & mask) << dst_bit;
    /* NEON can shift bytes, so their top bits need no mask. */
    if (is_neon(DOT_INSTRUCTION) && src_bit + BITS == 8 && dst_bit == 0)
        return (vec_i32)((vec_u8)word >> (8 - BITS));
    return move_bits(word, src_bit, dst_bit) & (mask << dst_bit);
}

/* Extract the codebook indices of the four inputs from 4 * group on, one per byte. */
INLINE vec_i32 extract_codebook_indices(const int BITS, const char *words, unsigned group)
{
    /* A byte has room for only two whole indices of 3 bits, so the three words hold groups 0 to 5 in that way. Groups 6
     * and 7 are split over the two spare bits at the top of each byte: their bits 0 and 1 are in word 0 or 1, and their
     * bit 2 is in word 2. */
    const int is_split_group = BITS == 3 && group >= 6;
    if (is_split_group) {
        const vec_u16 low = load_word(words, group % 2);
        const vec_u16 high = load_word(words, /*index=*/2);
        return ((vec_i32)(low >> 6) & 0x03030303) | ((vec_i32)(high >> (4 + group % 2)) & 0x04040404);
    }
    if (is_neon(DOT_INSTRUCTION) && BITS != 3)
        return extract_bit_plane(/*INT8=*/1, BITS, words, group, /*dst_bit=*/0);
    const unsigned groups_per_word = 8 / BITS;
    const vec_u16 word = load_word(words, group / groups_per_word);
    return (vec_i32)(word >> (group % groups_per_word * BITS)) & (((1 << BITS) - 1) * 0x01010101);
}

/* Return the quants of one group, or their values in `lookup_table` if the layout has a codebook. */
INLINE vec_i32 decode_group(const int LAYOUT, const int INT8, vec_i32 lookup_table, const char *block, unsigned group,
                            int v)
{
    const char *qs = block + scale_bytes(LAYOUT) * PANEL_COLUMNS + v * 4 * LANES;
    if (has_codebook(LAYOUT)) {
        const vec_i32 values =
            lookup_bytes(lookup_table, extract_codebook_indices(low_bits(LAYOUT), qs, INT8 ? group : group / 2));
        return INT8 ? values : sign_extend_alternate_bytes((vec_u16)values, group % 2);
    }
    const vec_i32 quants = extract_bit_plane(INT8, low_bits(LAYOUT), qs, group, /*dst_bit=*/0);
    if (!high_bits(LAYOUT))
        return quants;
    /* The field qh follows the four words of qs. */
    const char *qh = qs + 4 * WORD_STRIDE_BYTES;
    return quants | extract_bit_plane(INT8, high_bits(LAYOUT), qh, group, /*dst_bit=*/4);
}

/* This says whether signed weights are multiplied as weight + `unsigned_offset`, because `dot_i8` needs them unsigned.
 * The accumulators then start from the activations' `offset_correction`, which cancels it.
 *
 * No kernel spends an instruction on adding the offset. pack.c has added 128 to Q8_0's quants, Q6_K's quants are stored
 * as weight + 32 anyway, and `load_codebook` adds it to a codebook's values. */
#ifdef UNSIGNED_WEIGHTS
#define HAS_UNSIGNED_OFFSET(LAYOUT, INT8)                                                                              \
    ((INT8) && ((LAYOUT) == FORMAT_Q8_0 || (LAYOUT) == FORMAT_Q6_K || has_codebook(LAYOUT)))
#else
#define HAS_UNSIGNED_OFFSET(LAYOUT, INT8) 0
#endif

/* Return one group as the dot product needs it. Q6_K's zero point of 32 is subtracted, unless HAS_UNSIGNED_OFFSET. */
INLINE vec_i32 load_weight_group(const int LAYOUT, const int INT8, vec_i32 lookup_table, const char *block,
                                 unsigned group, int v)
{
    const vec_i32 quants = decode_group(LAYOUT, INT8, lookup_table, block, group, v);
    const int32_t sign_bits = (int32_t)0x80808080;
    if (HAS_UNSIGNED_OFFSET(LAYOUT, INT8) || LAYOUT != FORMAT_Q6_K)
        return quants;
    /* For bytes, (q + 96) ^ 128 equals q - 32, and cannot carry into the next byte. */
    return INT8 ? (vec_i32)((vec_u16)quants + 0x0101 * (128 - 32)) ^ sign_bits : (vec_i32)((vec_u16)quants - 32);
}

/* Return one of the four groups in the three words at `words`, in the layout that gemm_k_quants.h draws for Q6_K. The
 * quants are signed on NEON. Elsewhere they are unsigned, and the caller has to mask their top two bits. */
INLINE vec_i32 decode_six_bits(const char *words, unsigned group)
{
    const vec_u32 a = (vec_u32)load_word(words, /*index=*/0);
    const vec_u32 b = (vec_u32)load_word(words, /*index=*/1);
    const vec_u32 c = (vec_u32)load_word(words, /*index=*/2);
#ifdef NEON_VECTORS
    const int8x16_t fourth = vsliq_n_s8(vsliq_n_s8(vshlq_n_s8((int8x16_t)a, 2), (int8x16_t)b, 4), (int8x16_t)c, 6);
    return (vec_i32)vshrq_n_s8(group < 3 ? (int8x16_t)load_word(words, group) : fourth, 2);
#else
    return group < 3 ? (vec_i32)load_word(words, group) : (vec_i32)FOURTH_GROUP(a, b, c);
#endif
}

/* Load the factors of weight = scale * (quant - zero_point) + min. `half` matters only with `has_half_block_scales`. */
INLINE void load_block_scales(const int LAYOUT, const char *super_block, const char *block, int half, int v,
                              vec_f32 *scale, vec_f32 *min)
{
    const char *f16_fields = (super_scale_bytes(LAYOUT) ? super_block : block) + 2 * v * LANES;
    const char *byte_fields = block + (has_half_block_scales(LAYOUT) ? half * PANEL_COLUMNS : 0) + v * LANES;
    /* MXFP4's exponent 0, which blocks of zeros have, gives 0 instead of 2^-127. */
    if (LAYOUT == FORMAT_MXFP4)
        *scale = (vec_f32)(load_u8_as_i32(byte_fields) << 23);
    else
        *scale = load_f16(f16_fields + (LAYOUT == FORMAT_NVFP4 ? half * 2 * PANEL_COLUMNS : 0));
    *min = has_min(LAYOUT) ? load_f16(f16_fields + 2 * PANEL_COLUMNS) : (vec_f32){0};
    if (LAYOUT == FORMAT_Q2_K) {
        *scale *= i32_to_f32(load_u8_as_i32(byte_fields) & 15);
        *min *= -i32_to_f32(load_u8_as_i32(byte_fields) >> 4);
    } else if (super_scale_bytes(LAYOUT) && scale_bytes(LAYOUT)) {
        *scale *= load_i8_as_f32(byte_fields);
        if (has_min(LAYOUT))
            *min *= -load_i8_as_f32(byte_fields + PANEL_COLUMNS);
    }
}

/* Return a format's codebook as a table for `lookup_bytes`, plus the unsigned offset if the kernel needs it. */
INLINE vec_i32 load_codebook(const int LAYOUT, const int INT8, int64_t format)
{
    const uint8_t offset = HAS_UNSIGNED_OFFSET(LAYOUT, INT8) ? (uint8_t)unsigned_offset(encoding_for(format, INT8)) : 0;
    return has_codebook(LAYOUT) ? (vec_i32)((vec_u8)load(codebooks[format].values) + offset) : (vec_i32){0};
}

#endif
