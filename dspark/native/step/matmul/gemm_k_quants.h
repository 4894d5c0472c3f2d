/* The matmul micro-kernels for Q4_K and Q6_K with int8 activations. gemm_quantized.h calls them.
 *
 * They apply the scales of the *sub-blocks* in integers. A sub-block is a block of Q4_K, or half a block of Q6_K, and
 * the activations are quantised so that its dot product fits int16. Q6_K then converts one sum per block to fp32. Q4_K
 * also rounds the activations' scales to integers (see `super_block_scales`), and converts one per super-block. The
 * integer sums are exact, so each instruction set has its own way to them, in k_quant_sums.h.
 *
 * In a large batch, gemm_strips.h calls them with a `strip` whose quants it has unpacked. Otherwise `strip` is NULL.
 *
 * The super-block headers and the notation are those of weight_layout.h. The scales of two sub-blocks are adjacent. In
 * Q4_K, those are a pair of blocks, A and B:
 *
 *   Q4_K, first block    | scA scB:2 | qs:4x4, groups 0 to 7  |
 *   Q4_K, second block   | mA mB:2   | qs:4x4, groups 8 to 15 |
 *   Q6_K                 | sc0 sc1:2 | qs:3x4, groups 0 to 3 | qs:3x4, groups 4 to 7 |
 *
 * The groups are consecutive inputs, except for PMADDUBSW. It keeps two int16 sums per lane, so a group has two inputs
 * of each sub-block, and quantize_activations.h interleaves the activations in the same way:
 *
 *   Q4_K   group g = | A[2g] | A[2g+1] | B[2g] | B[2g+1] |        Q6_K   group g = | 2g | 2g+1 | 16+2g | 17+2g |
 *
 * Q6_K packs four groups into three words (see FOURTH_GROUP). On NEON, word w instead has q - 32 of group w in the top
 * six bits of its bytes, and below them bits 2w and 2w + 1 of the fourth group's q - 32.
 *
 * A *block* is 32 inputs that share a scale. A *group* is the two or four inputs that one lane multiplies at once.
 */
#ifndef DSPARK_STEP_MATMUL_GEMM_K_QUANTS_H
#define DSPARK_STEP_MATMUL_GEMM_K_QUANTS_H

#include "../common.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../step.h"
#include "activations.h"
#include "block_dots_neon.h"
#include "k_quant_sums.h"
#include "strips.h"
#include "tile.h"
#include "weight_layout.h"
#include "weight_prefetch.h"

/* Return whether the sums of a whole super-block fit into registers, beside the accumulators of the dot products. */
INLINE int super_acc_fits_registers(const int ROWS, const int LAYOUT)
{
    /* On NEON, Q6_K holds more inputs at once, and the sums of a block's first half. */
    if (is_neon(DOT_INSTRUCTION))
        return LAYOUT == FORMAT_Q6_K ? ROWS <= 4 : keeps_sums_in_neon_registers(ROWS);
    return HAS_32_REGISTERS && ROWS <= 6;
}

/* Add the dot products of one Q6_K super-block to `y`. */
INLINE void accumulate_q6_k(const int ROWS, const char *super_block, const char *x_tile, strip_cursor *strip,
                            output_tile y)
{
    const char *block = super_block + super_scale_bytes(FORMAT_Q6_K) * PANEL_COLUMNS;
    output_tile super_acc;
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            super_acc[r][v] = (vec_f32){0};
    if (!super_acc_fits_registers(ROWS, FORMAT_Q6_K))
        FORCE_TO_MEMORY(super_acc);
    NOT_UNROLLED for (int b = 0; b < 8; b++, block += block_bytes(FORMAT_Q6_K) * PANEL_COLUMNS) {
        const activation_block *x_block = int8_block_at(x_tile, b);
        vec_i32 sums[TILE_ROWS][2];
        sum_q6_k_block(ROWS, block, x_block, strip, sums);
        EACH_ROW(r, ROWS) {
            const vec_f32 row_scale = broadcast(x_block->scale[r]);
            EACH_VECTOR(v)
                super_acc[r][v] = fmadd(i32_to_f32(sums[r][v]), row_scale, super_acc[r][v]);
            /* Finish this row before loading for the next, or the compiler would spill the accumulators. */
            COMPILER_BARRIER();
        }
    }
    EACH_VECTOR(v) {
        const vec_f32 scale = load_f16(super_block + 2 * v * LANES);
        EACH_ROW(r, ROWS)
            y[r][v] = fmadd(super_acc[r][v], scale, y[r][v]);
    }
}

/* Add the dot products of one Q4_K super-block to `y`. */
INLINE void accumulate_q4_k(const int ROWS, const char *super_block, const char *x_tile,
                            const super_block_scales *x_scales, strip_cursor *strip, output_tile y)
{
    const int block_stride = block_bytes(FORMAT_Q4_K) * PANEL_COLUMNS;
    const char *blocks = super_block + super_scale_bytes(FORMAT_Q4_K) * PANEL_COLUMNS;
    vec_i32 super_acc[TILE_ROWS][2], acc[TILE_ROWS][2];
    if (!strip)
        prefetch(super_block + prefetch_distance(ROWS, FORMAT_Q4_K, /*INT8=*/1),
                 super_scale_bytes(FORMAT_Q4_K) * PANEL_COLUMNS);
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            super_acc[r][v] = (vec_i32){0};
    if (!super_acc_fits_registers(ROWS, FORMAT_Q4_K))
        FORCE_TO_MEMORY(super_acc);
    NOT_UNROLLED for (int64_t pair = 0; pair < 4; pair++)
        add_q4_k_pair(ROWS, blocks + 2 * pair * block_stride,
                      x_tile + 2 * pair * activation_block_bytes(/*int8_activations=*/1), x_scales->multiples[pair],
                      strip, super_acc);
    sum_q4_k_mins(ROWS, blocks, x_scales, acc);

    /* Apply the super-block's d and dmin. The factor 64 undoes the division in `x_scales->sums`. */
    vec_f32 scale[2], min[2];
    EACH_VECTOR(v) {
        scale[v] = load_f16(super_block + 2 * v * LANES);
        min[v] = load_f16(super_block + 2 * (PANEL_COLUMNS + v * LANES)) * -64.0f;
    }
    /* From here on, the registers of `acc` hold fp32 bits. */
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v) {
            vec_f32 sum = fmadd(i32_to_f32(acc[r][v]), min[v], i32_to_f32(super_acc[r][v]) * scale[v]);
            PIN_REGISTER(sum);
            acc[r][v] = (vec_i32)sum;
        }
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            y[r][v] = fmadd((vec_f32)acc[r][v], broadcast(x_scales->unit[r]), y[r][v]);
}

/* Add the product of ROWS rows of activations with one panel to `y`. */
INLINE void accumulate_k_quants(const int ROWS, const int LAYOUT, const char *panel, const char *x_tile,
                                const super_block_scales *super_scales, int64_t super_block_count, output_tile y)
{
    for (int64_t i = 0; i < super_block_count; i++, panel += column_bytes(LAYOUT, SUPER_BLOCK) * PANEL_COLUMNS,
                 x_tile += 8 * activation_block_bytes(/*int8_activations=*/1))
        if (LAYOUT == FORMAT_Q4_K)
            accumulate_q4_k(ROWS, panel, x_tile, super_scales + i, /*strip=*/NULL, y);
        else
            accumulate_q6_k(ROWS, panel, x_tile, /*strip=*/NULL, y);
}

#endif
