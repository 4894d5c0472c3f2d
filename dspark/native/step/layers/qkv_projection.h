/* The first stage of an attention layer. It fuses the Q, K and V projections with the per-head norms, RoPE and the
 * writes to the KV cache. The queries go to `ctx->queries`, where attention.h or sparse_attention.h reads them.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *tile* is up to TILE_ROWS rows (tokens)
 * that are multiplied at once. A *panel* is PANEL_COLUMNS columns (output features), interleaved with one per
 * SIMD lane.
 */
#ifndef DSPARK_STEP_LAYERS_QKV_PROJECTION_H
#define DSPARK_STEP_LAYERS_QKV_PROJECTION_H

#include <math.h>

#include "../attention/kv_cache.h"
#include "../attention/kv_transform.h"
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
#include "../stages/parallel_matmul.h"
#include "../stages/tasks.h"
#include "../step.h"
#include "rope.h"

/* Prefetch the cache lines to which these rows' keys or values will be written. Consecutive keys share their lines, so
 * the first row is enough for them. */
INLINE void prefetch_kv_for_write(const thread_context *ctx, int is_key, range rows, int64_t head, int64_t first_dim,
                                  int64_t count)
{
    for (const row_location *location = ctx->locations + rows.begin;
         location < ctx->locations + (is_key ? rows.begin + 1 : rows.end); location++) {
        const kv_head_view kv = view_kv_head(ctx->net, ctx->cache, current_layer(ctx), location->slot, head);
        if (kv.row_major)
            prefetch_for_write(row_major_address(&kv, is_key ? kv.keys : kv.values, location->position, first_dim),
                               count * element_size(kv.format) / CACHE_LINE_BYTES, CACHE_LINE_BYTES);
        else if (is_key)
            prefetch_key_for_write(&kv, location->position, first_dim, count);
        else
            prefetch_value_for_write(&kv, location->position, first_dim, count);
    }
}

/* Store a key, before its norm and RoPE, as the value of a layer without a V matrix. A key's dimensions are reordered
 * so that RoPE's pairs are adjacent, and the value gets their original order back. */
static void store_key_as_value(const thread_context *ctx, const decoder_layer *layer, row_location location,
                               int64_t head, const float *key)
{
    const kv_head_view kv = view_kv_head(ctx->net, ctx->cache, layer, location.slot, head);
    _Alignas(64) float value[MAX_HEAD_DIM];
    for (int64_t i = 0, half = layer->head_dim / 2; i < half; i++) {
        value[i] = key[2 * i];
        value[half + i] = key[2 * i + 1];
    }
    if (layer->v_norm)
        rms_norm(value, layer->v_norm, layer->head_dim, (float)ctx->net->epsilon, value);
    if (kv.transform)
        mix_channels(value, layer->head_dim);
    store_value(&kv, location.position, /*first_dim=*/0, value, layer->head_dim);
}

/* Stage: compute the queries, and store the keys and values. A pass with `tap_inputs` fills a drafter's KV cache from
 * the target's hidden states, and has no queries. */
static void qkv_projection(const thread_context *ctx)
{
    const network *net = ctx->net;
    const decoder_layer *layer = current_layer(ctx);
    const int64_t head_dim = layer->head_dim;
    const int64_t heads_per_kv = net->heads / layer->kv_heads;
    const int64_t total_rows = ctx->pass->rows;
    const int64_t query_columns = ctx->tap_inputs ? 0 : layer->q.out_features;
    const projection projections[] = {
        {&layer->q, layer->q_norm, 0},
        {&layer->k, layer->k_norm, query_columns},
        {&layer->v, layer->v_norm, query_columns + layer->k.out_features},
    };
    /* A task is one panel, unless a norm, an integer scale or a key that is also the value needs the whole head. */
    const int needs_whole_heads =
        layer->q_norm || layer->v_norm || !layer->v.out_features || ctx->cache->scales || ctx->cache->is_int16;
    const int64_t task_width = needs_whole_heads ? head_dim : PANEL_COLUMNS;
    const float query_scale = (float)layer->query_scale / sqrtf((float)head_dim);
    const int64_t total_columns = query_columns + layer->k.out_features + layer->v.out_features;
    const int64_t first_column = thread_share(ctx, total_columns, task_width).begin;
    const projection *current = projection_at(projections, /*count=*/3, first_column);
    const activations normed = normed_input(ctx, panel_at(current->weight, first_column - current->first_column));
    task_iterator tasks =
        chunk_tasks(query_columns ? &layer->q : &layer->k, total_columns, task_width, total_rows, net->hidden_size);
    while (next_task(ctx, &tasks)) {
        const int64_t column = tasks.column;
        const range rows = {tasks.first_row, tasks.end_row};
        current = projection_at(projections, /*count=*/3, column);
        const int is_query = current->weight == &layer->q;
        const int is_key = current->weight == &layer->k;
        const int64_t output_feature = column - current->first_column;
        const int64_t head = output_feature / head_dim;
        const int64_t dim = output_feature % head_dim;
        /* This is the head's index for row 0 in `ctx->queries`, which is [KV heads, rows, heads_per_kv]. */
        const int64_t first_query = head / heads_per_kv * total_rows * heads_per_kv + head % heads_per_kv;
        const kv_transform *transform = transform_of(layer, is_query ? head / heads_per_kv : head);
        if (is_query)
            prefetch_for_write(ctx->queries + (first_query + rows.begin * heads_per_kv) * head_dim + dim,
                               rows.end - rows.begin, 4 * heads_per_kv * head_dim);
        else
            EACH_TILE_OF(rows, tile, row, row_count)
                prefetch_kv_for_write(ctx, is_key, (range){row, row + row_count}, head, dim, task_width);
        /* Project this task's rows. */
        const int64_t tile_count = ceil_div(rows.end - rows.begin, TILE_ROWS);
        for (int64_t panel = 0; panel < task_width / PANEL_COLUMNS; panel++)
            matmul_tiles(current->weight, output_feature + panel * PANEL_COLUMNS, &normed, rows,
                         ctx->head_products + panel * tile_count);
        /* Apply the head's norm, RoPE and any int8 `kv_transform` to each row, and store it. */
        for (int64_t row = rows.begin; row < rows.end; row++) {
            _Alignas(64) float head_row[MAX_HEAD_DIM];
            for (int64_t panel = 0; panel < task_width / PANEL_COLUMNS; panel++)
                EACH_VECTOR(v)
                    store(head_row + panel * PANEL_COLUMNS + v * LANES,
                          row_of_tiles(ctx->head_products + panel * tile_count, row - rows.begin)[v]);
            const row_location location = ctx->locations[row];
            const rope_angles angles = angles_of_row(ctx, layer, row);
            if (is_key && !layer->v.out_features)
                store_key_as_value(ctx, layer, location, head, head_row);
            if (current->head_norm)
                rms_norm(head_row, current->head_norm, head_dim, (float)net->epsilon, head_row);
            if (is_query) {
                float *query = ctx->queries + (first_query + row * heads_per_kv) * head_dim;
                apply_rope(&angles, dim, head_row, task_width, query_scale, query + dim);
                if (transform)
                    transform_query(transform, query, head_dim);
                continue;
            }
            const kv_head_view kv = view_kv_head(net, ctx->cache, layer, location.slot, head);
            if (is_key) {
                apply_rope(&angles, dim, head_row, task_width, /*scale=*/1, head_row);
                if (transform)
                    transform_key(layer, transform, location.position, head_row);
                store_key(&kv, location.position, dim, head_row, task_width);
            } else {
                if (transform)
                    mix_channels(head_row, head_dim);
                store_value(&kv, location.position, dim, head_row, task_width);
            }
        }
    }
}

#endif
