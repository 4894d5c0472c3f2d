/* The matmul micro-kernel for quantised weights. It multiplies one tile of activations (up to TILE_ROWS tokens) with
 * one panel of weights (PANEL_COLUMNS output features). matmul.h instantiates it for every layout but
 * those of gemm_ternary.h. With int8 activations, it leaves Q4_K and Q6_K to gemm_k_quants.h.
 *
 * For each block of 32 inputs, it computes exact integer dot products, multiplies them by the scales of both sides, and
 * adds them to the fp32 result. Every row goes through the same operations, so its result is bit-identical with any
 * other rows.
 *
 * Parameters in capitals are constants after inlining. ROWS is the number of rows, LAYOUT the weights' layout (see
 * weight_layout.h), and INT8 says whether the activations are int8 (1) or int16 (0). It may also be INT8_CACHED, which
 * is int8 without the pauses between prefetches, for weights that are in the CPU's cache.
 */
#ifndef DSPARK_STEP_MATMUL_GEMM_QUANTIZED_H
#define DSPARK_STEP_MATMUL_GEMM_QUANTIZED_H

#include "../common.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../step.h"
#include "activations.h"
#include "block_dots.h"
#include "decode_weights.h"
#include "gemm_k_quants.h"
#include "tile.h"
#include "weight_layout.h"
#include "weight_prefetch.h"

/* Return the sum of row r's quantised activations in half a block, which Q2_K multiplies by the weights' min. */
INLINE vec_f32 half_block_quant_sum(const int INT8, const activation_block *x_block, int half, int r)
{
    const vec_i32 correction = broadcast_word(x_block->offset_correction[half] + r);
    return i32_to_f32(INT8 ? widen_dot_i8(correction) : correction) * (-1.0f / (float)unsigned_offset(ACT_INT8));
}

/* Multiply row r's integer dot products of a block, or of one `half`, by the scales of both sides, and add them to `y`.
 * A min or a zero point contributes its product with the sum of the activations. */
INLINE void scale_and_accumulate_row(const int LAYOUT, const int INT8, const vec_f32 scale[2], const vec_f32 min[2],
                                     const activation_block *x_block, int half, int r, const vec_i32 dots[2],
                                     vec_f32 y[2])
{
    const vec_f32 x_scale = broadcast(x_block->scale[r]);
    const vec_f32 x_sum = broadcast(LAYOUT == FORMAT_Q4_0 ? x_block->q4_0_correction[r] : x_block->sum[r]);
    EACH_VECTOR(v) {
        const vec_f32 dot_product = i32_to_f32(dots[v]);
        if (LAYOUT == FORMAT_Q4_0)
            y[v] = fmadd(fmadd(dot_product, x_scale, x_sum), scale[v], y[v]);
        else if (LAYOUT == FORMAT_Q2_K)
            y[v] = fmadd(fmadd(min[v], half_block_quant_sum(INT8, x_block, half, r), dot_product * scale[v]), x_scale,
                         y[v]);
        else if (has_min(LAYOUT))
            y[v] = fmadd(min[v], x_sum, fmadd(dot_product, scale[v] * x_scale, y[v]));
        else
            y[v] = fmadd(dot_product, scale[v] * x_scale, y[v]);
    }
    /* Finish this row before loading for the next, or the compiler would spill the accumulators. */
    COMPILER_BARRIER();
}

/* Load the weights' scales, and run `scale_and_accumulate_row` for all rows of a tile. */
INLINE void scale_and_accumulate(const int ROWS, const int LAYOUT, const int INT8, const char *super_block,
                                 const char *block, const activation_block *x_block, int half, vec_i32 acc[][2],
                                 output_tile y)
{
    vec_f32 scale[2], min[2];
    EACH_VECTOR(v)
        load_block_scales(LAYOUT, super_block, block, half, v, scale + v, min + v);
    EACH_ROW(r, ROWS)
        scale_and_accumulate_row(LAYOUT, INT8, scale, min, x_block, half, r, acc[r], y[r]);
}

/* Add x_tile @ panel^T to `y`, block by block. */
INLINE void accumulate_blocks(const int ROWS, const int LAYOUT, const int INT8, const char *panel, const char *x_tile,
                              int64_t block_count, output_tile y, vec_i32 lookup_table)
{
    const char *super_block = panel;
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

/* Compute y = x_tile @ panel^T. */
INLINE void gemm_quantized(const int ROWS, const int LAYOUT, const int INT8, const char *panel, const char *x_tile,
                           int64_t block_count, output_tile y, vec_i32 lookup_table,
                           const super_block_scales *super_scales)
{
    /* Sums in `y` stay in memory, which leaves the registers to the integer accumulators. */
    const int in_registers = keeps_sums_in_neon_registers(ROWS) && !has_integer_scales(LAYOUT, INT8);
    output_tile local;
    vec_f32(*sums)[2] = in_registers ? local : y;
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            sums[r][v] = (vec_f32){0};
    if (has_integer_scales(LAYOUT, INT8))
        accumulate_k_quants(ROWS, LAYOUT, panel, x_tile, super_scales, block_count / 8, sums);
    else
        accumulate_blocks(ROWS, LAYOUT, INT8, panel, x_tile, block_count, sums, lookup_table);
    if (in_registers)
        EACH_ROW(r, ROWS)
            EACH_VECTOR(v)
                y[r][v] = local[r][v];
}

#endif
