/* The attention kernel for an int16 KV cache, which is the default, because integer dot products are faster than
 * fp32. It has the interface of `attend_floats`. kv_cache.h draws the layouts, and kv_int16.h explains the scales.
 *
 * Queries and softmax weights are quantised to int16 too. All scales are coarse enough that an int32 sum cannot
 * overflow over a whole head or split. So each sum is exact and is scaled only once, and a masked position adds zero. A
 * query's quants depend only on its own scores, so its result is bit-identical in any batch.
 *
 * A *split* is KV_SPLIT consecutive positions of the sequence. A *quant* is a quantised integer. A *tile* of queries is
 * multiplied at once with a *panel*, which is PANEL_COLUMNS keys, or as many dimensions of the values.
 */
#ifndef DSPARK_STEP_ATTENTION_ATTEND_INT16_H
#define DSPARK_STEP_ATTENTION_ATTEND_INT16_H

#include <string.h>

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/tile.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../simd/sums.h"
#include "../simd/vector_math.h"
#include "gemm_kv_int16.h"
#include "kv_cache.h"
#include "kv_int16.h"
#include "query_tiles.h"
#include "softmax.h"
#include "tree_mask.h"

/* The largest sum of a query's quantised softmax weights in one split, before rounding adds up to a half to each. */
#define MAX_WEIGHT_TOTAL 520000
/* A quant can be up to 8 larger, because kv_int16.h stores the head's scale in the low bits of the first two. */
_Static_assert((MAX_WEIGHT_TOTAL + KV_SPLIT) * (int64_t)(MAX_VALUE_QUANT + 8) < INT32_MAX, "a sum of values must fit");

static const integer_sums zero_sums;

static void accumulate_int16(int row_count, const char *panel, const int16_t *quants, int64_t block_count,
                             prefetch_stream stream, const integer_sums initial, integer_sums sums)
{
    DISPATCH_ROWS(row_count, gemm_kv_int16, panel, quants, block_count, stream, initial, sums)
}

/* Quantise `x` with the given scale into row `r` of a tile. */
static void quantize_int16_row(const float *x, int64_t block_count, float scale, int16_t *tile, int r)
{
    const float inverse_scale = scale > MIN_INVERTIBLE ? 1 / scale : 0;
    for (; block_count > 0; block_count--, x += BLOCK, tile += TILE_BLOCK_QUANTS)
        store_int16_block(tile, r, x, inverse_scale);
}

/* Return the scale for one query's softmax weights in a split. It is NaN if any weight is not finite. */
static float softmax_weight_scale(const float *weights, int64_t block_count)
{
    vec_f32 totals[BLOCK / LANES] = {{0}};
    vec_f32 largest[BLOCK / LANES] = {{0}};
    for (; block_count > 0; block_count--, weights += BLOCK) {
        UNROLLED for (int v = 0; v < BLOCK / LANES; v++) {
            totals[v] += load(weights + v * LANES);
            largest[v] = vec_max(largest[v], load(weights + v * LANES));
        }
    }
    UNROLLED for (int v = 1; v < BLOCK / LANES; v++)
        largest[0] = vec_max(largest[0], largest[v]);
    return max_keeping_nan(add_partial_sums(BLOCK, totals) * (1.0f / MAX_WEIGHT_TOTAL),
                           reduce_max(largest[0]) * (1.0f / INT16_MAX));
}

/* Decode the scales of the values at PANEL_COLUMNS positions from their dimensions 0 and 1. `pairs` points at those
 * positions in the head's first panel, which pairs them. */
INLINE void read_value_scales(const char *pairs, float *scales)
{
    _Alignas(64) uint16_t first_quants[PANEL_COLUMNS], second_quants[PANEL_COLUMNS];
    UNROLLED for (int pair = 0; pair < PANEL_COLUMNS / 2; pair++) {
        memcpy(first_quants + 2 * pair, pairs + pair * PAIR_BYTES, 4);
        memcpy(second_quants + 2 * pair, pairs + pair * PAIR_BYTES + 4, 4);
    }
    EACH_VECTOR(v)
        store(scales + v * LANES, decode_int16_scales(load_u16_as_i32(first_quants + v * LANES),
                                                      load_u16_as_i32(second_quants + v * LANES)));
}

/* Write each query's unnormalised attention over one split to `out`. `attend_floats` explains the parameters. */
static void attend_int16(const kv_head_view *kv, const float *queries, int query_count, const range *visible,
                         tree_mask mask, const float *sinks, float *scores, attention_partial *const *out,
                         weight_prefetcher *prefetcher)
{
    const query_tiles tiles = split_into_tiles(query_count);
    const int64_t base = visible[0].begin - visible[0].begin % BLOCK;
    const int64_t base_index = ring_index(kv, base);
    const int64_t score_count = visible[query_count - 1].end - base;
    const int64_t block_count = ceil_div(score_count, BLOCK);
    const int64_t stride = padded_stride(block_count * BLOCK);
    const int64_t head_dim = kv->head_dim;
    const int64_t position_bytes = 2 * PANEL_COLUMNS; /* in a panel of values */
    integer_sums sums;
    /* `quants` and `scales` hold the queries, and later their softmax weights. */
    _Alignas(64) int16_t quants[MAX_QUERY_TILES][KV_SPLIT * TILE_ROWS];
    _Static_assert(MAX_HEAD_DIM <= KV_SPLIT, "a tile's queries fit where its weights do");
    float scales[MAX_QUERY_BATCH];
    _Alignas(64) float value_scales[KV_SPLIT];

    /* Quantise the queries. */
    EACH_QUERY_TILE(tile, first_query, row_count, tiles)
        for (int query = first_query; query < first_query + row_count; query++) {
            const float *x = queries + query * head_dim;
            scales[query] = euclidean_norm(x, head_dim) * (1.0f / MAX_QUANT_NORM);
            quantize_int16_row(x, head_dim / BLOCK, scales[query], quants[tile], query - first_query);
        }

    /* Compute the scores Q @ K^T, one panel of positions at a time. */
    const prefetch_plan key_prefetches = plan_prefetches(2 * PANEL_COLUMNS * head_dim, tiles.count);
    for (int64_t i = 0, index = base_index; i < score_count; i += PANEL_COLUMNS, index = next_panel_index(kv, index)) {
        const char *keys = kv->keys + 2 * index * head_dim;
        vec_f32 key_scales[2];
        prefetch_next(prefetcher, /*bursts=*/4);
        /* The softmax will need the first panel of values, for their scales. */
        prefetch(kv->values + index * position_bytes, PANEL_COLUMNS * position_bytes);
        EACH_VECTOR(v) {
            const vec_i32 first_pair = (vec_i32)load(keys + v * PAIR_BYTES / 2);
            key_scales[v] = decode_int16_scales(first_pair, first_pair >> 16);
        }
        EACH_QUERY_TILE(tile, query, row_count, tiles) {
            accumulate_int16(row_count, keys, quants[tile], head_dim / BLOCK,
                             prefetch_stream_of_tile(keys + PREFETCH_DISTANCE, key_prefetches, tile), zero_sums, sums);
            for (int r = 0; r < row_count; r++)
                EACH_VECTOR(v)
                    store(scores + (query + r) * stride + i + v * LANES,
                          i32_to_f32(sums[r][v]) * key_scales[v] * scales[query + r]);
        }
    }

    /* Compute the softmax weights, fold the values' scales into them, and quantise them. */
    for (int64_t i = 0, index = base_index; i < block_count * BLOCK;
         i += PANEL_COLUMNS, index = next_panel_index(kv, index))
        read_value_scales(kv->values + index * position_bytes, value_scales + i);
    const scale_ring value_scale_ring = {value_scales, 0, KV_SPLIT};
    EACH_QUERY_TILE(tile, first_query, row_count, tiles)
        for (int query = first_query; query < first_query + row_count; query++) {
            const range visible_from_base = {visible[query].begin - base, visible[query].end - base};
            float *weights = scores + query * stride;
            prefetch_next(prefetcher, /*bursts=*/4);
            apply_tree_mask(mask, query, visible[query], base, weights);
            softmax_for_integers(weights, visible_from_base, block_count * BLOCK, sinks[query], value_scale_ring,
                                 out[query]);
            scales[query] = softmax_weight_scale(weights, block_count);
            quantize_int16_row(weights, block_count, scales[query], quants[tile], query - first_query);
        }

    /* Multiply the weights with V, one panel of dimensions at a time. A ring buffer may wrap within the split. */
    const prefetch_plan value_prefetches = plan_prefetches(block_count * BLOCK * position_bytes, tiles.count);
    const int64_t blocks_before_wrap = min_i64(block_count, (kv->capacity - base_index) / BLOCK);
    const char *next_split_keys = kv->keys + 2 * (base_index + score_count) * head_dim;
    for (int64_t dim = 0; dim < head_dim; dim += PANEL_COLUMNS) {
        const char *panel = kv->values + 2 * dim * kv->capacity;
        const char *values = panel + base_index * position_bytes;
        const char *next_values =
            dim + PANEL_COLUMNS < head_dim ? values + kv->capacity * position_bytes : next_split_keys;
        prefetch_next(prefetcher, /*bursts=*/4);
        EACH_QUERY_TILE(tile, query, row_count, tiles) {
            const prefetch_stream stream = prefetch_stream_of_tile(next_values, value_prefetches, tile);
            accumulate_int16(row_count, values, quants[tile], blocks_before_wrap, stream, zero_sums, sums);
            if (blocks_before_wrap < block_count)
                accumulate_int16(row_count, panel, quants[tile] + blocks_before_wrap * TILE_BLOCK_QUANTS,
                                 block_count - blocks_before_wrap, stream, sums, sums);
            for (int r = 0; r < row_count; r++)
                EACH_VECTOR(v)
                    store(out[query + r]->sums + dim + v * LANES, i32_to_f32(sums[r][v]) * scales[query + r]);
        }
    }
}

#endif
