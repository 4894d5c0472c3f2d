/* The stages of dense attention that follow qkv_projection.h: attention itself, its optional gate, and the output
 * projection. The arithmetic is in the kernels of attention/, and this file divides the work among the threads.
 *
 * A *query batch* is queries of one request that share a KV head, and a *split* is KV_SPLIT positions of the sequence.
 * In prefill, a task is one batch with all its splits. In decoding there are too few batches, so a task is one split of
 * a batch, as in FlashDecoding. A *partial* is a query's unnormalised result over a split. Both ways merge the same
 * partials in the same order, so their results are bit-identical.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *task* is the unit of work that a
 * thread claims. A *segment* is one request's rows in the pass.
 */
#ifndef DSPARK_STEP_LAYERS_ATTENTION_H
#define DSPARK_STEP_LAYERS_ATTENTION_H

#include <math.h>
#include <stdatomic.h>
#include <string.h>

#include "../attention/attend_floats.h"
#include "../attention/attend_int16.h"
#include "../attention/attend_int8.h"
#include "../attention/kv_cache.h"
#include "../attention/kv_transform.h"
#include "../attention/query_tiles.h"
#include "../attention/softmax.h"
#include "../attention/tree_mask.h"
#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/gemm_float.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "../stages/context.h"
#include "../stages/hadamard_rotation.h"
#include "../stages/input_norm.h"
#include "../stages/parallel_matmul.h"
#include "../stages/shards.h"
#include "../stages/tasks.h"
#include "../step.h"
#include "../threads/work_stealing.h"
#include "residual.h"

/* Stage: compute the logits of attention's output gate into `ctx->projected`. */
static void attention_gate_projection(const thread_context *ctx)
{
    const matrix *gate = &current_layer(ctx)->attention_gate;
    const activations normed = normed_input(ctx, first_panel(ctx, gate, PANEL_COLUMNS));
    matmul(ctx, gate, &normed, ctx->pass->rows, /*addend=*/NULL, /*scale=*/1, ctx->projected);
}

/* Return the attention mask of a row, as a range of positions. `row` counts from the start of the segment. */
INLINE range visible_positions(const thread_context *ctx, const segment *seg, int64_t row)
{
    const decoder_layer *layer = current_layer(ctx);
    const int64_t position = seg->start_position + row;
    range visible = {0, layer->non_causal ? seg->start_position + seg->row_count : position + 1};
    if (layer->window && layer->anchored_window)
        visible.begin = max_i64(0, seg->start_position - layer->window);
    else if (layer->window)
        visible = (range){max_i64(0, position + 1 - layer->window), min_i64(visible.end, position + layer->window)};
    /* An image token also sees the rest of its image. The sliding window still counts back from the token itself. */
    if (ctx->pass->images && layer->bidirectional_images)
        visible.end = max_i64(visible.end, ctx->pass->images->image_ends[seg->first_row + row]);
    return visible;
}

/* Queries of one segment that share a KV head. They are ordered by position, and then by query head. */
typedef struct {
    kv_head_view kv;
    const float *queries; /* [count, head_dim] */
    int count;
    range visible[MAX_QUERY_BATCH]; /* the positions that each query attends to */
    float sinks[MAX_QUERY_BATCH];   /* each query's sink logit, or -INFINITY */
    int64_t rows[MAX_QUERY_BATCH];  /* each query's row in the pass */
    int64_t heads[MAX_QUERY_BATCH]; /* each query's head */
} query_batch;

/* Fill `batch` with a range of the queries that a segment has for one KV head. */
static void make_query_batch(const thread_context *ctx, const segment *seg, int64_t kv_head, range queries,
                             query_batch *batch)
{
    const decoder_layer *layer = current_layer(ctx);
    const int64_t heads_per_kv = ctx->net->heads / layer->kv_heads;
    batch->kv = view_kv_head(ctx->net, ctx->cache, layer, seg->slot, kv_head);
    batch->queries =
        ctx->queries + ((kv_head * ctx->pass->rows + seg->first_row) * heads_per_kv + queries.begin) * layer->head_dim;
    batch->count = (int)(queries.end - queries.begin);
    for (int64_t q = 0, row = queries.begin / heads_per_kv, head = queries.begin % heads_per_kv; q < batch->count;
         q++) {
        batch->visible[q] = visible_positions(ctx, seg, row);
        batch->rows[q] = seg->first_row + row;
        batch->heads[q] = kv_head * heads_per_kv + head;
        batch->sinks[q] = layer->sinks ? layer->sinks[batch->heads[q]] : -INFINITY;
        if (++head == heads_per_kv) {
            head = 0;
            row++;
        }
    }
}

/* Run the attention kernel on one split. Return the queries that attend to it; only they get a partial in `out`. */
static range attend_split(const thread_context *ctx, const query_batch *batch, int64_t split,
                          attention_partial *const *out, weight_prefetcher *prefetcher)
{
    range visible[MAX_QUERY_BATCH];
    range active = {0, 0};
    for (int q = 0; q < batch->count; q++) {
        visible[q] = (range){max_i64(batch->visible[q].begin, split * KV_SPLIT),
                             min_i64(batch->visible[q].end, (split + 1) * KV_SPLIT)};
        if (batch->visible[q].end <= split * KV_SPLIT)
            active.begin++;
        if (batch->visible[q].begin < (split + 1) * KV_SPLIT)
            active.end++;
    }
    __typeof__(attend_floats) *attend = attend_floats;
    if (batch->kv.format == FORMAT_KV_INT16)
        attend = attend_int16;
    else if (batch->kv.format == FORMAT_KV_INT8)
        attend = attend_int8;
    const tree_mask mask = {ctx->pass->tree, batch->rows + active.begin};
    if (active.begin < active.end)
        attend(&batch->kv, batch->queries + active.begin * batch->kv.head_dim, (int)(active.end - active.begin),
               visible + active.begin, mask, batch->sinks + active.begin, ctx->attention_scores, out + active.begin,
               prefetcher);
    return active;
}

/* Normalise a query's merged partial, undo any transform of the values, apply the sigmoid gate if there is one, and
 * pass it on to the output projection. */
static void finish_query(const thread_context *ctx, int64_t row, int64_t head, float sink, attention_partial *merged,
                         const activations *attention_output)
{
    const decoder_layer *layer = current_layer(ctx);
    const int64_t head_dim = layer->head_dim;
    const int64_t gate_width = layer->attention_gate.out_features;
    const float *gate = ctx->projected + row * gate_width + head * head_dim;
    normalize_partial(merged, sink, head_dim);
    if (layer->kv_transforms && transform_of(layer, head * layer->kv_heads / ctx->net->heads))
        mix_channels(merged->sums, head_dim);
    for (int64_t i = 0; gate_width && i < head_dim; i += LANES)
        store(merged->sums + i, load(merged->sums + i) / (vec_exp(-load(gate + i)) + 1.0f));
    emit_activations(ctx, attention_output, row, head * head_dim, merged->sums, head_dim);
}

/* Compute a batch's whole attention on this thread. */
static void attend_all_splits(const thread_context *ctx, const query_batch *batch, const activations *attention_output,
                              weight_prefetcher *prefetcher)
{
    const int64_t head_dim = batch->kv.head_dim;
    const range splits = splits_of((range){batch->visible[0].begin, batch->visible[batch->count - 1].end});
    for (int64_t split = splits.begin; split < splits.end; split++) {
        attention_partial *out[MAX_QUERY_BATCH];
        /* A query's first split goes straight to its merged partial, and later splits go to a temporary one. */
        for (int q = 0; q < batch->count; q++)
            out[q] = partial_at(ctx->local_partials, batch->visible[q].begin < split * KV_SPLIT ? batch->count + q : q,
                                head_dim);
        const range active = attend_split(ctx, batch, split, out, prefetcher);
        for (int64_t q = active.begin; q < active.end; q++)
            if (batch->visible[q].begin < split * KV_SPLIT)
                merge_partial(partial_at(ctx->local_partials, q, head_dim), out[q], head_dim);
    }
    for (int q = 0; q < batch->count; q++)
        finish_query(ctx, batch->rows[q], batch->heads[q], batch->sinks[q],
                     partial_at(ctx->local_partials, q, head_dim), attention_output);
}

/* Return query q's entry in a batch's shared `partials`, which are [splits, queries]. */
INLINE attention_partial *shared_partial(char *partials, const query_batch *batch, int64_t split_offset, int q)
{
    return partial_at(partials, split_offset * batch->count + q, batch->kv.head_dim);
}

/* Compute one split of a batch whose splits several threads share. Their partials are [splits, queries], from index
 * `first_partial` on. The thread that finishes last merges them, which is faster than another stage. */
static void attend_shared_split(const thread_context *ctx, const query_batch *batch, range splits, int64_t split,
                                int64_t first_partial, const activations *attention_output,
                                weight_prefetcher *prefetcher)
{
    const int64_t head_dim = batch->kv.head_dim;

    char *partials = ctx->partials + first_partial * partial_bytes(head_dim);
    attention_partial *out[MAX_QUERY_BATCH];
    for (int q = 0; q < batch->count; q++)
        out[q] = shared_partial(partials, batch, split - splits.begin, q);
    attend_split(ctx, batch, split, out, prefetcher);
    const int finished = atomic_fetch_add_explicit(ctx->splits_done + first_partial, 1, memory_order_acq_rel) + 1;
    if (finished < splits.end - splits.begin)
        return;
    atomic_store_explicit(ctx->splits_done + first_partial, 0, memory_order_relaxed);
    for (int q = 0; q < batch->count; q++) {
        const range visible = splits_of(batch->visible[q]);
        attention_partial *merged = partial_at(ctx->local_partials, /*index=*/0, head_dim);
        memcpy(merged, shared_partial(partials, batch, visible.begin - splits.begin, q),
               (size_t)partial_bytes(head_dim));
        for (int64_t next = visible.begin + 1; next < visible.end; next++)
            merge_partial(merged, shared_partial(partials, batch, next - splits.begin, q), head_dim);
        finish_query(ctx, batch->rows[q], batch->heads[q], batch->sinks[q], merged, attention_output);
    }
}

/* How one segment's attention is divided into tasks. They are ordered as [KV head, split, query batch], so that
 * consecutive tasks read the same keys and values. */
typedef struct {
    range splits;
    int64_t parallel_splits; /* the number of splits, or 1 if each task computes all of them */
    int64_t query_count;     /* per KV head */
    int64_t batch_count;     /* per KV head */
    int64_t task_count;
    int64_t partial_count; /* the entries of `ctx->partials` that the segment uses */
} attention_plan;

/* Larger query batches read a long context less often, but each thread needs a few tasks for the load to balance. */
#define TASKS_PER_THREAD 6

static attention_plan plan_attention(const thread_context *ctx, const segment *seg)
{
    const int64_t kv_heads = current_layer(ctx)->kv_heads;
    attention_plan plan = {
        splits_of((range){visible_positions(ctx, seg, /*row=*/0).begin, seg->start_position + seg->row_count}),
        .query_count = ctx->net->heads / kv_heads * seg->row_count};
    plan.parallel_splits = seg->row_count <= MAX_DECODE_ROWS ? plan.splits.end - plan.splits.begin : 1;
    const int64_t tasks_per_batch = ctx->pass->segment_count * kv_heads * plan.parallel_splits;
    /* Start with one tile per batch. With several splits, use larger batches as far as the load still balances. */
    plan.batch_count = ceil_div(plan.query_count, TILE_ROWS);
    if (plan.splits.end - plan.splits.begin > 1) {
        const int64_t batches_for_balance = ceil_div(TASKS_PER_THREAD * ctx->thread_count, tasks_per_batch);
        plan.batch_count =
            max_i64(ceil_div(plan.query_count, MAX_QUERY_BATCH), min_i64(plan.batch_count, batches_for_balance));
    }

    /* If threads would be idle, use batches that are smaller than a tile. */
    const int64_t batches_for_all_threads = min_i64(plan.query_count, ctx->thread_count / tasks_per_batch);
    plan.batch_count = max_i64(plan.batch_count, batches_for_all_threads);
    plan.task_count = kv_heads * plan.parallel_splits * plan.batch_count;
    plan.partial_count = plan.parallel_splits > 1 ? kv_heads * plan.parallel_splits * plan.query_count : 0;
    return plan;
}

/* Stage: compute attention for all segments, from `ctx->queries` into `ctx->attention_output`. */
static void dense_attention(const thread_context *ctx)
{
    const matrix *out_projection = &current_layer(ctx)->out;
    const activations attention_output = outputs_for(&ctx->attention_output, out_projection);
    weight_prefetcher prefetcher = start_prefetcher(first_panel(ctx, out_projection, PANEL_COLUMNS));
    const segment *seg = ctx->pass->segments;
    attention_plan plan = plan_attention(ctx, seg);
    int64_t task_count = plan.task_count;
    int64_t tasks_before = 0;
    int64_t partials_before = 0;
    for (int64_t i = 1; i < ctx->pass->segment_count; i++)
        task_count += plan_attention(ctx, seg + i).task_count;
    EACH_TASK(ctx, task, task_count, /*step=*/1, /*claim_limit=*/1) {
        /* Move to the segment that holds this task. A stolen task may be in an earlier one. */
        while (task >= tasks_before + plan.task_count) {
            tasks_before += plan.task_count;
            partials_before += plan.partial_count;
            plan = plan_attention(ctx, ++seg);
        }
        while (task < tasks_before) {
            plan = plan_attention(ctx, --seg);
            tasks_before -= plan.task_count;
            partials_before -= plan.partial_count;
        }
        const int64_t batch_index = (task - tasks_before) % plan.batch_count;
        const int64_t head_and_split = (task - tasks_before) / plan.batch_count;
        const int64_t kv_head = head_and_split / plan.parallel_splits;
        const int64_t split = plan.splits.begin + head_and_split % plan.parallel_splits;
        const range queries = {plan.query_count * batch_index / plan.batch_count,
                               plan.query_count * (batch_index + 1) / plan.batch_count};
        const int64_t first_partial =
            partials_before + (kv_head * plan.query_count + queries.begin) * plan.parallel_splits;
        query_batch batch;
        make_query_batch(ctx, seg, kv_head, queries, &batch);
        if (plan.parallel_splits > 1)
            attend_shared_split(ctx, &batch, plan.splits, split, first_partial, &attention_output, &prefetcher);
        else
            attend_all_splits(ctx, &batch, &attention_output, &prefetcher);
    }
    prefetch_next_matmul(ctx, out_projection, PANEL_COLUMNS);
}

/* Stage: apply the output projection and add it to the residual stream. Then prefetch whichever matrix comes next. */
static void attention_output_projection(const thread_context *ctx)
{
    const decoder_layer *layer = current_layer(ctx);
    matmul_into_residual(ctx, &layer->out, &ctx->attention_output);
    if (ctx->net->stream_count)
        prefetch_next_matmul(ctx, &layer->ffn_mixer.down, PANEL_COLUMNS);
    else if (ctx->net->expert_count)
        prefetch_next_matmul(ctx, &layer->experts.router, PANEL_COLUMNS);
    else
        prefetch_next_matmul(ctx, &layer->gate, BLOCK);
}

/* Return the thread count for attention, from the number of scores that it computes. */
static int threads_for_attention(const thread_context *ctx)
{
    int64_t scores_per_head = 0;
    for (const segment *seg = ctx->pass->segments; seg < ctx->pass->segments + ctx->pass->segment_count; seg++)
        scores_per_head +=
            seg->row_count * (seg->start_position + seg->row_count - visible_positions(ctx, seg, /*row=*/0).begin);
    return threads_for_bytes(ctx->max_threads, 2 * scores_per_head * ctx->net->heads * current_layer(ctx)->head_dim);
}

#endif
