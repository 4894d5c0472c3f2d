/* The stage of block-sparse attention. Each row attends to the KV blocks that indexer.h has selected for it, and to its
 * own incomplete block.
 *
 * Every row selects different blocks, so the usual KV layout, which interleaves positions, would waste most of each
 * read. These models therefore have a row-major KV cache, in which a block is contiguous. The query heads that share a
 * KV head, a *group*, read it together.
 *
 * A row's positions are listed in ascending order, and the list is cut into splits of SPARSE_KV_SPLIT entries, whose
 * unnormalised results (*partials*) are merged as in FlashDecoding. The list depends only on the row's own sequence, so
 * the result is bit-identical in any batch and with any number of threads.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *row* is one token of the batch.
 */
#ifndef DSPARK_STEP_LAYERS_SPARSE_ATTENTION_H
#define DSPARK_STEP_LAYERS_SPARSE_ATTENTION_H

#include <math.h>
#include <stdatomic.h>

#include "../attention/kv_cache.h"
#include "../attention/row_major_kernels.h"
#include "../attention/softmax.h"
#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/gemm_float.h"
#include "../simd/simd.h"
#include "../stages/context.h"
#include "../stages/parallel_matmul.h"
#include "../stages/tasks.h"
#include "../step.h"
#include "attention.h"
#include "indexer.h"

/* These layers have no attention sink. A sink with this logit gets no weight. */
#define NO_SINK (-INFINITY)

/* Return the number of positions that a row attends to. */
INLINE int64_t attended_count(const thread_context *ctx, int64_t row)
{
    const sparse_sizes *sizes = &ctx->net->sparse;
    const int64_t dropped_blocks = max_i64(0, complete_blocks(ctx, row) - sizes->selected_blocks);
    return ctx->locations[row].position + 1 - dropped_blocks * sizes->block_positions;
}

INLINE int64_t split_count(const thread_context *ctx, int64_t row)
{
    return ceil_div(attended_count(ctx, row), SPARSE_KV_SPLIT);
}

/* List the positions in one split of a row. */
static void list_positions(const thread_context *ctx, int64_t row, int64_t split, position_list *list)
{
    const sparse_sizes *sizes = &ctx->net->sparse;
    const int32_t *selected = ctx->selection.blocks + row * sizes->selected_blocks;
    const int is_sparse = drops_blocks(ctx, row);
    list->count = min_i64(SPARSE_KV_SPLIT, attended_count(ctx, row) - split * SPARSE_KV_SPLIT);
    /* `entry` counts through the row's selected blocks, which its incomplete block follows. A split begins at a block,
     * because Python accepts only block sizes that divide SPARSE_KV_SPLIT. */
    int64_t entry = split * SPARSE_KV_SPLIT / sizes->block_positions;
    for (int64_t i = 0; i < list->count; entry++) {
        int64_t block = entry;
        if (is_sparse)
            block = entry < sizes->selected_blocks ? selected[entry] : complete_blocks(ctx, row);
        for (int64_t offset = 0; offset < sizes->block_positions; offset++)
            list->positions[i++] = (int32_t)(block * sizes->block_positions + offset);
    }
    /* Pad the list with its last position, for tiles and prefetches that run past its end. */
    for (int64_t i = list->count; i < list->count + LIST_PADDING; i++)
        list->positions[i] = list->positions[list->count - 1];
}

/* Return the number of query heads that share a KV head. */
INLINE int64_t group_heads(const thread_context *ctx) { return ctx->net->heads / current_layer(ctx)->kv_heads; }

/* Compute attention over one split of a row, and write a partial for each query head of the group. */
static void attend_sparse_split(const thread_context *ctx, int64_t row, int64_t kv_head, int64_t split, char *partials)
{
    const kv_head_view kv = view_kv_head(ctx->net, ctx->cache, current_layer(ctx), ctx->locations[row].slot, kv_head);
    const int64_t heads = group_heads(ctx);
    const int64_t stride = padded_stride(SPARSE_KV_SPLIT);
    const float *queries = ctx->queries + (kv_head * ctx->pass->rows + row) * heads * kv.head_dim;
    position_list list;
    list_positions(ctx, row, split, &list);
    DISPATCH_KV_FORMAT(kv.format, score_positions, &kv, &list, queries, heads, ctx->attention_scores, stride);
    for (int64_t head = 0; head < heads; head++) {
        /* Each head's softmax prefetches an equal part of the first chunk of values. */
        const range to_prefetch = even_share((int)head, (int)heads, VALUE_CHUNK, /*granularity=*/1);
        prefetch_positions(kv.values, kv.head_dim * element_size(kv.format), list.positions + to_prefetch.begin,
                           to_prefetch.end - to_prefetch.begin);
        float *weights = ctx->attention_scores + head * stride;
        apply_scales(weights, kv.key_scales, &list);
        softmax_for_floats(weights, (range){0, list.count}, list.count, NO_SINK,
                           partial_at(partials, head, kv.head_dim));
        apply_scales(weights, kv.value_scales, &list);
    }
    DISPATCH_KV_FORMAT(kv.format, sum_values, &kv, &list, ctx->attention_scores, stride, heads, partials);
}

/* Merge the next split's partials, one for each head of a group, into those of the earlier splits. */
static void merge_group_partials(const thread_context *ctx, char *merged, char *next)
{
    const int64_t head_dim = current_layer(ctx)->head_dim;
    for (int64_t head = 0; head < group_heads(ctx); head++)
        merge_partial(partial_at(merged, head, head_dim), partial_at(next, head, head_dim), head_dim);
}

/* Turn a group's merged partials into inputs of the output projection. */
static void finish_group(const thread_context *ctx, int64_t row, int64_t kv_head, char *merged)
{
    const decoder_layer *layer = current_layer(ctx);
    const activations attention_output = INPUTS_FOR(&ctx->attention_output, &layer->out);
    const int64_t heads = group_heads(ctx);
    for (int64_t head = 0; head < heads; head++)
        finish_query(ctx, row, kv_head * heads + head, NO_SINK, partial_at(merged, head, layer->head_dim),
                     &attention_output);
}

/* With many rows, as in prefill, a task is one row and KV head. */
static void sparse_attention_by_rows(const thread_context *ctx)
{
    const decoder_layer *layer = current_layer(ctx);
    const int64_t rows = ctx->pass->rows;
    char *merged = ctx->local_partials;
    char *next = merged + group_heads(ctx) * partial_bytes(layer->head_dim);
    EACH_TASK(ctx, task, layer->kv_heads * rows, /*step=*/1, /*claim_limit=*/4) {
        const int64_t kv_head = task / rows;
        const int64_t row = task % rows;
        attend_sparse_split(ctx, row, kv_head, /*split=*/0, merged);
        for (int64_t split = 1; split < split_count(ctx, row); split++) {
            attend_sparse_split(ctx, row, kv_head, split, next);
            merge_group_partials(ctx, merged, next);
        }
        finish_group(ctx, row, kv_head, merged);
    }
}

/* With few rows, a task is one split, and the thread that finishes a group's last split merges them all. Consecutive
 * tasks are the same split of different rows, because draft tokens select mostly the same blocks. */
static void sparse_attention_by_splits(const thread_context *ctx)
{
    const decoder_layer *layer = current_layer(ctx);
    const int64_t rows = ctx->pass->rows;
    const int64_t group_bytes = group_heads(ctx) * partial_bytes(layer->head_dim);
    int64_t max_splits = 0;
    for (int64_t row = 0; row < rows; row++)
        max_splits = max_i64(max_splits, split_count(ctx, row));
    EACH_TASK(ctx, task, layer->kv_heads * max_splits * rows, /*step=*/1, /*claim_limit=*/1) {
        const int64_t kv_head = task / rows / max_splits;
        const int64_t split = task / rows % max_splits;
        const int64_t row = task % rows;
        const int64_t splits = split_count(ctx, row);
        if (split >= splits)
            continue;
        char *partials = ctx->partials + (kv_head * rows + row) * max_splits * group_bytes;
        _Atomic int *splits_done = ctx->splits_done + kv_head * rows + row;
        attend_sparse_split(ctx, row, kv_head, split, partials + split * group_bytes);
        if (atomic_fetch_add_explicit(splits_done, 1, memory_order_acq_rel) + 1 < splits)
            continue;
        atomic_store_explicit(splits_done, 0, memory_order_relaxed);
        for (int64_t next = 1; next < splits; next++)
            merge_group_partials(ctx, partials, partials + next * group_bytes);
        finish_group(ctx, row, kv_head, partials);
    }
    prefetch_next_matmul(ctx, &layer->out, PANEL_COLUMNS);
}

/* Stage: compute block-sparse attention from `ctx->queries` into `ctx->attention_output`. */
static void sparse_attention(const thread_context *ctx)
{
    if (ctx->pass->rows <= MAX_DECODE_ROWS)
        sparse_attention_by_splits(ctx);
    else
        sparse_attention_by_rows(ctx);
}

#endif
