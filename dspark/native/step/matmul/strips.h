/* What a kernel needs to multiply many tiles with one *strip* of a panel, which is SUPER_BLOCK of its inputs.
 * gemm_strips.h has the loops.
 *
 * A *tile* is up to TILE_ROWS rows (tokens) that are multiplied at once. A *panel* is PANEL_COLUMNS columns (output
 * features), interleaved with one per SIMD lane.
 */
#ifndef DSPARK_STEP_MATMUL_STRIPS_H
#define DSPARK_STEP_MATMUL_STRIPS_H

#include "../common.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "activations.h"
#include "weight_layout.h"

/* One group of quants for each column of a panel, in whole bytes. */
typedef vec_i32 unpacked_group[2];

/* A tile's position in a strip, and in the memory that is needed after it. */
typedef struct {
    const unpacked_group *quants;
    int64_t next_tile_offset;  /* the bytes from this tile's activations to those of the following tile */
    const char *next_weights;  /* in the following strip, of which each tile prefetches its share */
    int64_t weight_step_bytes; /* how far `next_weights` advances with each block */
} strip_cursor;

/* Issue the prefetches that belong to one of a block's eight groups. In a burst, they would stall the kernel. */
INLINE void prefetch_beyond_strip(strip_cursor *cursor, const activation_block *x_block, int group)
{
    const int x_lines = (int)ceil_div(activation_block_bytes(/*int8_activations=*/1), CACHE_LINE_BYTES);
    if (group < x_lines)
        prefetch((const char *)x_block + cursor->next_tile_offset + group * CACHE_LINE_BYTES, CACHE_LINE_BYTES);
    else
        prefetch_to_l2(cursor->next_weights + (group - x_lines) * CACHE_LINE_BYTES);
    if (group == 7)
        cursor->next_weights += cursor->weight_step_bytes;
}

#endif
