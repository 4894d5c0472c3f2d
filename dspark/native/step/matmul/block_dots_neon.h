/* NEON's integer dot products of one block of weights with a tile of activations. ROWS (the tile's rows), LAYOUT (the
 * weights' format) and INT8 (int8 instead of int16 activations) are compile-time constants.
 *
 * Some inputs of every row stay in registers while the weights are streamed, so nothing is broadcast or loaded twice.
 * SDOT takes a group from one lane of a row's register. SMMLA takes eight inputs of two rows and of two columns, and so
 * leaves the sums of rows r and r + 1 *zipped*: acc[r][v] has columns 0 and 1 of both, and acc[r + 1][v] columns 2 and
 * 3. An odd last row is paired with a dummy row, whose sums are ignored.
 *
 * A *block* is 32 inputs that share a scale. A *tile* is up to TILE_ROWS rows (tokens) that are multiplied at once. A
 * *group* is the two or four inputs that one lane multiplies at once.
 */
#ifndef DSPARK_STEP_MATMUL_BLOCK_DOTS_NEON_H
#define DSPARK_STEP_MATMUL_BLOCK_DOTS_NEON_H

#include "../common.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../step.h"
#include "activations.h"
#include "decode_weights.h"
#include "weight_layout.h"

/* Return whether a kernel's running sums should stay in NEON's 32 registers, beside the dot products' accumulators and
 * operands. With SMMLA's full tile the compiler spills some, which is still faster than keeping all in memory. */
INLINE int keeps_sums_in_neon_registers(const int ROWS)
{
    return DOT_INSTRUCTION == DOT_SMMLA || (DOT_INSTRUCTION == DOT_SDOT && ROWS <= 6);
}

#ifdef NEON_VECTORS

#define ROWS_PER_INSTRUCTION (DOT_INSTRUCTION == DOT_SMMLA ? 2 : 1)

INLINE int accumulated_rows(const int ROWS) { return (int)round_up(ROWS, ROWS_PER_INSTRUCTION); }

INLINE void clear_accumulators(const int ROWS, vec_i32 acc[][2])
{
    const int rows = accumulated_rows(ROWS);
    EACH_ROW(r, rows)
        EACH_VECTOR(v) {
            /* Compilers would copy one register of zeros, which takes an execution port, while this takes none. */
            vec_i32 zero;
            __asm__ volatile("movi %0.2d, #0" : "=w"(zero));
            acc[r][v] = zero;
        }
}

#ifdef HAS_I8MM

/* Add the products of the weights `w` with their inputs in `x` to acc[row][v], for all rows. `group` is from 0 to 3.
 * LOW_BYTES says that `x` has the low bytes of int16 activations, which are unsigned. */
INLINE void dot_group(const int ROWS, const int LOW_BYTES, vec_i32 w, const vec_i32 x[], int group, int v,
                      vec_i32 acc[][2])
{
    UNROLLED for (int r = 0; r < ROWS; r += 2) {
        vec_i32 *sums = &acc[r + group % 2][v];
        *sums = LOW_BYTES ? mmla_u8(*sums, w, x[r + group / 2]) : mmla_i8(*sums, w, x[r + group / 2]);
    }
}

/* Return vector `v` of row `r`'s sums. */
INLINE vec_i32 sums_of_row(vec_i32 acc[][2], int r, int v)
{
    vec_i32 rows[] = {acc[r & ~1][v], acc[r | 1][v]};
    unzip_mmla_sums(rows, rows + 1);
    return rows[r % 2];
}

/* Return all eight sums of row `r`, which must fit int16. */
INLINE int16x8_t narrow_sums_of_row(vec_i32 acc[][2], int r)
{
    vec_i32 both_rows[2];
    EACH_VECTOR(v)
        both_rows[v] = (vec_i32)vuzp1q_s16((int16x8_t)acc[r & ~1][v], (int16x8_t)acc[r | 1][v]);
    return (int16x8_t)(r % 2 ? vuzp2q_s32(both_rows[0], both_rows[1]) : vuzp1q_s32(both_rows[0], both_rows[1]));
}

#else

/* These are the same three functions for SDOT, whose low bytes are signed too. */
INLINE void dot_group(const int ROWS, const int LOW_BYTES, vec_i32 w, const vec_i32 x[], int group, int v,
                      vec_i32 acc[][2])
{
    (void)LOW_BYTES;
    EACH_ROW(r, ROWS)
        acc[r][v] = dot_i8_by_lane(acc[r][v], w, x[r], group);
}

INLINE vec_i32 sums_of_row(vec_i32 acc[][2], int r, int v) { return acc[r][v]; }

INLINE int16x8_t narrow_sums_of_row(vec_i32 acc[][2], int r)
{
    return vuzp1q_s16((int16x8_t)acc[r][0], (int16x8_t)acc[r][1]);
}

#endif

/* Add the products of one `half` of a block with the bytes at `inputs` to `acc`. They are laid out like
 * `activation_block.quants`. */
INLINE void dot_half_block(const int ROWS, const int LAYOUT, const int INT8, const int LOW_BYTES, vec_i32 lookup_table,
                           const char *block, const char *inputs, int half, vec_i32 acc[][2])
{
    /* SMMLA needs only eight inputs at once, which saves registers. But Q6_K's groups are decoded in fours. */
    const int is_six_bits = LAYOUT == FORMAT_Q6_K && INT8;
    const int groups_at_once = DOT_INSTRUCTION == DOT_SMMLA && !is_six_bits ? 2 : 4;
    const int rows = accumulated_rows(ROWS);
    UNROLLED for (int first = 0; first < 4; first += groups_at_once) {
        /* For SMMLA, x[r] gets the first eight inputs of rows r and r + 1, and x[r + 1] their last eight. */
        vec_i32 x[TILE_ROWS];
        EACH_ROW(r, rows) {
            const int in_pair = r % ROWS_PER_INSTRUCTION;
            x[r] = (vec_i32)load(inputs + quant_offset(INT8, r - in_pair, half * BLOCK / 2 + 8 * in_pair));
        }
        EACH_VECTOR(v) {
            const char *words = block + scale_bytes(LAYOUT) * PANEL_COLUMNS + v * 4 * LANES;
            vec_i32 w[4];
            UNROLLED for (int i = 0; i < groups_at_once; i++)
                w[i] = is_six_bits
                           ? decode_six_bits(words + 3 * half * WORD_STRIDE_BYTES, i)
                           : load_weight_group(LAYOUT, /*INT8=*/1, lookup_table, block, 4 * half + first + i, v);
            UNROLLED for (int i = 0; i < groups_at_once; i++)
                dot_group(ROWS, LOW_BYTES, w[i], x, first + i, v, acc);
            /* Keep the next loads from moving up, because no registers are free for them. */
            COMPILER_BARRIER();
        }
    }
}

/* Run `dot_half_block` on a whole block, or only on the half number `part` if each half has its own scale. */
INLINE void dot_bytes(const int ROWS, const int LAYOUT, const int INT8, const int LOW_BYTES, vec_i32 lookup_table,
                      const char *block, const char *inputs, int part, vec_i32 acc[][2])
{
    dot_half_block(ROWS, LAYOUT, INT8, LOW_BYTES, lookup_table, block, inputs, part, acc);
    if (!has_half_block_scales(LAYOUT))
        dot_half_block(ROWS, LAYOUT, INT8, LOW_BYTES, lookup_table, block, inputs, /*half=*/1, acc);
}

/* Set `acc` to the dot products of one part of a block, which are still zipped after SMMLA.
 *
 * An int16 activation is stored as two bytes, and equals 256 * high + low + LOW_BYTE_OFFSET. Two products of bytes are
 * faster than one of int16, and all rows share the product with the offset. */
INLINE void accumulate_block_part(const int ROWS, const int LAYOUT, const int INT8, vec_i32 lookup_table,
                                  const char *block, const activation_block *x_block, int part, vec_i32 acc[][2])
{
    static const int8_t negated_offsets[BLOCK] = {[0 ... BLOCK - 1] = -LOW_BYTE_OFFSET};
    if (part == 0)
        prefetch(block + PREFETCH_DISTANCE, block_bytes(LAYOUT) * PANEL_COLUMNS);
    clear_accumulators(ROWS, acc);
    dot_bytes(ROWS, LAYOUT, INT8, /*LOW_BYTES=*/0, lookup_table, block, x_block->quants, part, acc);
    if (INT8)
        return;
    const int rows = accumulated_rows(ROWS);
    vec_i32 offset_dots[ROWS_PER_INSTRUCTION][2] = {0};
    if (LOW_BYTE_OFFSET) {
        clear_accumulators(/*ROWS=*/1, offset_dots);
        dot_bytes(/*ROWS=*/1, LAYOUT, INT8, /*LOW_BYTES=*/1, lookup_table, block, (const char *)negated_offsets, part,
                  offset_dots);
    }
    EACH_ROW(r, rows)
        EACH_VECTOR(v)
            acc[r][v] = (acc[r][v] << 8) - offset_dots[0][v];
    const char *low_bytes = x_block->quants + quant_offset(INT8, /*r=*/0, BLOCK);
    dot_bytes(ROWS, LAYOUT, INT8, /*LOW_BYTES=*/1, lookup_table, block, low_bytes, part, acc);
}

/* Set `acc` to the dot products of one part of a block, as one int32 for each row and column. */
INLINE void dot_block_part(const int ROWS, const int LAYOUT, const int INT8, vec_i32 lookup_table, const char *block,
                           const activation_block *x_block, int part, vec_i32 acc[][2])
{
    vec_i32 zipped[TILE_ROWS][2];
    accumulate_block_part(ROWS, LAYOUT, INT8, lookup_table, block, x_block, part, zipped);
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            acc[r][v] = sums_of_row(zipped, r, v);
}

#endif

#endif
