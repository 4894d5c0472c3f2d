/* NEON's integer dot products of Q4_K and Q6_K weights with int8 activations, for gemm_k_quants.h, which draws the
 * layouts. A *sub-block* is the 32 (Q4_K) or 16 (Q6_K) weights that share an integer scale. Its dot products fit int16,
 * so one register holds those of all eight columns, and a widening multiplication applies their scales.
 *
 * `strip` is unused, because only AVX2 has the prefill kernel that passes one.
 */
#ifndef DSPARK_STEP_MATMUL_K_QUANT_SUMS_NEON_H
#define DSPARK_STEP_MATMUL_K_QUANT_SUMS_NEON_H

#include "../common.h"
#include "../simd/simd.h"
#include "../step.h"
#include "activations.h"
#include "block_dots_neon.h"
#include "strips.h"
#include "weight_layout.h"

#ifdef NEON_VECTORS

/* Load the scale of the first or the second sub-block of a pair, for all columns. */
INLINE int16x8_t load_sub_block_scales(const char *block, int index_in_pair)
{
    return (int16x8_t)sign_extend_alternate_bytes((vec_u16)load(block), index_in_pair);
}

/* Add dots * factors to the two vectors of `sums`. */
INLINE void add_widened_products(int16x8_t dots, int16x8_t factors, vec_i32 sums[2])
{
    sums[0] = vmlal_s16(sums[0], vget_low_s16(dots), vget_low_s16(factors));
    sums[1] = vmlal_high_s16(sums[1], dots, factors);
}

/* Set `sums` to the dot products of a Q6_K block, with each half multiplied by its scale. */
INLINE void sum_q6_k_block(const int ROWS, const char *block, const activation_block *x_block, strip_cursor *strip,
                           vec_i32 sums[][2])
{
    (void)strip;
    int16x8_t dots[2][TILE_ROWS];
    UNROLLED for (int half = 0; half < 2; half++) {
        vec_i32 acc[TILE_ROWS][2];
        accumulate_block_part(ROWS, FORMAT_Q6_K, /*INT8=*/1, /*lookup_table=*/(vec_i32){0}, block, x_block, half, acc);
        EACH_ROW(r, ROWS) {
            int16x8_t narrow = narrow_sums_of_row(acc, r);
            PIN_REGISTER(narrow);
            dots[half][r] = narrow;
        }
    }
    const int16x8_t first_scales = load_sub_block_scales(block, /*index_in_pair=*/0);
    const int16x8_t second_scales = load_sub_block_scales(block, /*index_in_pair=*/1);
    EACH_ROW(r, ROWS) {
        sums[r][0] = vmull_s16(vget_low_s16(dots[0][r]), vget_low_s16(first_scales));
        sums[r][1] = vmull_high_s16(dots[0][r], first_scales);
        add_widened_products(dots[1][r], second_scales, sums[r]);
    }
}

/* Add the dot products of two Q4_K blocks to `sums`, times the integer scales of weights and rows (`multiples`). */
INLINE void add_q4_k_pair(const int ROWS, const char *blocks, const char *x_tile, const int32_t *multiples,
                          strip_cursor *strip, vec_i32 sums[][2])
{
    (void)strip;
    UNROLLED for (int i = 0; i < 2; i++) {
        vec_i32 acc[TILE_ROWS][2];
        accumulate_block_part(ROWS, FORMAT_Q4_K, /*INT8=*/1, /*lookup_table=*/(vec_i32){0},
                              blocks + i * block_bytes(FORMAT_Q4_K) * PANEL_COLUMNS, int8_block_at(x_tile, i),
                              /*part=*/0, acc);
        const int16x8_t scales = load_sub_block_scales(blocks, i);
        int16x8_t row_multiples[] = {(int16x8_t)load(multiples), (int16x8_t)load(multiples + LANES)};
        EACH_ROW(r, ROWS) {
            /* This keeps the multiples in a vector, from whose lanes MUL can take them. */
            if (r % LANES == 0)
                PIN_REGISTER(row_multiples[r / LANES]);
            const int16x8_t factors = vmulq_n_s16(scales, row_multiples[r / LANES][r % LANES * 2 + i]);
            vec_i32 row_sums[] = {sums[r][0], sums[r][1]};
            add_widened_products(narrow_sums_of_row(acc, r), factors, row_sums);
            EACH_VECTOR(v) {
                /* Otherwise clang postpones the products until after the next block, and spills their operands. */
                PIN_REGISTER(row_sums[v]);
                sums[r][v] = row_sums[v];
            }
        }
    }
}

/* Set `sums` to the sum, over eight Q4_K blocks, of the block's min times its activations' sum (`x_scales->sums`). */
INLINE void sum_q4_k_mins(const int ROWS, const char *blocks, const super_block_scales *x_scales, vec_i32 sums[][2])
{
    const int block_stride = block_bytes(FORMAT_Q4_K) * PANEL_COLUMNS;
    UNROLLED for (int word = 0; word < 4; word++) {
        /* Zipping two pairs gives each column the mins of four blocks. */
        const char *second_block = blocks + (word % 2 * 4 + 1) * block_stride;
        const int16x8_t first_pair = (int16x8_t)load(second_block);
        const int16x8_t second_pair = (int16x8_t)load(second_block + 2 * block_stride);
        const vec_i32 mins[] = {(vec_i32)vzip1q_s16(first_pair, second_pair),
                                (vec_i32)vzip2q_s16(first_pair, second_pair)};
        EACH_ROW(r, ROWS) {
            const vec_i32 x = (vec_i32)load(x_scales->sums[word] + r / LANES * LANES);
            EACH_VECTOR(v) {
                /* Words 0 and 1 hold the sums' high bytes, and words 2 and 3 their low bytes. */
                const vec_i32 so_far = word == 0 ? (vec_i32){0} : word == 2 ? sums[r][v] << 8 : sums[r][v];
                sums[r][v] = dot_i8_by_lane(so_far, mins[v], x, r % LANES);
            }
        }
    }
}

#endif

#endif
