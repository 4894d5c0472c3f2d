/* The matmul kernel of prefill, for int8 activations. It multiplies many full tiles with one panel, and gives each tile
 * the bits of gemm_quantized.h.
 *
 * All tiles take turns on one strip of the panel before the next strip begins. That has three effects:
 *
 *   - Quants of less than 8 bits are unpacked to bytes once, instead of once for each tile.
 *   - The weights stay in the L1 cache, however long the panel is.
 *   - The next strip has the time of all tiles to arrive from memory, so no tile waits for it.
 *
 * A *tile* is up to TILE_ROWS rows (tokens) that are multiplied at once. A *panel* is PANEL_COLUMNS columns (output
 * features), interleaved with one per SIMD lane.
 */
#ifndef DSPARK_STEP_MATMUL_GEMM_STRIPS_H
#define DSPARK_STEP_MATMUL_GEMM_STRIPS_H

#include <string.h>

#include "../common.h"
#include "../simd/simd.h"
#include "../step.h"
#include "activations.h"
#include "block_dots.h"
#include "decode_weights.h"
#include "gemm_k_quants.h"
#include "gemm_quantized.h"
#include "k_quant_sums.h"
#include "strips.h"
#include "tile.h"
#include "weight_layout.h"

#define STRIP_BLOCKS (SUPER_BLOCK / BLOCK)

/* One strip of a panel, and the tiles that are multiplied with it. */
typedef struct {
    const char *strip;
    int64_t block_count;                    /* STRIP_BLOCKS, or fewer at the end of the panel */
    const char *x_tiles, *next_x_tiles;     /* the first tile's activations for this strip, and for the next */
    const super_block_scales *super_scales; /* the first tile's scales for this strip, if the layout is Q4_K */
    int64_t tile_count;
    int64_t tile_bytes, super_blocks_per_tile; /* the distances between two tiles' activations, and their scales */
    int64_t weight_step_bytes;                 /* See `strip_cursor`. */
} strip_operands;

/* Add the product of each tile with a strip to its element of `y`. `format` selects among the layout's codebooks. */
typedef void strip_kernel(const strip_operands *operands, int64_t format, output_tile *y);

/* Only AVX2 without VNNI has been measured with this kernel. */
#if defined(STEP_X86) && LANES == 8 && !defined(HAS_INT8_DOT)
#define HAS_STRIP_KERNELS

/* Write the quants of a strip as the bytes that `dot_i8` multiplies. Those of Q8_0 are such bytes already. */
INLINE void unpack_strip(const int LAYOUT, vec_i32 lookup_table, const char *strip, int64_t block_count,
                         unpacked_group *quants)
{
    if (LAYOUT == FORMAT_Q8_0)
        return;
    const char *block = strip + super_scale_bytes(LAYOUT) * PANEL_COLUMNS;
    NOT_UNROLLED for (int64_t b = 0; b < block_count; b++, block += block_bytes(LAYOUT) * PANEL_COLUMNS) {
        UNROLLED for (int group = 0; group < 8; group++)
            EACH_VECTOR(v)
                quants[8 * b + group][v] = has_integer_scales(LAYOUT, /*int8_activations=*/1)
                                               ? load_k_quant_group(LAYOUT, block, group, v)
                                               : load_weight_group(LAYOUT, /*INT8=*/1, lookup_table, block, group, v);
    }
}

/* Add the product of a tile with a strip to `y`, as `accumulate_blocks` does with a whole panel. */
INLINE void accumulate_strip(const int LAYOUT, const char *strip, const char *x_tile, int64_t block_count,
                             strip_cursor *cursor, output_tile y)
{
    const int parts = PARTS_PER_BLOCK(LAYOUT, /*INT8=*/1);
    const int64_t block_stride = block_bytes(LAYOUT) * PANEL_COLUMNS;
    const char *block = strip + super_scale_bytes(LAYOUT) * PANEL_COLUMNS;
    NOT_UNROLLED for (; block_count > 0; block_count--, block += block_stride, cursor->quants += 8) {
        const activation_block *x_block = (const activation_block *)x_tile;
        const unpacked_group *quants =
            LAYOUT == FORMAT_Q8_0 ? (const void *)(block + scale_bytes(LAYOUT) * PANEL_COLUMNS) : cursor->quants;
        vec_i32 acc[2][TILE_ROWS][2];
        UNROLLED for (int part = 0; part < parts; part++) {
            start_accumulators(TILE_ROWS, LAYOUT, /*INT8=*/1, x_block, part, acc[part]);
            UNROLLED for (int i = 0; i < 8 / parts; i++) {
                const int group = part * 8 / parts + i;
                const vec_i32 w[] = {(vec_i32)load(quants[group]), (vec_i32)load(quants[group] + 1)};
                prefetch_beyond_strip(cursor, x_block, group);
                EACH_ROW(r, TILE_ROWS)
                    dot_both_vectors(/*INT8=*/1, acc[part][r], w,
                                     broadcast_word(x_block->quants + r * BLOCK + 4 * group));
                /* Keep the next group's loads from moving up, because no registers are free for them. */
                COMPILER_BARRIER();
            }
        }
        /* Widen all rows before scaling any. Row by row, each instruction would wait for the one before it. */
        vec_i32 dots[TILE_ROWS][2];
        EACH_ROW(r, TILE_ROWS) {
            EACH_VECTOR(v) {
                dots[r][v] = widen_dot_i8(acc[0][r][v]) + (parts == 2 ? widen_dot_i8(acc[1][r][v]) : (vec_i32){0});
                PIN_INT_ACCUMULATOR(dots[r][v]);
            }
            COMPILER_BARRIER();
        }
        scale_and_accumulate(TILE_ROWS, LAYOUT, /*INT8=*/1, strip, block, x_block, /*half=*/0, dots, y);
        x_tile += activation_block_bytes(/*int8_activations=*/1);
    }
}

/* The body of a `strip_kernel`. The loop over the strips is outside it, because its pointers would not fit in the
 * registers, and reloading them here costs 5 %. Of the layouts with `has_half_block_scales`, it serves only Q6_K. */
INLINE void multiply_strip(const int LAYOUT, vec_i32 lookup_table, const strip_operands *operands, output_tile *y)
{
    const char *strip = operands->strip;
    const char *x_tile = operands->x_tiles;
    const super_block_scales *x_scales = operands->super_scales;
    const int64_t strip_bytes = column_bytes(LAYOUT, SUPER_BLOCK) * PANEL_COLUMNS;
    unpacked_group quants[8 * STRIP_BLOCKS];
    strip_cursor cursor = {.next_weights = strip + strip_bytes, .weight_step_bytes = operands->weight_step_bytes};
    unpack_strip(LAYOUT, lookup_table, strip, operands->block_count, quants);
    for (int64_t tiles_left = operands->tile_count; tiles_left > 0; tiles_left--, y++) {
        cursor.quants = quants;
        cursor.next_tile_offset = tiles_left > 1 ? operands->tile_bytes : operands->next_x_tiles - x_tile;
        if (LAYOUT == FORMAT_Q4_K)
            accumulate_q4_k(TILE_ROWS, strip, x_tile, x_scales, &cursor, *y);
        else if (LAYOUT == FORMAT_Q6_K)
            accumulate_q6_k(TILE_ROWS, strip, x_tile, &cursor, *y);
        else
            accumulate_strip(LAYOUT, strip, x_tile, operands->block_count, &cursor, *y);
        x_tile += operands->tile_bytes;
        if (LAYOUT == FORMAT_Q4_K)
            x_scales += operands->super_blocks_per_tile;
    }
}

#endif

/* Compute y[tile] = tile @ panel^T, for the panel at `column` and `tile_count` tiles from `row` on. */
static void gemm_strips(strip_kernel *kernel, const matrix *weight, int64_t column, const activations *x, int64_t row,
                        int64_t tile_count, output_tile *y)
{
    const int64_t block_count = weight->in_features / BLOCK;
    const int64_t strip_bytes = column_bytes(layout_of(weight->format), SUPER_BLOCK) * PANEL_COLUMNS;
    const int encoding = encoding_for(weight->format, /*int8_activations=*/1);
    const char *x_tiles = activation_block_at(x, encoding, row, /*input=*/0);
    const super_block_scales *super_scales = super_scales_at(x, row);
    strip_operands operands = {.strip = panel_at(weight, column),
                               .x_tiles = x_tiles,
                               .tile_count = tile_count,
                               .tile_bytes = block_count * activation_block_bytes(encoding),
                               .super_blocks_per_tile = block_count / STRIP_BLOCKS,
                               .weight_step_bytes = ceil_div(strip_bytes, tile_count * STRIP_BLOCKS)};
    memset(y, 0, (size_t)tile_count * sizeof *y);
    for (int b = 0; b < block_count; b += STRIP_BLOCKS) {
        /* After the last strip comes the next panel, which begins with the first activations again. */
        const int next_b = b + STRIP_BLOCKS < block_count ? b + STRIP_BLOCKS : 0;
        operands.next_x_tiles = (const char *)int8_block_at(x_tiles, next_b);
        operands.block_count = min_i64(STRIP_BLOCKS, block_count - b);
        operands.super_scales = super_scales ? super_scales + b / STRIP_BLOCKS : NULL;
        kernel(&operands, weight->format, y);
        operands.strip += strip_bytes;
        operands.x_tiles = operands.next_x_tiles;
    }
}

#endif
