/* The attention kernel for a KV cache in fp32 or fp16. It computes softmax(Q @ K^T) @ V for one batch of queries and
 * one split of the sequence, with the float matmul kernels. layers/attention.h calls it and merges the splits.
 *
 * A *split* is KV_SPLIT consecutive positions of the sequence. A *partial* is a query's unnormalised result over one
 * split. A *panel* is the PANEL_COLUMNS keys, or dimensions of the values, that a kernel multiplies at once.
 */
#ifndef DSPARK_STEP_ATTENTION_ATTEND_FLOATS_H
#define DSPARK_STEP_ATTENTION_ATTEND_FLOATS_H

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/gemm_float.h"
#include "../matmul/matmul.h"
#include "../matmul/tile.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../step.h"
#include "kv_cache.h"
#include "query_tiles.h"
#include "softmax.h"
#include "tree_mask.h"

/* Compute y += x @ panel^T. This adds the remaining values where a sliding window's ring buffer wraps around. */
static void accumulate_values(int format, int row_count, const char *panel, const float *x, int64_t stride,
                              int64_t position_count, output_tile y)
{
    if (format == FORMAT_F32)
        DISPATCH_ROWS(row_count, gemm_float, FORMAT_F32, /*ACCUMULATE=*/1, panel, x, stride, position_count, y)
    else
        DISPATCH_ROWS(row_count, gemm_float, FORMAT_F16, /*ACCUMULATE=*/1, panel, x, stride, position_count, y)
}

/* Write one split's partial to `out` for each of up to MAX_QUERY_BATCH `queries` [query_count, head_dim], which are
 * already scaled. `scores` is scratch memory.
 *
 * Query q attends to the positions visible[q], and these ranges never move backwards from one query to the next. A
 * masked position adds an exact zero. Scores are counted from `base`, the start of a panel, so a position always has
 * the same SIMD lane. A query's result is therefore bit-identical in any batch. */
static void attend_floats(const kv_head_view *kv, const float *queries, int query_count, const range *visible,
                          tree_mask mask, const float *sinks, float *scores, attention_partial *const *out,
                          weight_prefetcher *prefetcher)
{
    float_kernel *const gemm = float_kernels[kv->format];
    const query_tiles tiles = split_into_tiles(query_count);
    const int64_t first_position = visible[0].begin;
    const int64_t base = first_position - first_position % PANEL_COLUMNS;
    const int64_t score_count = visible[query_count - 1].end - base;
    const int64_t stride = padded_stride(round_up(score_count, BLOCK));
    const int64_t element_bytes = element_size(kv->format);
    const int64_t base_index = ring_index(kv, base);
    const int64_t first_index = base_index + first_position - base;
    const int64_t value_count = base + score_count - first_position;
    const int64_t values_before_wrap = min_i64(value_count, kv->capacity - first_index);
    const char *values = kv->values + first_index * PANEL_COLUMNS * element_bytes;
    output_tile y;
    /* Compute the scores Q @ K^T, one panel of positions at a time. */
    for (int64_t i = 0, index = base_index; i < score_count; i += PANEL_COLUMNS, index = next_panel_index(kv, index)) {
        prefetch_next(prefetcher, /*bursts=*/4);
        EACH_QUERY_TILE(tile, query, row_count, tiles) {
            gemm(row_count, kv->keys + index * kv->head_dim * element_bytes, queries + query * kv->head_dim,
                 kv->head_dim, kv->head_dim, y);
            for (int r = 0; r < row_count; r++)
                EACH_VECTOR(v)
                    store(scores + (query + r) * stride + i + v * LANES, y[r][v]);
        }
    }

    /* Turn the scores into softmax weights, in place. */
    prefetch(values, PREFETCH_DISTANCE / 4);
    for (int query = 0; query < query_count; query++) {
        const range visible_from_base = {visible[query].begin - base, visible[query].end - base};
        prefetch_next(prefetcher, /*bursts=*/4);
        apply_tree_mask(mask, query, visible[query], base, scores + query * stride);
        softmax_for_floats(scores + query * stride, visible_from_base, score_count, sinks[query], out[query]);
    }

    /* Multiply the weights with V, one panel of dimensions at a time. */
    for (int64_t dim = 0; dim < kv->head_dim; dim += PANEL_COLUMNS) {
        prefetch_next(prefetcher, /*bursts=*/4);
        EACH_QUERY_TILE(tile, query, row_count, tiles) {
            const float *tile_weights = scores + query * stride + first_position - base;
            gemm(row_count, values + dim * kv->capacity * element_bytes, tile_weights, stride, values_before_wrap, y);
            if (values_before_wrap < value_count)
                accumulate_values(kv->format, row_count, kv->values + dim * kv->capacity * element_bytes,
                                  tile_weights + values_before_wrap, stride, value_count - values_before_wrap, y);
            for (int r = 0; r < row_count; r++)
                EACH_VECTOR(v)
                    store(out[query + r]->sums + dim + v * LANES, y[r][v]);
        }
    }
}

#endif
