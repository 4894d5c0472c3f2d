/* The kernels of block-sparse attention: Q @ K^T and P @ V over a list of scattered positions in a row-major KV cache.
 * layers/sparse_attention.h makes the list and calls them, and layers/indexer.h also uses `dot_queries_with_keys`.
 *
 * SIMD lanes run along a head's dimensions, and all arithmetic is in fp32. FORMAT is the format of the cache, and is a
 * constant after inlining.
 */
#ifndef DSPARK_STEP_ATTENTION_ROW_MAJOR_KERNELS_H
#define DSPARK_STEP_ATTENTION_ROW_MAJOR_KERNELS_H

#include "../common.h"
#include "../matmul/gemm_float.h"
#include "../simd/simd.h"
#include "../simd/sums.h"
#include "../step.h"
#include "kv_cache.h"
#include "softmax.h"

/* The dot products of this many queries and keys are accumulated in registers at once. */
#define QUERY_TILE 4
#define KEY_TILE (LANES == 16 ? 6 : 3)

/* Load LANES elements of a key, from dimension `dim` on. */
INLINE vec_f32 load_key(const int FORMAT, const char *key, int64_t dim)
{
    return load_float_weights(FORMAT, key + dim * element_size(FORMAT), /*index_in_pair=*/0, /*v=*/0);
}

/* Compute the dot products of KEY_TILE keys with the first QUERY_TILE queries. If `query_count` is smaller, the last
 * query is repeated. Each has eight partial sums, like `dot`, so it is bit-identical at any place in the tile. */
#if LANES == 16
INLINE void dot_queries_with_keys(const int FORMAT, const char *const keys[KEY_TILE], const float *queries,
                                  int64_t query_count, int64_t head_dim, float dots[QUERY_TILE][KEY_TILE])
{
    /* Eight partial sums fill only half a vector, so each vector serves a pair of keys. */
    enum { PAIRS = KEY_TILE / 2, LOW_HALVES = 0x44, HIGH_HALVES = 0xee };
    vec_f32 sums[QUERY_TILE][PAIRS] = {{{0}}};
    for (int64_t i = 0; i < head_dim; i += LANES) {
        vec_f32 key_pairs[2][PAIRS];
        UNROLLED for (int pair = 0; pair < PAIRS; pair++) {
            const vec_f32 first = load_key(FORMAT, keys[2 * pair], i);
            const vec_f32 second = load_key(FORMAT, keys[2 * pair + 1], i);
            key_pairs[0][pair] = X86(shuffle_f32x4)(first, second, LOW_HALVES);
            key_pairs[1][pair] = X86(shuffle_f32x4)(first, second, HIGH_HALVES);
        }
        UNROLLED for (int half = 0; half < 2; half++) {
            UNROLLED for (int q = 0; q < QUERY_TILE; q++) {
                const float *eight = queries + min_i64(q, query_count - 1) * head_dim + i + 8 * half;
                vec_f32 query = load_eight_twice(eight);
                PIN_REGISTER(query);
                UNROLLED for (int pair = 0; pair < PAIRS; pair++)
                    sums[q][pair] = fmadd(key_pairs[half][pair], query, sums[q][pair]);
            }
        }
    }
    UNROLLED for (int q = 0; q < QUERY_TILE; q++) {
        UNROLLED for (int pair = 0; pair < PAIRS; pair++) {
            const vec_f32 totals = add_eight_sums((eight_sums){{sums[q][pair]}});
            dots[q][2 * pair] = totals[0];
            dots[q][2 * pair + 1] = totals[8];
        }
    }
}
#else
INLINE void dot_queries_with_keys(const int FORMAT, const char *const keys[KEY_TILE], const float *queries,
                                  int64_t query_count, int64_t head_dim, float dots[QUERY_TILE][KEY_TILE])
{
    eight_sums sums[QUERY_TILE][KEY_TILE] = {{{{{0}}}}};
    for (int64_t first = 0; first < head_dim; first += 8) {
        UNROLLED for (int v = 0; v < VECTORS_PER_EIGHT; v++) {
            const int64_t i = first + v * LANES;
            vec_f32 key[KEY_TILE];
            UNROLLED for (int k = 0; k < KEY_TILE; k++)
                key[k] = load_key(FORMAT, keys[k], i);
            UNROLLED for (int q = 0; q < QUERY_TILE; q++) {
                vec_f32 query = load(queries + min_i64(q, query_count - 1) * head_dim + i);
                PIN_REGISTER(query);
                UNROLLED for (int k = 0; k < KEY_TILE; k++)
                    sums[q][k].vectors[v] = fmadd(key[k], query, sums[q][k].vectors[v]);
            }
        }
    }
    UNROLLED for (int q = 0; q < QUERY_TILE; q++) {
        UNROLLED for (int k = 0; k < KEY_TILE; k++)
            dots[q][k] = add_eight_sums(sums[q][k])[0];
    }
}
#endif

/* The values of this many positions stay in the L1 cache while all queries and dimensions use them. */
#define VALUE_CHUNK 32
/* Keys are prefetched this many positions ahead, because the CPU cannot predict where the next block is. */
#define KEY_PREFETCH_POSITIONS 12

/* Prefetches read the list up to two chunks past its end: the rest of the last chunk, and one more. */
#define LIST_PADDING (2 * VALUE_CHUNK)

/* The positions that one call attends to. The last is repeated, so that tiles and prefetches need no bounds checks. */
typedef struct {
    int64_t count;
    int32_t positions[SPARSE_KV_SPLIT + LIST_PADDING];
} position_list;

/* Prefetch the keys or the values of `count` positions. */
INLINE void prefetch_positions(const char *rows, int64_t row_bytes, const int32_t *positions, int64_t count)
{
    for (int64_t i = 0; i < count; i++)
        for (int64_t offset = 0; offset < row_bytes; offset += CACHE_LINE_BYTES)
            __builtin_prefetch(rows + positions[i] * row_bytes + offset);
}

/* Compute Q @ K^T for the listed positions, into `scores` [query_count, stride]. */
INLINE void score_positions(const int FORMAT, const kv_head_view *kv, const position_list *list, const float *queries,
                            int64_t query_count, float *scores, int64_t stride)
{
    const int64_t head_dim = kv->head_dim;
    const int64_t row_bytes = head_dim * element_size(FORMAT);
    prefetch_positions(kv->keys, row_bytes, list->positions, KEY_PREFETCH_POSITIONS);
    for (int64_t first = 0; first < list->count; first += KEY_TILE) {
        const char *keys[KEY_TILE];
        UNROLLED for (int k = 0; k < KEY_TILE; k++)
            keys[k] = kv->keys + list->positions[first + k] * row_bytes;
        prefetch_positions(kv->keys, row_bytes, list->positions + first + KEY_PREFETCH_POSITIONS, KEY_TILE);
        for (int64_t first_query = 0; first_query < query_count; first_query += QUERY_TILE) {
            float dots[QUERY_TILE][KEY_TILE];
            dot_queries_with_keys(FORMAT, keys, queries + first_query * head_dim, query_count - first_query, head_dim,
                                  dots);
            UNROLLED for (int q = 0; q < QUERY_TILE; q++) {
                float *row = scores + min_i64(first_query + q, query_count - 1) * stride;
                UNROLLED for (int k = 0; k < KEY_TILE; k++)
                    row[first + k] = dots[q][k];
            }
        }
    }
}

/* Multiply the softmax `weights` [query_count, stride] with the listed values, into one partial for each query. */
INLINE void sum_values(const int FORMAT, const kv_head_view *kv, const position_list *list, const float *weights,
                       int64_t stride, int64_t query_count, char *partials)
{
    const int64_t head_dim = kv->head_dim;
    const int64_t row_bytes = head_dim * element_size(FORMAT);
    const int64_t steps_per_chunk = ceil_div(query_count, QUERY_TILE) * (head_dim / PANEL_COLUMNS);
    const int64_t prefetches_per_step = ceil_div(VALUE_CHUNK, steps_per_chunk);
    for (int64_t first = 0; first < list->count; first += VALUE_CHUNK) {
        const int64_t count = min_i64(VALUE_CHUNK, list->count - first);
        const char *values[VALUE_CHUNK];
        for (int64_t i = 0; i < count; i++)
            values[i] = kv->values + list->positions[first + i] * row_bytes;
        int64_t prefetched = 0;
        for (int64_t first_query = 0; first_query < query_count; first_query += QUERY_TILE) {
            const float *weight_rows[QUERY_TILE];
            float *outputs[QUERY_TILE];
            UNROLLED for (int q = 0; q < QUERY_TILE; q++) {
                const int64_t query = min_i64(first_query + q, query_count - 1);
                weight_rows[q] = weights + query * stride + first;
                outputs[q] = partial_at(partials, query, head_dim)->sums;
            }
            for (int64_t dim = 0; dim < head_dim; dim += PANEL_COLUMNS) {
                /* Each step prefetches a part of the next chunk. */
                const int64_t prefetches = min_i64(prefetches_per_step, VALUE_CHUNK - prefetched);
                prefetch_positions(kv->values, row_bytes, list->positions + first + VALUE_CHUNK + prefetched,
                                   prefetches);
                prefetched += prefetches;
                vec_f32 sums[QUERY_TILE][2];
                UNROLLED for (int q = 0; q < QUERY_TILE; q++)
                    EACH_VECTOR(v)
                        sums[q][v] = first ? load(outputs[q] + dim + v * LANES) : (vec_f32){0};
                for (int64_t i = 0; i < count; i++) {
                    vec_f32 value[2];
                    EACH_VECTOR(v)
                        value[v] =
                            load_float_weights(FORMAT, values[i] + dim * element_size(FORMAT), /*index_in_pair=*/0, v);
                    UNROLLED for (int q = 0; q < QUERY_TILE; q++)
                        EACH_VECTOR(v)
                            sums[q][v] = fmadd(value[v], broadcast(weight_rows[q][i]), sums[q][v]);
                }
                UNROLLED for (int q = 0; q < QUERY_TILE; q++)
                    EACH_VECTOR(v)
                        store(outputs[q] + dim + v * LANES, sums[q][v]);
            }
        }
    }
}

/* Multiply each element of `row` by the scale of its position. Only an int8 cache has such scales. */
static void apply_scales(float *row, const float *position_scales, const position_list *list)
{
    for (int64_t i = 0; position_scales && i < list->count; i++)
        row[i] *= position_scales[list->positions[i]];
}

/* Call `function` with the cache's format as a constant first argument. */
#define DISPATCH_KV_FORMAT(format, function, ...)                                                                      \
    ((format) == FORMAT_F32   ? function(FORMAT_F32, __VA_ARGS__)                                                      \
     : (format) == FORMAT_F16 ? function(FORMAT_F16, __VA_ARGS__)                                                      \
                              : function(FORMAT_KV_INT8, __VA_ARGS__))

#endif
