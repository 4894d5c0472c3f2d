/* The matmul micro-kernel for quantised weights. It multiplies one tile of activations (up to TILE_ROWS tokens) with
 * one panel of weights (PANEL_COLUMNS output features). matmul.h instantiates it for every layout but
 * those of gemm_ternary.h.
 *
 * For each block of 32 inputs, it computes exact integer dot products, multiplies them by the scales of both sides, and
 * adds them to the fp32 result. Every row goes through the same operations, so its bits do not depend on the other
 * rows.
 *
 * Parameters in capitals are constants after inlining. ROWS is the number of rows, LAYOUT the weights' layout (see
 * weight_layout.h), and INT8 says whether the activations are int8 (1) or int16 (0). It may also be INT8_CACHED, which
 * is int8 with unpaced prefetches, for weights that are already in the cache.
 */
#ifndef DSPARK_STEP_MATMUL_GEMM_QUANTIZED_H
#define DSPARK_STEP_MATMUL_GEMM_QUANTIZED_H

#include "../common.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../step.h"
#include "activations.h"
#include "decode_weights.h"
#include "interleaved_k_quants.h"
#include "tile.h"
#include "weight_layout.h"
#include "weight_prefetch.h"

/* This says whether the loop over a block is unrolled. The int16 kernels have twice the code, and unrolling all of them
 * would fill the instruction cache. Q8_0 is the exception, because LM heads use it with int16 by default. In the plain
 * backend, unrolling every layout would triple the compile time, so it unrolls only the common ones, Q8_0 to Q6_K,
 * which precede Q2_K in `enum format`. */
#ifdef PLAIN_VECTORS
#define UNROLLS_BLOCK(LAYOUT, INT8) (((INT8) && (LAYOUT) < FORMAT_Q2_K) || (LAYOUT) == FORMAT_Q8_0)
#else
#define UNROLLS_BLOCK(LAYOUT, INT8) ((INT8) || (LAYOUT) == FORMAT_Q8_0)
#endif

/* Add the dot products of a block's inputs 8 * octet to 8 * octet + 7 to `acc`. */
INLINE void dot_eight_inputs(const int ROWS, const int LAYOUT, const int INT8, vec_i32 lookup_table, const char *block,
                             const activation_block *x_block, unsigned octet, vec_i32 acc[][2])
{
    const unsigned groups = 8 / group_size(INT8);
    int rows_done = 0;
    /* Without unrolling, each of the four octets prefetches a quarter of a later block. */
    if (!UNROLLS_BLOCK(LAYOUT, INT8)) {
        const int64_t quarter_bytes = ceil_div(block_cache_lines(LAYOUT), 4) * CACHE_LINE_BYTES;
        prefetch(block + PREFETCH_DISTANCE + octet * quarter_bytes, (int)quarter_bytes);
    }
#ifdef HAS_I8MM
    /* SMMLA takes two rows at a time, and leaves an odd last row to the loop below. The bound is a variable, because a
     * branch in the loop's condition would separate the loop from its pragma. */
    const int paired_rows = INT8 ? ROWS - ROWS % 2 : 0;
    UNROLLED for (; rows_done < paired_rows; rows_done += 2) {
        const char *x_pair = x_block->quants + rows_done * BLOCK + 8 * octet;
        EACH_VECTOR(v)
            mmla_i8(&acc[rows_done][v], &acc[rows_done + 1][v],
                    load_weight_group(LAYOUT, INT8, lookup_table, block, 2 * octet, v),
                    load_weight_group(LAYOUT, INT8, lookup_table, block, 2 * octet + 1, v), x_pair, x_pair + BLOCK);
    }
#endif
    UNROLLED for (unsigned i = 0; i < groups; i++) {
        const unsigned group = groups * octet + i;
        vec_i32 w[2];
        if (UNROLLS_BLOCK(LAYOUT, INT8))
            prefetch_for_group(ROWS, LAYOUT, INT8, block, (int)group);
        EACH_VECTOR(v)
            w[v] = load_weight_group(LAYOUT, INT8, lookup_table, block, group, v);
        EACH_ROW(r, ROWS)
            if (r >= rows_done) {
                const vec_i32 x = broadcast_word(x_block->quants + r * row_quant_bytes(INT8) + 4 * (size_t)group);
                EACH_VECTOR(v) {
                    acc[r][v] = INT8 ? dot_i8(acc[r][v], w[v], x) : dot_i16(acc[r][v], w[v], x);
                    PIN_INT_ACCUMULATOR(acc[r][v]);
                }
            }
    }
}

/* A block is summed in one part of 32 inputs, or in two parts of 16. It needs two if each half has its own scale, or if
 * quants above 16 could overflow an int16 accumulator over the whole block. */
#ifdef INT16_ACCUMULATORS
#define HAS_LARGE_QUANTS(LAYOUT)                                                                                       \
    (low_bits(LAYOUT) + high_bits(LAYOUT) > 4 || (LAYOUT) == FORMAT_IQ4_NL || (LAYOUT) == FORMAT_IQ4_XS)
#define PARTS_PER_BLOCK(LAYOUT, INT8) (has_half_block_scales(LAYOUT) || ((INT8) && HAS_LARGE_QUANTS(LAYOUT)) ? 2 : 1)
#define ADD_ACCUMULATORS(a, b) (vec_i32)((vec_u16)(a) + (vec_u16)(b))
#else
#define PARTS_PER_BLOCK(LAYOUT, INT8) (has_half_block_scales(LAYOUT) ? 2 : 1)
#define ADD_ACCUMULATORS(a, b) ((a) + (b))
#endif

/* Set `acc` to the dot products of one part of a block, still in the instructions' own accumulator format. */
INLINE void accumulate_block_part(const int ROWS, const int LAYOUT, const int INT8, vec_i32 lookup_table,
                                  const char *block, const activation_block *x_block, unsigned part, vec_i32 acc[][2])
{
    const unsigned octets = 4 / PARTS_PER_BLOCK(LAYOUT, INT8);
    EACH_ROW(r, ROWS) {
        vec_i32 initial =
            HAS_UNSIGNED_OFFSET(LAYOUT, INT8) ? broadcast_word(x_block->offset_correction[part] + r) : (vec_i32){0};
        if (HAS_UNSIGNED_OFFSET(LAYOUT, INT8) && PARTS_PER_BLOCK(LAYOUT, INT8) == 1)
            initial = ADD_ACCUMULATORS(initial, broadcast_word(x_block->offset_correction[1] + r));
        EACH_VECTOR(v)
            acc[r][v] = initial;
    }
    if (UNROLLS_BLOCK(LAYOUT, INT8)) {
        UNROLLED for (unsigned i = 0; i < octets; i++)
            dot_eight_inputs(ROWS, LAYOUT, INT8, lookup_table, block, x_block, part * octets + i, acc);
    } else {
        NOT_UNROLLED for (unsigned i = 0; i < octets; i++)
            dot_eight_inputs(ROWS, LAYOUT, INT8, lookup_table, block, x_block, part * octets + i, acc);
    }
}

/* Set `acc` to the dot products of one part of a block, as one int32 for each row and column. */
INLINE void dot_block_part(const int ROWS, const int LAYOUT, const int INT8, vec_i32 lookup_table, const char *block,
                           const activation_block *x_block, unsigned part, vec_i32 acc[][2])
{
    accumulate_block_part(ROWS, LAYOUT, INT8, lookup_table, block, x_block, part, acc);
#ifdef HAS_I8MM
    EACH_ROW(r, ROWS)
        if (INT8 && r % 2)
            EACH_VECTOR(v)
                unzip_mmla_sums(&acc[r - 1][v], &acc[r][v]);
#endif
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            acc[r][v] = INT8 ? widen_dot_i8(acc[r][v]) : acc[r][v];
}

/* Recover the sum of row r's quants in one half of a block from its `offset_correction`. Q2_K's mins need it. */
INLINE vec_f32 half_block_quant_sum(const int INT8, const activation_block *x_block, int half, int r)
{
    const vec_i32 correction = broadcast_word(x_block->offset_correction[half] + r);
    return i32_to_f32(INT8 ? widen_dot_i8(correction) : correction) * (-1.0f / (float)unsigned_offset(ACT_INT8));
}

/* Multiply the integer dot products of a block, or of one `half`, by the scales of both sides, and add them to `y`. A
 * min or a zero point contributes its product with the sum of the activations. */
INLINE void scale_and_accumulate(const int ROWS, const int LAYOUT, const int INT8, const char *super_block,
                                 const char *block, const activation_block *x_block, int half, vec_i32 acc[][2],
                                 output_tile y)
{
    vec_f32 scale[2], min[2];
    EACH_VECTOR(v)
        load_block_scales(LAYOUT, super_block, block, half, v, scale + v, min + v);
    EACH_ROW(r, ROWS) {
        const vec_f32 x_scale = broadcast(x_block->scale[r]);
        const vec_f32 x_sum = broadcast(LAYOUT == FORMAT_Q4_0 ? x_block->q4_0_correction[r] : x_block->sum[r]);
        EACH_VECTOR(v) {
            const vec_f32 dot_product = i32_to_f32(acc[r][v]);
            if (LAYOUT == FORMAT_Q4_0)
                y[r][v] = fmadd(fmadd(dot_product, x_scale, x_sum), scale[v], y[r][v]);
            else if (LAYOUT == FORMAT_Q2_K)
                y[r][v] = fmadd(fmadd(min[v], half_block_quant_sum(INT8, x_block, half, r), dot_product * scale[v]),
                                x_scale, y[r][v]);
            else if (has_min(LAYOUT))
                y[r][v] = fmadd(min[v], x_sum, fmadd(dot_product, scale[v] * x_scale, y[r][v]));
            else
                y[r][v] = fmadd(dot_product, scale[v] * x_scale, y[r][v]);
        }
        /* Finish this row before loading for the next, or the compiler would spill the accumulators. */
        COMPILER_BARRIER();
    }
}

/* Compute y = x_tile @ panel^T. The integer accumulators fill the registers, so `y` stays in memory. */
INLINE void gemm_quantized(const int ROWS, const int LAYOUT, const int INT8, const char *panel, const char *x_tile,
                           int64_t block_count, output_tile y, vec_i32 lookup_table,
                           const super_block_scales *super_scales)
{
    const char *super_block = panel;
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            y[r][v] = (vec_f32){0};
#if INTERLEAVE_K_QUANTS
    if (is_interleaved(LAYOUT, INT8, INTERLEAVE_K_QUANTS)) {
        gemm_interleaved(ROWS, LAYOUT, panel, x_tile, super_scales, block_count / 8, y);
        return;
    }
#endif
    (void)super_scales;
    for (int64_t b = 0; b < block_count;
         b++, x_tile += activation_block_bytes(INT8), panel += block_bytes(LAYOUT) * PANEL_COLUMNS) {
        const activation_block *x_block = (const activation_block *)x_tile;
        vec_i32 acc[TILE_ROWS][2], second_acc[TILE_ROWS][2];
        if (super_scale_bytes(LAYOUT) && b % 8 == 0) {
            super_block = panel;
            panel += super_scale_bytes(LAYOUT) * PANEL_COLUMNS;
        }
        dot_block_part(ROWS, LAYOUT, INT8, lookup_table, panel, x_block, /*part=*/0, acc);
        if (has_half_block_scales(LAYOUT)) {
            scale_and_accumulate(ROWS, LAYOUT, INT8, super_block, panel, x_block, /*half=*/0, acc, y);
            dot_block_part(ROWS, LAYOUT, INT8, lookup_table, panel, x_block, /*part=*/1, acc);
        } else if (PARTS_PER_BLOCK(LAYOUT, INT8) == 2) {
            dot_block_part(ROWS, LAYOUT, INT8, lookup_table, panel, x_block, /*part=*/1, second_acc);
            EACH_ROW(r, ROWS)
                EACH_VECTOR(v)
                    acc[r][v] += second_acc[r][v];
        }
        /* `acc` holds the second half if the halves have their own scales. Otherwise it holds the whole block, and
         * `half` is ignored. */
        scale_and_accumulate(ROWS, LAYOUT, INT8, super_block, panel, x_block, /*half=*/1, acc, y);
    }
}

#endif
