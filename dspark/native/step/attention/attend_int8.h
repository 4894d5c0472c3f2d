/* The attention kernel for an int8 KV cache. It has the interface of `attend_floats`, but computes both Q @ K^T and P @
 * V with int8 dot products. kv_cache.h draws the layouts.
 *
 * Queries and softmax weights are quantised to int8 too, with one scale per BLOCK of dimensions or positions. Blocks of
 * positions begin at multiples of BLOCK in the sequence, and a masked position has the weight zero. So a query's
 * quants, and therefore the bits of its result, do not depend on the other queries.
 *
 * On x86, one operand of an int8 dot product must be unsigned. Keys are therefore stored with an offset, like Q8_0
 * weights. Values stay signed, because softmax weights are never negative.
 *
 * A *split* is KV_SPLIT consecutive positions of the sequence. A *quant* is a quantised integer. A *tile* of queries is
 * multiplied at once with a *panel*, which is PANEL_COLUMNS keys, or as many dimensions of the values.
 */
#ifndef DSPARK_STEP_ATTENTION_ATTEND_INT8_H
#define DSPARK_STEP_ATTENTION_ATTEND_INT8_H

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/decode_weights.h"
#include "../matmul/gemm_quantized.h"
#include "../matmul/quantize_activations.h"
#include "../matmul/tile.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "../step.h"
#include "kv_cache.h"
#include "kv_transform.h"
#include "query_tiles.h"
#include "softmax.h"
#include "tree_mask.h"

/* The values of the constant SIDE, which says whether a kernel multiplies with keys or with values. */
enum { KEY_SIDE, VALUE_SIDE };

/* Set `acc` to the integer dot products of one `part` of a block. That is the whole block, or half of it where the
 * accumulators have only 16 bits (PARTS_PER_BLOCK). For keys with an offset, they start at a value that cancels it. */
INLINE void dot_kv_block_part(const int ROWS, const int SIDE, const char *block, const activation_block *x_block,
                              int part, prefetch_stream *stream, vec_i32 acc[][2])
{
    const int groups = BLOCK / INT8_GROUP / PARTS_PER_BLOCK(FORMAT_Q8_0, /*INT8=*/1);
    EACH_ROW(r, ROWS) {
        vec_i32 initial = {0};
        if (SIDE == KEY_SIDE && HAS_UNSIGNED_OFFSET(FORMAT_Q8_0, /*INT8=*/1)) {
            initial = broadcast_word(x_block->offset_correction[part] + r);
            if (PARTS_PER_BLOCK(FORMAT_Q8_0, /*INT8=*/1) == 1)
                initial = ADD_ACCUMULATORS(initial, broadcast_word(x_block->offset_correction[1] + r));
        }
        EACH_VECTOR(v)
            acc[r][v] = initial;
    }
    UNROLLED for (int i = 0; i < groups; i++) {
        const int group = part * groups + i;
        vec_i32 kv_quants[2];
        prefetch(stream->next, INT8_GROUP * PANEL_COLUMNS);
        stream->next += stream->step_bytes;
        EACH_VECTOR(v)
            kv_quants[v] = (vec_i32)load(block + (group * PANEL_COLUMNS + v * LANES) * INT8_GROUP);
        EACH_ROW(r, ROWS) {
            const vec_i32 x = broadcast_word(x_block->quants + quant_offset(ACT_INT8, r, group * INT8_GROUP));
            EACH_VECTOR(v) {
                acc[r][v] = SIDE == KEY_SIDE ? dot_i8(acc[r][v], kv_quants[v], x) : dot_i8(acc[r][v], x, kv_quants[v]);
                PIN_INT_ACCUMULATOR(acc[r][v]);
            }
        }
    }
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            acc[r][v] = widen_dot_i8(acc[r][v]);
}

/* Compute y += x_tile @ panel^T, where `x_tile` holds ROWS rows of quantised queries or softmax weights. */
INLINE void gemm_kv_int8(const int ROWS, const int SIDE, const char *panel, const char *x_tile, int64_t block_count,
                         prefetch_stream stream, output_tile y)
{
    for (int b = 0; b < block_count; b++, panel += BLOCK * PANEL_COLUMNS) {
        const activation_block *x_block = int8_block_at(x_tile, b);
        vec_i32 acc[TILE_ROWS][2], second_acc[TILE_ROWS][2];
        dot_kv_block_part(ROWS, SIDE, panel, x_block, /*part=*/0, &stream, acc);
        if (PARTS_PER_BLOCK(FORMAT_Q8_0, /*INT8=*/1) == 2)
            dot_kv_block_part(ROWS, SIDE, panel, x_block, /*part=*/1, &stream, second_acc);
        EACH_ROW(r, ROWS) {
            const vec_f32 scale = broadcast(x_block->scale[r]);
            EACH_VECTOR(v) {
                const vec_i32 sum =
                    PARTS_PER_BLOCK(FORMAT_Q8_0, /*INT8=*/1) == 2 ? acc[r][v] + second_acc[r][v] : acc[r][v];
                y[r][v] = fmadd(i32_to_f32(sum), scale, y[r][v]);
            }
            /* This keeps `y` in memory, because the integer accumulators need the registers. */
            COMPILER_BARRIER();
        }
    }
}

INLINE void clear_tile(output_tile y)
{
    UNROLLED for (int r = 0; r < TILE_ROWS; r++)
        EACH_VECTOR(v) {
            vec_f32 zero = {0};
            /* Without this, the loop would become a string instruction, which is slow to start. */
            PIN_REGISTER(zero);
            y[r][v] = zero;
        }
}

/* Quantise one query's softmax weights into row `r` of a tile. */
static void quantize_softmax_weights(const float *weights, int64_t block_count, char *tile, int r)
{
    _Static_assert(KV_SPLIT / BLOCK <= MAX_BLOCKS_AT_ONCE, "a split's weights are quantised at once");
    quantize_blocks(ACT_SOFTMAX_WEIGHTS, /*ROW_STEP=*/0, weights, block_count, tile, r, /*first_input=*/0,
                    /*prefetcher=*/NULL);
}

static void accumulate_int8_keys(int row_count, const char *panel, const char *tile, int64_t block_count,
                                 prefetch_stream stream, output_tile y)
{
    DISPATCH_ROWS(row_count, gemm_kv_int8, KEY_SIDE, panel, tile, block_count, stream, y)
}

static void accumulate_int8_values(int row_count, const char *panel, const char *tile, int64_t block_count,
                                   prefetch_stream stream, output_tile y)
{
    DISPATCH_ROWS(row_count, gemm_kv_int8, VALUE_SIDE, panel, tile, block_count, stream, y)
}

/* Write each query's unnormalised attention over one split to `out`. `attend_floats` explains the parameters. */
static void attend_int8(const kv_head_view *kv, const float *queries, int query_count, const range *visible,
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
    const char *values = kv->values + base_index * PANEL_COLUMNS;
    output_tile y;
    /* `quants` holds each tile's queries, and later its softmax weights. */
    _Static_assert(MAX_HEAD_DIM <= KV_SPLIT, "a tile's queries fit where its weights do");
    _Alignas(64) char quants[MAX_QUERY_TILES][KV_SPLIT / BLOCK * (sizeof(activation_block) + TILE_ROWS * BLOCK)];

    /* Quantise the queries. */
    EACH_QUERY_TILE(tile, query, row_count, tiles) {
        activations query_buffer = {.in_features = head_dim};
        query_buffer.quants[encoding_for(FORMAT_Q8_0, /*int8_activations=*/1)] = quants[tile];
        for (int r = 0; r < row_count; r++)
            quantize_row(&query_buffer, r, /*first_input=*/0, queries + (query + r) * head_dim, head_dim);
    }

    /* Compute the scores Q @ K^T, one panel of positions at a time. */
    const prefetch_plan key_prefetches = plan_prefetches(PANEL_COLUMNS * head_dim, tiles.count);
    for (int64_t i = 0, index = base_index; i < score_count; i += PANEL_COLUMNS, index = next_panel_index(kv, index)) {
        const char *keys = kv->keys + index * head_dim;
        prefetch_next(prefetcher, /*bursts=*/4);
        prefetch((const char *)(kv->key_scales + index + 4 * PANEL_COLUMNS), 4 * PANEL_COLUMNS);
        prefetch((const char *)(kv->value_scales + index), 4 * PANEL_COLUMNS);
        EACH_QUERY_TILE(tile, query, row_count, tiles) {
            clear_tile(y);
            accumulate_int8_keys(row_count, keys, quants[tile], head_dim / BLOCK,
                                 prefetch_stream_of_tile(keys + PREFETCH_DISTANCE, key_prefetches, tile), y);
            for (int r = 0; r < row_count; r++)
                EACH_VECTOR(v)
                    store(scores + (query + r) * stride + i + v * LANES,
                          y[r][v] * load(kv->key_scales + index + v * LANES));
        }
    }

    /* Compute and quantise the softmax weights, and meanwhile prefetch the first panel of values. */
    const int64_t panel_bytes = block_count * BLOCK * PANEL_COLUMNS;
    const scale_ring value_scales = {kv->value_scales, base_index, kv->capacity};
    const int64_t bytes_per_query = round_up(panel_bytes / query_count, 64);
    EACH_QUERY_TILE(tile, first_query, row_count, tiles)
        for (int query = first_query; query < first_query + row_count; query++) {
            const range visible_from_base = {visible[query].begin - base, visible[query].end - base};
            prefetch_next(prefetcher, /*bursts=*/4);
            for (int64_t i = 0; i < bytes_per_query; i += 64)
                prefetch(values + query * bytes_per_query + i, /*bytes=*/64);
            if (kv->transform && kv->transform->centres)
                add_centre_scores(kv->layer, kv->transform, queries + query * head_dim, base, block_count,
                                  scores + query * stride);
            apply_tree_mask(mask, query, visible[query], base, scores + query * stride);
            softmax_for_integers(scores + query * stride, visible_from_base, block_count * BLOCK, sinks[query],
                                 value_scales, out[query]);
            quantize_softmax_weights(scores + query * stride, block_count, quants[tile], query - first_query);
        }

    /* Multiply the weights with V, one panel of dimensions at a time. A ring buffer may wrap within the split. */
    const prefetch_plan value_prefetches = plan_prefetches(panel_bytes, tiles.count);
    const int64_t blocks_before_wrap = min_i64(block_count, (kv->capacity - base_index) / BLOCK);
    const char *next_split_keys = kv->keys + (base_index + score_count) * head_dim;
    for (int64_t dim = 0; dim < head_dim; dim += PANEL_COLUMNS) {
        const char *next_panel =
            dim + PANEL_COLUMNS < head_dim ? values + (dim + PANEL_COLUMNS) * kv->capacity : next_split_keys;
        prefetch_next(prefetcher, /*bursts=*/4);
        EACH_QUERY_TILE(tile, query, row_count, tiles) {
            const prefetch_stream stream = prefetch_stream_of_tile(next_panel, value_prefetches, tile);
            clear_tile(y);
            accumulate_int8_values(row_count, values + dim * kv->capacity, quants[tile], blocks_before_wrap, stream, y);
            if (blocks_before_wrap < block_count)
                accumulate_int8_values(row_count, kv->values + dim * kv->capacity,
                                       (const char *)int8_block_at(quants[tile], (int)blocks_before_wrap),
                                       block_count - blocks_before_wrap, stream, y);
            for (int r = 0; r < row_count; r++)
                EACH_VECTOR(v)
                    store(out[query + r]->sums + dim + v * LANES, y[r][v]);
        }
    }
}

#endif
