/* The matmul micro-kernel for the layouts Q2_G128 and Q2_G64, in which ternary models are stored.
 *
 * At two bits per weight, arithmetic takes about as long as reading, even for one row. So this kernel does less for
 * each block than gemm_quantized.h, whose dot products and parameters it shares. It multiplies the unsigned quants q as
 * they are, and applies the scale d and the zero point only once for the two or four blocks that share d:
 *
 *   sum of d * (q - 1) * x  =  d * (sum of q * x  -  sum of x)
 *
 * A *block* is 32 inputs. A *quant* is a quantised integer. ROWS and INT8 (int8 activations) are compile-time
 * constants.
 */
#ifndef DSPARK_STEP_MATMUL_GEMM_TERNARY_H
#define DSPARK_STEP_MATMUL_GEMM_TERNARY_H

#include "../common.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../step.h"
#include "activations.h"
#include "gemm_quantized.h"
#include "tile.h"
#include "weight_layout.h"
#include "weight_prefetch.h"

/* Set each row of `unscaled` to minus the sum of that row's activations in `block_count` blocks. */
INLINE void start_from_zero_point(const int ROWS, const int INT8, const char *x_tile, int block_count,
                                  output_tile unscaled)
{
    /* Here each lane is a row. Lanes beyond the tile read the block's next fields, and are ignored. */
    float negated_sums[TILE_ROWS + LANES];
    UNROLLED for (int r = 0; r < ROWS; r += LANES) {
        vec_f32 negated_sum = {0};
        for (int b = 0; b < block_count; b++)
            negated_sum -= load(x_tile + b * activation_block_bytes(INT8) + offsetof(activation_block, sum) + 4 * r);
        store(negated_sums + r, negated_sum);
    }
    FORCE_TO_MEMORY(negated_sums);
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            unscaled[r][v] = broadcast(negated_sums[r]);
}

/* Compute y = x_tile @ panel^T. Both layouts have the same blocks, and differ only in `blocks_per_scale`. */
INLINE void gemm_ternary(const int ROWS, const int INT8, const char *panel, const char *x_tile, int64_t block_count,
                         int blocks_per_scale, output_tile y)
{
    const int LAYOUT = FORMAT_Q2_G128;
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            y[r][v] = (vec_f32){0};
    for (; block_count > 0; block_count -= blocks_per_scale) {
        const char *header = panel;
        output_tile unscaled;
        prefetch(header + prefetch_distance(ROWS, LAYOUT, INT8), super_scale_bytes(LAYOUT) * PANEL_COLUMNS);
        panel += super_scale_bytes(LAYOUT) * PANEL_COLUMNS;
        start_from_zero_point(ROWS, INT8, x_tile, blocks_per_scale, unscaled);
        /* With more rows, the integer accumulators need the registers. */
        if (ROWS > 2)
            FORCE_TO_MEMORY(unscaled);
        NOT_UNROLLED for (int b = 0; b < blocks_per_scale; b++) {
            const activation_block *x_block = (const activation_block *)x_tile;
            vec_i32 acc[TILE_ROWS][2];
            dot_block_part(ROWS, LAYOUT, INT8, /*lookup_table=*/(vec_i32){0}, panel, x_block, /*part=*/0, acc);
            EACH_ROW(r, ROWS) {
                const vec_f32 x_scale = broadcast(x_block->scale[r]);
                EACH_VECTOR(v)
                    unscaled[r][v] = fmadd(i32_to_f32(acc[r][v]), x_scale, unscaled[r][v]);
                /* Finish this row before loading for the next, or the compiler would spill the accumulators. */
                COMPILER_BARRIER();
            }
            panel += block_bytes(LAYOUT) * PANEL_COLUMNS;
            x_tile += activation_block_bytes(INT8);
        }
        EACH_VECTOR(v) {
            const vec_f32 scale = load_f16(header + 2 * v * LANES);
            EACH_ROW(r, ROWS)
                y[r][v] = fmadd(unscaled[r][v], scale, y[r][v]);
        }
    }
}

#endif
