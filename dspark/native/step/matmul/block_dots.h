/* The exact integer dot products of one block of weights with a tile of activations. `dot_block_part` is the entry
 * point. This file serves x86 and plain C, and block_dots_neon.h serves NEON. ROWS (the tile's rows), LAYOUT (the
 * weights' format) and INT8 (int8 instead of int16 activations) are compile-time constants.
 *
 * A *block* is 32 inputs that share a scale. A *tile* is up to TILE_ROWS rows (tokens) that are multiplied at once. A
 * *group* is the two or four inputs that one lane multiplies at once.
 */
#ifndef DSPARK_STEP_MATMUL_BLOCK_DOTS_H
#define DSPARK_STEP_MATMUL_BLOCK_DOTS_H

#include "../common.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../step.h"
#include "activations.h"
#include "block_dots_neon.h"
#include "decode_weights.h"
#include "weight_layout.h"
#include "weight_prefetch.h"

/* A block is summed in one part of 32 inputs, or in two parts of 16. It needs two if each half has its own scale, or if
 * quantised weights above 16 could overflow an int16 accumulator over the whole block. */
#ifdef INT16_ACCUMULATORS
#define HAS_LARGE_QUANTS(LAYOUT)                                                                                       \
    (low_bits(LAYOUT) + high_bits(LAYOUT) > 4 || (LAYOUT) == FORMAT_IQ4_NL || (LAYOUT) == FORMAT_IQ4_XS)
#define PARTS_PER_BLOCK(LAYOUT, INT8) (has_half_block_scales(LAYOUT) || ((INT8) && HAS_LARGE_QUANTS(LAYOUT)) ? 2 : 1)
#define ADD_ACCUMULATORS(a, b) (vec_i32)((vec_u16)(a) + (vec_u16)(b))
#else
#define PARTS_PER_BLOCK(LAYOUT, INT8) (has_half_block_scales(LAYOUT) ? 2 : 1)
#define ADD_ACCUMULATORS(a, b) ((a) + (b))
#endif

#ifndef NEON_VECTORS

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
    /* Without unrolling, each of the four octets prefetches a quarter of a later block. */
    if (!UNROLLS_BLOCK(LAYOUT, INT8)) {
        const int64_t quarter_bytes = ceil_div(block_cache_lines(LAYOUT), 4) * CACHE_LINE_BYTES;
        prefetch(block + PREFETCH_DISTANCE + octet * quarter_bytes, (int)quarter_bytes);
    }
    UNROLLED for (unsigned i = 0; i < groups; i++) {
        const unsigned group = groups * octet + i;
        vec_i32 w[2];
        if (UNROLLS_BLOCK(LAYOUT, INT8))
            prefetch_for_group(ROWS, LAYOUT, INT8, block, (int)group);
        EACH_VECTOR(v)
            w[v] = load_weight_group(LAYOUT, INT8, lookup_table, block, group, v);
        EACH_ROW(r, ROWS) {
            const vec_i32 x = broadcast_word(x_block->quants + r * row_quant_bytes(INT8) + 4 * (size_t)group);
            EACH_VECTOR(v) {
                acc[r][v] = INT8 ? dot_i8(acc[r][v], w[v], x) : dot_i16(acc[r][v], w[v], x);
                PIN_INT_ACCUMULATOR(acc[r][v]);
            }
        }
    }
}

/* Set `acc` to the values from which one part of a block starts. They cancel the weights' unsigned offset, if any. */
INLINE void start_accumulators(const int ROWS, const int LAYOUT, const int INT8, const activation_block *x_block,
                               unsigned part, vec_i32 acc[][2])
{
    EACH_ROW(r, ROWS) {
        vec_i32 initial =
            HAS_UNSIGNED_OFFSET(LAYOUT, INT8) ? broadcast_word(x_block->offset_correction[part] + r) : (vec_i32){0};
        if (HAS_UNSIGNED_OFFSET(LAYOUT, INT8) && PARTS_PER_BLOCK(LAYOUT, INT8) == 1)
            initial = ADD_ACCUMULATORS(initial, broadcast_word(x_block->offset_correction[1] + r));
        EACH_VECTOR(v)
            acc[r][v] = initial;
    }
}

/* Set `acc` to the dot products of one part of a block, which may still be two int16 sums in each lane. */
INLINE void accumulate_block_part(const int ROWS, const int LAYOUT, const int INT8, vec_i32 lookup_table,
                                  const char *block, const activation_block *x_block, unsigned part, vec_i32 acc[][2])
{
    const unsigned octets = 4 / PARTS_PER_BLOCK(LAYOUT, INT8);
    start_accumulators(ROWS, LAYOUT, INT8, x_block, part, acc);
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
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            acc[r][v] = INT8 ? widen_dot_i8(acc[r][v]) : acc[r][v];
}

#endif

#endif
