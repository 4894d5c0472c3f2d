/* The integer sums for gemm_k_quants.h, which explains the arithmetic and draws the layouts. The code here serves x86
 * and plain C, and NEON has the same three entry points in k_quant_sums_neon.h.
 *
 * Each lane holds the dot products of two sub-blocks as two int16, so that one PMADDWD applies both scales. That
 * instruction competes with the dot products for the same execution ports.
 */
#ifndef DSPARK_STEP_MATMUL_K_QUANT_SUMS_H
#define DSPARK_STEP_MATMUL_K_QUANT_SUMS_H

#include "../common.h"
#include "../simd/simd.h"
#include "../step.h"
#include "activations.h"
#include "decode_weights.h"
#include "k_quant_sums_neon.h"
#include "strips.h"
#include "weight_layout.h"
#include "weight_prefetch.h"

/* AVX-512 has 32 vector registers, and AVX2 only 16. */
#define HAS_32_REGISTERS (LANES == 16)

/* Return the four quants of one group for each column in vector `v`. */
INLINE vec_i32 load_k_quant_group(const int LAYOUT, const char *block, int group, int v)
{
    static const int32_t masks[2][16]
        __attribute__((aligned(64))) = {{[0 ... 15] = 0x0f0f0f0f}, {[0 ... 15] = LOW_SIX_BITS}};
    const char *words = block + scale_bytes(LAYOUT) * PANEL_COLUMNS + v * 4 * LANES;
    const int32_t *mask = masks[LAYOUT == FORMAT_Q6_K];
    /* Hiding the pointer makes the mask a memory operand, because AVX2 has no free register for it. */
    if (!HAS_32_REGISTERS)
        __asm__("" : "+r"(mask));
    if (LAYOUT == FORMAT_Q4_K)
        return (vec_i32)((vec_u32)load_word(words, group / 2) >> group % 2 * 4) & (vec_i32)load(mask);
    const vec_i32 quants = decode_six_bits(words + group / 4 * 3 * WORD_STRIDE_BYTES, group % 4);
    return is_neon(DOT_INSTRUCTION) ? quants : quants & (vec_i32)load(mask);
}

#ifndef NEON_VECTORS

/* Load the two sub-block scales, or mins, of each column in vector `v`, as the two int16 of its lane. */
INLINE vec_u16 load_sub_scales(const char *block, int v) { return load_i8_as_i16(block + 2 * v * LANES); }

/* Add the dot products of two sub-blocks to `acc`, which comes from `start_of_paired_sums`. They are the halves of one
 * Q6_K block, or two Q4_K blocks. The first one's sum ends in the low int16 of each lane, and the second's in the high.
 *
 * PMADDUBSW does that by itself, because its quants are interleaved. VPDPBUSD adds only to whole lanes, so it sums the
 * second sub-block, swaps the two int16, and then sums the first. */
INLINE void dot_sub_block_pair(const int ROWS, const int LAYOUT, const char *blocks, const char *x_tile,
                               strip_cursor *strip, vec_i32 acc[][2])
{
    const int group_count = LAYOUT == FORMAT_Q4_K ? 16 : 8;
    const int block_stride = block_bytes(LAYOUT) * PANEL_COLUMNS;
    UNROLLED for (int step = 0; step < group_count; step++) {
        const int group = DOT_INSTRUCTION == DOT_VPDPBUSD ? step ^ group_count / 2 : step;
        const activation_block *x_block = int8_block_at(x_tile, group / 8);
        vec_i32 w[2];
        if (strip)
            prefetch_beyond_strip(strip, x_block, step % 8);
        else
            prefetch_for_group(ROWS, LAYOUT, /*INT8=*/1, blocks + step / 8 * block_stride, step % 8);
        EACH_VECTOR(v)
            w[v] = strip ? strip->quants[group][v]
                         : load_k_quant_group(LAYOUT, blocks + group / 8 * block_stride, group % 8, v);
        EACH_ROW(r, ROWS) {
            dot_both_vectors(/*INT8=*/1, acc[r], w, broadcast_word(x_block->quants + r * BLOCK + group % 8 * 4));
#ifdef HAS_INT8_DOT
            if (step == group_count / 2 - 1)
                EACH_VECTOR(v)
                    acc[r][v] = swap_int16_pairs(acc[r][v]);
#endif
        }
        /* Keep the next group's loads from moving up, because no registers are free for them. */
        COMPILER_BARRIER();
    }
    if (strip)
        strip->quants += group_count;
    if (DOT_INSTRUCTION == DOT_VPDPBUSD)
        EACH_ROW(r, ROWS)
            EACH_VECTOR(v)
                acc[r][v] ^= PAIRED_SUM_BIAS;
}

/* Set `sums` to the dot products of a Q6_K block, with each half multiplied by its scale. */
INLINE void sum_q6_k_block(const int ROWS, const char *block, const activation_block *x_block, strip_cursor *strip,
                           vec_i32 sums[][2])
{
    /* Starting from the correction subtracts the zero point of 32 from every weight. */
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            sums[r][v] = broadcast_word(x_block->offset_correction[0] + r);
    dot_sub_block_pair(ROWS, FORMAT_Q6_K, block, (const char *)x_block, strip, sums);
    const vec_i32 sub_scales[] = {(vec_i32)load_sub_scales(block, /*v=*/0), (vec_i32)load_sub_scales(block, /*v=*/1)};
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            sums[r][v] = dot_i16((vec_i32){0}, sums[r][v], sub_scales[v]);
}

/* Add the dot products of a pair of Q4_K blocks to `sums`, each multiplied by its scale and by its row's multiple. */
INLINE void add_q4_k_pair(const int ROWS, const char *blocks, const char *x_tile, const int32_t *multiples,
                          strip_cursor *strip, vec_i32 sums[][2])
{
    vec_i32 acc[TILE_ROWS][2];
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            acc[r][v] = start_of_paired_sums(/*first=*/(vec_i32){0}, /*second=*/(vec_i32){0});
    dot_sub_block_pair(ROWS, FORMAT_Q4_K, blocks, x_tile, strip, acc);
    const vec_u16 sub_scales[] = {load_sub_scales(blocks, /*v=*/0), load_sub_scales(blocks, /*v=*/1)};
    EACH_ROW(r, ROWS) {
        const vec_u16 row_multiples = (vec_u16)broadcast_word(multiples + r);
        EACH_VECTOR(v)
            sums[r][v] = dot_i16(sums[r][v], acc[r][v], (vec_i32)(sub_scales[v] * row_multiples));
        /* Finish this row before loading for the next, or the compiler would spill the accumulators. */
        COMPILER_BARRIER();
    }
}

/* Set `sums` to the sum of each Q4_K block's min times its element of `x_scales->sums`. */
INLINE void sum_q4_k_mins(const int ROWS, const char *blocks, const super_block_scales *x_scales, vec_i32 sums[][2])
{
    UNROLLED for (int pair = 0; pair < 4; pair++) {
        const char *second_block = blocks + (2 * pair + 1) * block_bytes(FORMAT_Q4_K) * PANEL_COLUMNS;
        const vec_i32 sub_mins[] = {(vec_i32)load_sub_scales(second_block, /*v=*/0),
                                    (vec_i32)load_sub_scales(second_block, /*v=*/1)};
        EACH_ROW(r, ROWS) {
            const vec_i32 x = broadcast_word(x_scales->sums[pair] + r);
            EACH_VECTOR(v) {
                sums[r][v] = dot_i16(pair ? sums[r][v] : (vec_i32){0}, sub_mins[v], x);
                PIN_INT_ACCUMULATOR(sums[r][v]);
            }
        }
    }
}

#endif

#endif
