/* The indexer of block-sparse attention, as in Qwen4. It selects the top-k KV blocks that each row attends to, and
 * sparse_attention.h then reads only those. In this file, a *block* is `block_positions` consecutive positions.
 *
 * The indexer projects the layer's input to a few query heads and one raw key per token, and computes:
 *
 *   block key = RoPE(RMSNorm(mean of the block's raw keys)), at the block's first position
 *   score     = sum over the heads of ReLU(query . block key)
 *
 * Only complete blocks are scored, and of equal scores the earlier block wins. The cache keeps every raw key, so that a
 * sequence can be rolled back or cut inside a block. The row that completes a block writes its key.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *row* is one token of the batch.
 */
#ifndef DSPARK_STEP_LAYERS_INDEXER_H
#define DSPARK_STEP_LAYERS_INDEXER_H

#include <math.h>
#include <string.h>

#include "../attention/kv_cache.h"
#include "../attention/row_major_kernels.h"
#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/gemm_float.h"
#include "../matmul/matmul.h"
#include "../matmul/tile.h"
#include "../matmul/weight_layout.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "../stages/context.h"
#include "../stages/input_norm.h"
#include "../stages/run_stage.h"
#include "../stages/tasks.h"
#include "../step.h"
#include "../threads/work_stealing.h"
#include "rope.h"

/* A thread scores this many blocks at a time, so that their keys stay in the L1 cache for all rows. */
#define BLOCKS_PER_TASK 48

_Static_assert(BLOCKS_PER_TASK % KEY_TILE == 0, "a tile must not write the scores of another task");

/* Return the number of blocks that are complete at a row, including one that it completes. */
INLINE int64_t complete_blocks(const thread_context *ctx, int64_t row)
{
    return (ctx->locations[row].position + 1) / ctx->net->sparse.block_positions;
}

/* Return whether a row has more complete blocks than it may attend to. */
INLINE int drops_blocks(const thread_context *ctx, int64_t row)
{
    return complete_blocks(ctx, row) > ctx->net->sparse.selected_blocks;
}

/* Return the largest number of blocks that any of these rows must score, or 0 if no row `drops_blocks`. */
static int64_t blocks_to_score(const thread_context *ctx, range rows)
{
    int64_t blocks = 0;
    for (int64_t row = rows.begin; row < rows.end; row++)
        if (drops_blocks(ctx, row))
            blocks = max_i64(blocks, complete_blocks(ctx, row));
    return blocks;
}

/* Return the format of the indexer's keys. It is never int8, whose error would change which blocks are selected. */
INLINE int index_format(const thread_context *ctx) { return ctx->cache->element_bytes == 4 ? FORMAT_F32 : FORMAT_F16; }

/* Return a key of the current layer in `all_keys`, which is [slot, layer, keys_per_layer, head_dim]. */
INLINE char *index_key_at(const thread_context *ctx, char *all_keys, int64_t keys_per_layer, int64_t slot,
                          int64_t key_index)
{
    const sparse_sizes *sizes = &ctx->net->sparse;
    const int64_t layer_index = slot * sizes->layers + current_layer(ctx)->indexer.cache_index;
    return all_keys + (layer_index * keys_per_layer + key_index) * sizes->head_dim * element_size(index_format(ctx));
}

INLINE char *raw_key_at(const thread_context *ctx, int64_t slot, int64_t position)
{
    return index_key_at(ctx, ctx->cache->raw_index_keys, ctx->cache->capacity, slot, position);
}

INLINE char *block_key_at(const thread_context *ctx, int64_t slot, int64_t block)
{
    return index_key_at(ctx, ctx->cache->block_keys, ctx->cache->capacity / ctx->net->sparse.block_positions, slot,
                        block);
}

/* Stage: compute and cache the raw keys, and compute the queries if any row needs them. */
static void indexer_projection(const thread_context *ctx)
{
    const indexer_weights *indexer = &current_layer(ctx)->indexer;
    const int64_t key_width = indexer->k.out_features;
    const int64_t query_width = ctx->selection.needs_queries ? indexer->q.out_features : 0;
    const int64_t first_column = thread_share(ctx, key_width + query_width, PANEL_COLUMNS).begin;
    const activations normed =
        normed_input(ctx, first_column < key_width ? panel_at(&indexer->k, first_column)
                                                   : panel_at(&indexer->q, first_column - key_width));
    const int format = index_format(ctx);
    task_iterator tasks = MATMUL_TASKS(key_width + query_width, PANEL_COLUMNS, ctx->pass->rows, ctx->net->hidden_size);
    EACH_TILE(ctx, tasks, column, row, row_count) {
        const int is_key = column < key_width;
        const int64_t output = is_key ? column : column - key_width;
        output_tile y;
        matmul_tile(is_key ? &indexer->k : &indexer->q, output, &normed, row, (int)row_count, y);
        for (int r = 0; r < row_count; r++) {
            const row_location location = ctx->locations[row + r];
            if (is_key)
                convert_to_kv_format(format, (const float *)y[r], PANEL_COLUMNS, /*scales=*/NULL, /*position=*/0,
                                     raw_key_at(ctx, location.slot, location.position) + output * element_size(format));
            else
                memcpy(ctx->selection.queries + (row + r) * query_width + output, y[r], sizeof y[r]);
        }
    }
}

/* Return the angles of the first position in a row's block, which may belong to an earlier pass. */
INLINE rope_angles angles_of_block(const thread_context *ctx, const decoder_layer *layer, int64_t row)
{
    const image_inputs *images = ctx->pass->images;
    if (images && images->block_cosine)
        return (rope_angles){images->block_cosine + row * layer->rotary_dim,
                             images->block_sine + row * layer->rotary_dim, layer->rotary_dim};
    const int64_t position = ctx->locations[row].position;
    return angles_of_position(layer, position - position % ctx->net->sparse.block_positions);
}

/* Write the key of the block that this row completes. */
static void store_block_key(const thread_context *ctx, int64_t row)
{
    const decoder_layer *layer = current_layer(ctx);
    const sparse_sizes *sizes = &ctx->net->sparse;
    const int64_t slot = ctx->locations[row].slot;
    const int64_t block = complete_blocks(ctx, row) - 1;
    const int format = index_format(ctx);
    _Alignas(64) float key[MAX_HEAD_DIM];
    for (int64_t i = 0; i < sizes->head_dim; i += LANES) {
        vec_f32 sum = {0};
        for (int64_t offset = 0; offset < sizes->block_positions; offset++) {
            const char *raw = raw_key_at(ctx, slot, block * sizes->block_positions + offset);
            sum += format == FORMAT_F32 ? load(raw + 4 * i) : load_f16(raw + 2 * i);
        }
        store(key + i, sum / (float)sizes->block_positions);
    }
    rms_norm(key, layer->indexer.k_norm, sizes->head_dim, (float)ctx->net->epsilon, key);
    const rope_angles angles = angles_of_block(ctx, layer, row);
    apply_rope(&angles, /*first_dim=*/0, key, sizes->head_dim, /*scale=*/1, key);
    convert_to_kv_format(format, key, sizes->head_dim, /*scales=*/NULL, /*position=*/0, block_key_at(ctx, slot, block));
}

/* Stage: apply RMSNorm and RoPE to the queries, and write the keys of the blocks that this pass completes. */
static void indexer_norm_and_rope(const thread_context *ctx)
{
    const decoder_layer *layer = current_layer(ctx);
    const sparse_sizes *sizes = &ctx->net->sparse;
    EACH_PASS_ROW(ctx, row) {
        if ((ctx->locations[row].position + 1) % sizes->block_positions == 0)
            store_block_key(ctx, row);
        const rope_angles angles = angles_of_row(ctx, layer, row);
        for (int64_t head = 0; ctx->selection.needs_queries && head < sizes->heads; head++) {
            float *query = ctx->selection.queries + (row * sizes->heads + head) * sizes->head_dim;
            rms_norm(query, layer->indexer.q_norm, sizes->head_dim, (float)ctx->net->epsilon, query);
            apply_rope(&angles, /*first_dim=*/0, query, sizes->head_dim, /*scale=*/1, query);
        }
    }
}

INLINE float *block_scores_of(const thread_context *ctx, int64_t row)
{
    return ctx->selection.scores + (row - ctx->selection.rows.begin) * ctx->selection.score_stride;
}

/* Write one row's scores of `blocks`. The last block is repeated to fill a tile, and the scores are padded for that. */
INLINE void score_row(const int FORMAT, const thread_context *ctx, int64_t row, range blocks)
{
    const int64_t heads = ctx->net->sparse.heads;
    const int64_t head_dim = ctx->net->sparse.head_dim;
    const int64_t key_bytes = head_dim * element_size(FORMAT);
    const char *block_keys = block_key_at(ctx, ctx->locations[row].slot, /*block=*/0);
    const float *queries = ctx->selection.queries + row * heads * head_dim;
    for (int64_t first = blocks.begin; first < blocks.end; first += KEY_TILE) {
        const char *keys[KEY_TILE];
        UNROLLED for (int k = 0; k < KEY_TILE; k++)
            keys[k] = block_keys + min_i64(first + k, blocks.end - 1) * key_bytes;
        for (int64_t offset = 0; offset < KEY_TILE * key_bytes; offset += CACHE_LINE_BYTES)
            __builtin_prefetch(keys[0] + PREFETCH_DISTANCE + offset);
        float scores[KEY_TILE] = {0};
        for (int64_t head = 0; head < heads; head += QUERY_TILE) {
            float dots[QUERY_TILE][KEY_TILE];
            dot_queries_with_keys(FORMAT, keys, queries + head * head_dim, heads - head, head_dim, dots);
            for (int q = 0; q < min_i64(QUERY_TILE, heads - head); q++) {
                UNROLLED for (int k = 0; k < KEY_TILE; k++)
                    /* This is ReLU without a branch. */
                    scores[k] += (dots[q][k] + fabsf(dots[q][k])) / 2;
            }
        }
        memcpy(block_scores_of(ctx, row) + first, scores, sizeof scores);
    }
}

/* Stage: score all complete blocks for the rows in `selection.rows`. */
static void score_blocks(const thread_context *ctx)
{
    const range rows = ctx->selection.rows;
    EACH_TASK(ctx, first, blocks_to_score(ctx, rows), BLOCKS_PER_TASK, NO_CLAIM_LIMIT)
        for (int64_t row = rows.begin; row < rows.end; row++) {
            if (!drops_blocks(ctx, row))
                continue;
            const range blocks = {first, min_i64(first + BLOCKS_PER_TASK, complete_blocks(ctx, row))};
            if (index_format(ctx) == FORMAT_F32)
                score_row(FORMAT_F32, ctx, row, blocks);
            else
                score_row(FORMAT_F16, ctx, row, blocks);
        }
}

/* Scores are never negative, so their bit patterns have the same order. Without its sign, a NaN ranks highest. */
#define MAGNITUDE_MASK 0x7fffffff

INLINE int32_t score_bits(const float *score)
{
    int32_t bits;
    memcpy(&bits, score, sizeof bits);
    return bits & MAGNITUDE_MASK;
}

/* Count the scores whose bits exceed `bound`, which is not negative. They must be zero-padded to two whole vectors. */
static int64_t count_above(const float *scores, int64_t count, int32_t bound)
{
    vec_i32 counts[2] = {{0}};
    for (int64_t i = 0; i < count; i += PANEL_COLUMNS)
        EACH_VECTOR(v)
            /* A true comparison is -1. */
            counts[v] -= ((vec_i32)load(scores + i + v * LANES) & MAGNITUDE_MASK) > bound;
    int64_t total = 0;
    for (int lane = 0; lane < LANES; lane++)
        total += counts[0][lane] + counts[1][lane];
    return total;
}

/* Write the indices of the `k` highest scores in ascending order. Of equal scores, the first win.
 *
 * A bisection finds the lowest bound that at most `k` scores exceed. Each step compares whole vectors, which is faster
 * than a heap or a histogram. */
static void select_top_k(float *scores, int64_t count, int64_t k, int32_t *selected)
{
    memset(scores + count, 0, (size_t)(round_up(count, PANEL_COLUMNS) - count) * 4);
    int32_t low = 0;
    int32_t bound = MAGNITUDE_MASK;
    int64_t above_bound = 0;
    while (low < bound && above_bound < k) {
        const int32_t middle = low + (bound - low) / 2;
        const int64_t above_middle = count_above(scores, count, middle);
        if (above_middle > k) {
            low = middle + 1;
        } else {
            bound = middle;
            above_bound = above_middle;
        }
    }
    int64_t ties_left = k - above_bound;
    for (int64_t block = 0, found = 0; found < k; block++) {
        const int32_t bits = score_bits(scores + block);
        /* The index is always written and only sometimes kept, because a branch would be unpredictable. */
        selected[found] = (int32_t)block;
        found += bits > bound ? 1 : 0;
        if (bits == bound && ties_left) {
            ties_left--;
            found++;
        }
    }
}

/* Stage: select the top-k blocks for the rows in `selection.rows`. */
static void select_blocks(const thread_context *ctx)
{
    const range rows = ctx->selection.rows;
    const int64_t k = ctx->net->sparse.selected_blocks;
    EACH_TASK(ctx, offset, rows.end - rows.begin, /*step=*/1, /*claim_limit=*/1) {
        const int64_t row = rows.begin + offset;
        if (drops_blocks(ctx, row))
            select_top_k(block_scores_of(ctx, row), complete_blocks(ctx, row), k, ctx->selection.blocks + row * k);
    }
}

/* Cache the indexer's keys. Unless `keys_only` is set, also select the blocks of every row that drops some. */
static void run_indexer(thread_context *ctx, const decoder_layer *layer, int keys_only)
{
    const sparse_sizes *sizes = &ctx->net->sparse;
    const int64_t total_rows = ctx->pass->rows;
    ctx->selection.needs_queries = !keys_only && blocks_to_score(ctx, (range){0, total_rows});
    prepare_normed_input(
        ctx, (norm_request){layer->input_norm, total_rows, .consumers = {&layer->indexer.k, &layer->indexer.q}});
    run_stage(ctx, indexer_projection,
              threads_for_matmul(ctx, ctx->selection.needs_queries ? &layer->indexer.q : &layer->indexer.k));
    run_row_stage(ctx, indexer_norm_and_rope);
    for (int64_t first = 0; ctx->selection.needs_queries && first < total_rows; first += INDEXER_BATCH_ROWS) {
        const int64_t rows = min_i64(INDEXER_BATCH_ROWS, total_rows - first);
        ctx->selection.rows = (range){first, first + rows};
        const int64_t blocks = blocks_to_score(ctx, ctx->selection.rows);
        if (!blocks)
            continue;
        run_stage(ctx, score_blocks, threads_for_bytes(ctx->max_threads, 2 * rows * blocks * sizes->head_dim));
        run_stage(ctx, select_blocks, (int)min_i64(ctx->max_threads, rows));
    }
}

#endif
