/* Faster matmul kernels for Q4_K and Q6_K with int8 activations, on x86 without VNNI. gemm_quantized.h calls them.
 *
 * There, PMADDUBSW accumulates two int16 sums per lane, and PMADDWD widens them to int32. Both compete for the same
 * execution ports, so these kernels widen as rarely as they can. The weights are interleaved so that a lane's two sums
 * belong to different sub-blocks. Each sum runs over its whole sub-block, and one PMADDWD applies both sub-block
 * scales.
 *
 * The super-block headers and the notation are those of weight_layout.h. Q4_K interleaves each pair of blocks, A and B:
 *
 *   first block    | scA scB:2 | qs:4x4, groups 0 to 7  |      group g = | A[2g] | A[2g+1] | B[2g] | B[2g+1] |
 *   second block   | mA mB:2   | qs:4x4, groups 8 to 15 |
 *
 * Q6_K interleaves the two halves of one block, and packs four groups into three words (see FOURTH_GROUP):
 *
 *   | sc0 sc1:2 | qs:3x4, groups 0 to 3 | qs:3x4, groups 4 to 7 |      group g = | 2g | 2g+1 | 16+2g | 17+2g |
 *
 * quantize_activations.h interleaves the activations in the same way.
 */
#ifndef DSPARK_STEP_MATMUL_INTERLEAVED_K_QUANTS_H
#define DSPARK_STEP_MATMUL_INTERLEAVED_K_QUANTS_H

#include "../common.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../step.h"
#include "activations.h"
#include "tile.h"
#include "weight_layout.h"
#include "weight_prefetch.h"

#if INTERLEAVE_K_QUANTS

/* AVX-512 has 32 vector registers, and AVX2 only 16. */
#define HAS_32_REGISTERS (LANES == 16)

/* Return whether the sums of a whole super-block fit into registers, beside the int16 accumulators. */
INLINE int super_acc_fits_registers(const int ROWS) { return HAS_32_REGISTERS && ROWS <= 6; }

/* Load the two sub-block scales, or mins, of each column in vector `v`, as the two int16 of its lane. */
INLINE vec_u16 load_sub_scales(const char *block, int v) { return load_i8_as_i16(block + 2 * v * LANES); }

/* Return the four quants of one group for each column in vector `v`. */
INLINE vec_i32 load_interleaved_group(const int LAYOUT, const char *block, int group, int v)
{
    static const int32_t masks[2][16]
        __attribute__((aligned(64))) = {{[0 ... 15] = 0x0f0f0f0f}, {[0 ... 15] = LOW_SIX_BITS}};
    const char *words = block + scale_bytes(LAYOUT) * PANEL_COLUMNS + v * 4 * LANES;
    const int32_t *mask = masks[LAYOUT == FORMAT_Q6_K];
    /* Hiding the pointer makes the mask a memory operand, because AVX2 has no free register for it. */
    if (!HAS_32_REGISTERS)
        __asm__("" : "+r"(mask));
    vec_u32 quants;
    if (LAYOUT == FORMAT_Q4_K) {
        quants = (vec_u32)load(words + group / 2 * 4 * PANEL_COLUMNS) >> group % 2 * 4;
    } else {
        words += group / 4 * 12 * PANEL_COLUMNS;
        quants = group % 4 < 3 ? (vec_u32)load(words + group % 4 * 4 * PANEL_COLUMNS)
                               : FOURTH_GROUP((vec_u32)load(words), (vec_u32)load(words + 4 * PANEL_COLUMNS),
                                              (vec_u32)load(words + 8 * PANEL_COLUMNS));
    }
    return (vec_i32)quants & (vec_i32)load(mask);
}

/* Add the dot products of one block's eight groups to the int16 accumulators. */
INLINE void dot_interleaved_block(const int ROWS, const int LAYOUT, const char *block, const activation_block *x_block,
                                  vec_i32 acc[][2])
{
    UNROLLED for (int group = 0; group < 8; group++) {
        vec_i32 w[2];
        prefetch_for_group(ROWS, LAYOUT, /*INT8=*/1, block, group);
        EACH_VECTOR(v)
            w[v] = load_interleaved_group(LAYOUT, block, group, v);
        EACH_ROW(r, ROWS) {
            const vec_i32 x = broadcast_word(x_block->quants + r * BLOCK + 4 * group);
            EACH_VECTOR(v) {
                acc[r][v] = dot_i8(acc[r][v], w[v], x);
                PIN_INT_ACCUMULATOR(acc[r][v]);
            }
        }
        /* Keep the next group's loads from moving up, because no registers are free for them. */
        COMPILER_BARRIER();
    }
}

/* Add the dot products of one Q6_K super-block to `y`. */
INLINE void accumulate_q6_k(const int ROWS, const char *super_block, const char *x_tile, output_tile y)
{
    const char *block = super_block + super_scale_bytes(FORMAT_Q6_K) * PANEL_COLUMNS;
    output_tile super_acc;
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            super_acc[r][v] = (vec_f32){0};
    if (!super_acc_fits_registers(ROWS))
        FORCE_TO_MEMORY(super_acc);
    NOT_UNROLLED for (int b = 0; b < 8; b++, block += block_bytes(FORMAT_Q6_K) * PANEL_COLUMNS) {
        const activation_block *x_block = int8_block_at(x_tile, b);
        vec_i32 acc[TILE_ROWS][2];
        /* Starting from the correction subtracts the zero point of 32 from every weight. */
        EACH_ROW(r, ROWS)
            EACH_VECTOR(v)
                acc[r][v] = broadcast_word(x_block->offset_correction[0] + r);
        dot_interleaved_block(ROWS, FORMAT_Q6_K, block, x_block, acc);
        const vec_i32 sub_scales[] = {(vec_i32)load_sub_scales(block, /*v=*/0),
                                      (vec_i32)load_sub_scales(block, /*v=*/1)};
        EACH_ROW(r, ROWS) {
            const vec_f32 row_scale = broadcast(x_block->scale[r]);
            EACH_VECTOR(v)
                super_acc[r][v] =
                    fmadd(i32_to_f32(widen_and_scale_dot_i8(acc[r][v], sub_scales[v])), row_scale, super_acc[r][v]);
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

INLINE vec_i32 broadcast_lane(const vec_i32 *lanes, int r) { return broadcast_word((const char *)lanes + 4 * r); }

/* Add the dot products of one Q4_K super-block to `y`. The activations' block scales are integer multiples of one unit
 * (see `super_block_scales`), so the whole super-block is summed in integers. */
INLINE void accumulate_q4_k(const int ROWS, const char *super_block, const char *x_tile,
                            const super_block_scales *x_scales, output_tile y)
{
    const int block_stride = block_bytes(FORMAT_Q4_K) * PANEL_COLUMNS;
    const char *blocks = super_block + super_scale_bytes(FORMAT_Q4_K) * PANEL_COLUMNS;
    vec_i32 super_acc[TILE_ROWS][2], acc[TILE_ROWS][2];
    prefetch(super_block + prefetch_distance(ROWS, FORMAT_Q4_K, /*INT8=*/1),
             super_scale_bytes(FORMAT_Q4_K) * PANEL_COLUMNS);
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            super_acc[r][v] = (vec_i32){0};
    if (!super_acc_fits_registers(ROWS))
        FORCE_TO_MEMORY(super_acc);
    NOT_UNROLLED for (int b = 0; b < 8; b += 2) {
        /* Sum quant * activation over this pair of blocks, and then apply the integer scales of both sides. */
        EACH_ROW(r, ROWS)
            EACH_VECTOR(v)
                acc[r][v] = (vec_i32){0};
        UNROLLED for (int i = 0; i < 2; i++)
            dot_interleaved_block(ROWS, FORMAT_Q4_K, blocks + (b + i) * block_stride, int8_block_at(x_tile, b + i),
                                  acc);
        const vec_u16 sub_scales[] = {load_sub_scales(blocks + b * block_stride, /*v=*/0),
                                      load_sub_scales(blocks + b * block_stride, /*v=*/1)};
        EACH_ROW(r, ROWS) {
            const vec_u16 multiples = (vec_u16)broadcast_lane(x_scales->multiples + b / 2, r);
            EACH_VECTOR(v)
                super_acc[r][v] += widen_and_scale_dot_i8(acc[r][v], (vec_i32)(sub_scales[v] * multiples));
            /* Finish this row before loading for the next, or the compiler would spill the accumulators. */
            COMPILER_BARRIER();
        }
    }

    /* Reuse `acc` for the term of the mins: each block's min times the sum of its activations. */
    UNROLLED for (int pair = 0; pair < 4; pair++) {
        const char *second_block = blocks + (2 * pair + 1) * block_stride;
        const vec_i32 sub_mins[] = {(vec_i32)load_sub_scales(second_block, /*v=*/0),
                                    (vec_i32)load_sub_scales(second_block, /*v=*/1)};
        EACH_ROW(r, ROWS)
            EACH_VECTOR(v) {
                acc[r][v] =
                    dot_i16(pair ? acc[r][v] : (vec_i32){0}, sub_mins[v], broadcast_lane(x_scales->sums + pair, r));
                PIN_INT_ACCUMULATOR(acc[r][v]);
            }
    }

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

/* Add the product of ROWS rows of activations with one interleaved panel to `y`. */
INLINE void gemm_interleaved(const int ROWS, const int LAYOUT, const char *panel, const char *x_tile,
                             const super_block_scales *super_scales, int64_t super_block_count, output_tile y)
{
    for (int64_t i = 0; i < super_block_count; i++, panel += column_bytes(LAYOUT, SUPER_BLOCK) * PANEL_COLUMNS,
                 x_tile += 8 * activation_block_bytes(/*int8_activations=*/1))
        if (LAYOUT == FORMAT_Q4_K)
            accumulate_q4_k(ROWS, panel, x_tile, super_scales + i, y);
        else
            accumulate_q6_k(ROWS, panel, x_tile, y);
}

/* Dequantise the column of an interleaved panel that is in `lane` of vector `v`. */
static void dequantize_interleaved_column(int layout, const char *super_block, int v, int lane, int64_t in_features,
                                          float *out)
{
    const int block_stride = block_bytes(layout) * PANEL_COLUMNS;
    const int is_q4_k = layout == FORMAT_Q4_K;
    const int sub_block_size = is_q4_k ? BLOCK : BLOCK / 2;
    for (; in_features > 0; in_features -= SUPER_BLOCK, out += SUPER_BLOCK,
                            super_block += column_bytes(layout, SUPER_BLOCK) * PANEL_COLUMNS) {
        const float scale = load_f16(super_block + 2 * v * LANES)[lane];
        const float min = is_q4_k ? load_f16(super_block + 2 * (PANEL_COLUMNS + v * LANES))[lane] : 0;
        for (int b = 0; b < 8; b++) {
            const int index_in_pair = is_q4_k && b % 2;
            const char *block = super_block + super_scale_bytes(layout) * PANEL_COLUMNS + b * block_stride;
            const int8_t *sub_scales = (const int8_t *)(block - index_in_pair * block_stride) + 2 * (v * LANES + lane);
            for (int group = 0; group < 8; group++) {
                const int32_t quants = load_interleaved_group(layout, block, group, v)[lane];
                for (int i = 0; i < 4; i++) {
                    const int sub_block = i / 2;
                    const int input =
                        b * BLOCK - index_in_pair * BLOCK / 2 + sub_block * sub_block_size + 2 * group + i % 2;
                    const int quant = (quants >> 8 * i & 255) - zero_point(layout);
                    const float offset = is_q4_k ? min * -(float)sub_scales[block_stride + sub_block] : 0;
                    out[input] = (float)quant * (scale * sub_scales[sub_block]) + offset;
                }
            }
        }
    }
}

#endif

#endif
