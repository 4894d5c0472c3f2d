/* Applies RMSNorm to a sublayer's input and quantises it for the matmul that follows.
 *
 * The driving thread describes the norm with `prepare_normed_input`, and the matmul's stage gets the result from
 * `normed_input`. Many rows are normed in parallel, in a stage of their own. Up to one tile, as in decoding, every
 * thread norms all rows for itself, which is faster than another barrier.
 */
#include "member.h"

/* Norm and quantise some rows into `out`, as `ctx->norm` asks. `float_output` may be NULL. */
static void norm_rows(const thread_context *ctx, range rows, float *float_output, const activations *out)
{
    const int64_t width = ctx->net->hidden_size;
    for (int64_t r = rows.begin; r < rows.end; r++) {
        float *normed = float_output ? float_output + r * width : ctx->row_buffer;
        const float *x = sublayer_input(ctx, ctx->norm.row_indices ? ctx->norm.row_indices[r] : r);
        if (ctx->norm.weight)
            rms_norm(x, ctx->norm.weight, width, (float)ctx->net->epsilon, normed);
        else if (float_output)
            memcpy(normed, x, (size_t)width * 4);
        quantize_row(out, r, 0, ctx->norm.weight ? normed : x, width);
    }
    store_super_scales(out, rows.begin, rows.end);
}

/* Stage: norm and quantise all requested rows into `ctx->normed`. */
static void norm_all_rows(const thread_context *ctx)
{
    const activations out = inputs_for(&ctx->normed, ctx->norm.consumers);
    EACH_TASK(ctx, row, ctx->norm.row_count, TILE_ROWS, NO_CLAIM_LIMIT)
        norm_rows(ctx, (range){row, min_i64(row + TILE_ROWS, ctx->norm.row_count)}, ctx->norm.float_output, &out);
}

/* Return the normed input of the current stage. If this thread computes it now, it prefetches `first_weights`
 * meanwhile. */
static activations normed_input(const thread_context *ctx, const char *first_weights)
{
    if (ctx->norm.row_count > TILE_ROWS)
        return ctx->normed;
    weight_prefetcher prefetcher = start_prefetcher(first_weights);
    activations out = inputs_for(&ctx->local_normed, ctx->norm.consumers);
    out.prefetcher = &prefetcher;
    /* Only thread 0 writes the shared fp32 copy. */
    norm_rows(ctx, (range){0, ctx->norm.row_count}, ctx->thread_index ? NULL : ctx->norm.float_output, &out);
    out.prefetcher = NULL;
    return out;
}

/* The RoPE angles of one token, for the first `count` dimensions of a head. */
typedef struct {
    const float *cosine, *sine;
    int64_t count;
} rope_angles;

INLINE rope_angles angles_of_position(const decoder_layer *layer, int64_t position)
{
    const int64_t offset = position * layer->rotary_dim;
    return layer->rotary_dim ? (rope_angles){layer->cosine + offset, layer->sine + offset, layer->rotary_dim}
                             : (rope_angles){0};
}

/* Return the angles of a row of the pass. With M-RoPE, they no longer follow from its position after an image. */
INLINE rope_angles angles_of_row(const thread_context *ctx, const decoder_layer *layer, int64_t row)
{
    const image_inputs *images = ctx->pass->images;
    if (images && images->cosine)
        return (rope_angles){images->cosine + row * layer->rotary_dim, images->sine + row * layer->rotary_dim,
                             layer->rotary_dim};
    return angles_of_position(layer, ctx->locations[row].position);
}

/* Rotate `count` elements of a head, which begin at its dimension `first_dim`, and multiply them by `scale`. Dimensions
 * beyond the rotary ones are only scaled. `out` may be `x`. */
static void apply_rope(const rope_angles *angles, int64_t first_dim, const float *x, int64_t count, float scale,
                       float *out)
{
    int64_t i = 0;
    for (; i < min_i64(count, angles->count - first_dim); i += LANES) {
        const vec_f32 cosine = load(angles->cosine + first_dim + i);
        const vec_f32 sine = load(angles->sine + first_dim + i);
        store(out + i, fmadd(load(x + i), cosine, swap_lane_pairs(load(x + i)) * sine) * scale);
    }
    for (; i < count; i += LANES)
        store(out + i, load(x + i) * scale);
}

/* Prefetch the cache lines to which these rows' keys or values will be written. Consecutive keys share their lines, so
 * the first row is enough for them. */
INLINE void prefetch_kv_for_write(const thread_context *ctx, int is_key, range rows, int64_t head, int64_t first_dim,
                                  int64_t count)
{
    for (const row_location *location = ctx->locations + rows.begin;
         location < ctx->locations + (is_key ? rows.begin + 1 : rows.end); location++) {
        const kv_head_view kv =
            view_kv_head(ctx->net, ctx->cache, ctx->net->layers + ctx->layer_index, location->slot, head);
        if (kv.row_major)
            prefetch_for_write(row_major_address(&kv, is_key ? kv.keys : kv.values, location->position, first_dim),
                               count * element_size(kv.format) / 64, 64);
        else
            is_key ? prefetch_key_for_write(&kv, location->position, first_dim, count)
                   : prefetch_value_for_write(&kv, location->position, first_dim, count);
    }
}

/* One of several matrices with the same input, whose output features a stage treats as one concatenated range. */
typedef struct {
    const matrix *weight;
    const float *head_norm; /* the RMSNorm weight for each head of its output, or NULL */
    int64_t first_column;   /* where its output features begin in that range */
} projection;

/* Return which of the Q, K and V projections a column belongs to. */
INLINE const projection *projection_at(const projection *const projections[3], int64_t column)
{
    if (column >= projections[2]->first_column)
        return projections[2];
    return column >= projections[1]->first_column ? projections[1] : projections[0];
}

/* Store a key, before its norm and RoPE, as the value of a layer without a V matrix. This undoes the pairing of the
 * dimensions for RoPE, which values do not have. */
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
    store_value(&kv, location.position, 0, value, layer->head_dim);
}

/* Stage: compute the queries, and store the keys and values. A pass that only fills the cache from taps has no
 * queries. */
static void qkv_projection(const thread_context *ctx)
{
    const network *net = ctx->net;
    const decoder_layer *layer = net->layers + ctx->layer_index;
    const int64_t head_dim = layer->head_dim;
    const int64_t heads_per_kv = net->heads / layer->kv_heads;
    const int64_t total_rows = ctx->pass->rows;
    const projection queries = {&layer->q, layer->q_norm, 0};
    const projection keys = {&layer->k, layer->k_norm, ctx->tap_inputs ? 0 : layer->q.out_features};
    const projection values = {&layer->v, layer->v_norm, keys.first_column + layer->k.out_features};
    /* A norm or an integer scale needs the whole head in one task. Otherwise a task is one panel. */
    const int needs_whole_heads =
        layer->q_norm || layer->v_norm || !layer->v.out_features || ctx->cache->scales || ctx->cache->is_int16;
    const int64_t task_width = needs_whole_heads ? head_dim : PANEL_COLUMNS;
    const float query_scale = (float)layer->query_scale / sqrtf((float)head_dim);
    const projection *const projections[] = {&queries, &keys, &values};
    const int64_t total_columns = values.first_column + layer->v.out_features;
    const int64_t first_column = thread_share(ctx, total_columns, task_width).begin;
    const projection *current = projection_at(projections, first_column);
    const activations normed = normed_input(ctx, panel_at(current->weight, first_column - current->first_column));
    EACH_TILE(ctx, tasks, column, row, row_count,
              MATMUL_TASKS(total_columns, task_width, total_rows, net->hidden_size)) {
        current = projection_at(projections, column);
        const int64_t output = column - current->first_column;
        const int64_t head = output / head_dim;
        const int64_t dim = output % head_dim;
        const int64_t first_query = head / heads_per_kv * total_rows * heads_per_kv + head % heads_per_kv;
        _Alignas(64) float head_rows[TILE_ROWS][MAX_HEAD_DIM];
        if (current == &queries)
            prefetch_for_write(ctx->queries + (first_query + row * heads_per_kv) * head_dim + dim, row_count,
                               4 * heads_per_kv * head_dim);
        else
            prefetch_kv_for_write(ctx, current == &keys, (range){row, row + row_count}, head, dim, task_width);
        /* Project this tile's rows. */
        for (int64_t i = 0; i < task_width; i += PANEL_COLUMNS) {
            output_tile y;
            matmul_tile(current->weight, output + i, &normed, row, (int)row_count, y);
            for (int r = 0; r < row_count; r++)
                EACH_VECTOR(v)
                    store(head_rows[r] + i + v * LANES, y[r][v]);
        }
        /* Norm, rotate and store each of them. */
        for (int r = 0; r < row_count; r++) {
            const row_location location = ctx->locations[row + r];
            const rope_angles angles = angles_of_row(ctx, layer, row + r);
            if (current == &keys && !layer->v.out_features)
                store_key_as_value(ctx, layer, location, head, head_rows[r]);
            if (current->head_norm)
                rms_norm(head_rows[r], current->head_norm, head_dim, (float)net->epsilon, head_rows[r]);
            if (current == &queries) {
                float *query = ctx->queries + (first_query + (row + r) * heads_per_kv) * head_dim;
                apply_rope(&angles, dim, head_rows[r], task_width, query_scale, query + dim);
                continue;
            }
            const kv_head_view kv = view_kv_head(net, ctx->cache, layer, location.slot, head);
            if (current == &keys) {
                apply_rope(&angles, dim, head_rows[r], task_width, 1, head_rows[r]);
                store_key(&kv, location.position, dim, head_rows[r], task_width);
            } else {
                store_value(&kv, location.position, dim, head_rows[r], task_width);
            }
        }
    }
}

/* Stage: compute the logits of attention's output gate into `ctx->projected`. */
static void attention_gate_projection(const thread_context *ctx)
{
    const matrix *gate = &ctx->net->layers[ctx->layer_index].attention_gate;
    const activations normed = normed_input(ctx, first_panel(ctx, gate, PANEL_COLUMNS));
    matmul(ctx, gate, &normed, ctx->pass->rows, NULL, 1, ctx->projected);
}

/* Return the attention mask of a row, as a range of positions. `row` counts from the start of the segment. */
INLINE range visible_positions(const thread_context *ctx, const segment *seg, int64_t row)
{
    const decoder_layer *layer = ctx->net->layers + ctx->layer_index;
    const int64_t end = seg->start_position + (ctx->net->non_causal ? seg->row_count : row + 1);
    range visible = {layer->window && end > layer->window ? end - layer->window : 0, end};
    /* An image token also sees the rest of its image. The sliding window still counts back from the token itself. */
    if (ctx->pass->images && layer->bidirectional_images)
        visible.end = max_i64(end, ctx->pass->images->image_ends[seg->first_row + row]);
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
    const decoder_layer *layer = ctx->net->layers + ctx->layer_index;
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

/* Run the attention kernel on one split. Return the queries that see any of it; only those get a partial in `out`. */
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
    __typeof__(attend_floats) *const attend = batch->kv.format == FORMAT_KV_INT16  ? attend_int16
                                              : batch->kv.format == FORMAT_KV_INT8 ? attend_int8
                                                                                   : attend_floats;
    if (active.begin < active.end)
        attend(&batch->kv, batch->queries + active.begin * batch->kv.head_dim, (int)(active.end - active.begin),
               visible + active.begin, batch->sinks + active.begin, ctx->attention_scores, out + active.begin,
               prefetcher);
    return active;
}

/* Normalise a query's merged partial, apply the sigmoid gate if there is one, and pass it on to the output
 * projection. */
static void finish_query(const thread_context *ctx, int64_t row, int64_t head, float sink, attention_partial *merged,
                         const activations *attention_output)
{
    const decoder_layer *layer = ctx->net->layers + ctx->layer_index;
    const int64_t head_dim = layer->head_dim;
    const int64_t gate_width = layer->attention_gate.out_features;
    const float *gate = ctx->projected + row * gate_width + head * head_dim;
    normalize_partial(merged, sink, head_dim);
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

/* Compute one split of a batch whose splits several threads share. Their partials are [splits, queries], from index
 * `first_partial` on. The thread that finishes last merges them, which is faster than another stage. */
static void attend_shared_split(const thread_context *ctx, const query_batch *batch, range splits, int64_t split,
                                int64_t first_partial, const activations *attention_output,
                                weight_prefetcher *prefetcher)
{
    const int64_t head_dim = batch->kv.head_dim;
#define PARTIAL(split, q)                                                                                              \
    partial_at(ctx->partials, first_partial + ((split) - splits.begin) * batch->count + (q), head_dim)
    attention_partial *out[MAX_QUERY_BATCH];
    for (int q = 0; q < batch->count; q++)
        out[q] = PARTIAL(split, q);
    attend_split(ctx, batch, split, out, prefetcher);
    if (atomic_fetch_add_explicit(ctx->splits_done + first_partial, 1, memory_order_acq_rel) + 1 <
        splits.end - splits.begin)
        return;
    atomic_store_explicit(ctx->splits_done + first_partial, 0, memory_order_relaxed);
    for (int q = 0; q < batch->count; q++) {
        const range visible = splits_of(batch->visible[q]);
        attention_partial *merged =
            memcpy(ctx->local_partials, PARTIAL(visible.begin, q), (size_t)partial_bytes(head_dim));
        for (int64_t next = visible.begin + 1; next < visible.end; next++)
            merge_partial(merged, PARTIAL(next, q), head_dim);
        finish_query(ctx, batch->rows[q], batch->heads[q], batch->sinks[q], merged, attention_output);
    }
#undef PARTIAL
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
    const int64_t kv_heads = ctx->net->layers[ctx->layer_index].kv_heads;
    attention_plan plan = {
        splits_of((range){visible_positions(ctx, seg, 0).begin, seg->start_position + seg->row_count}),
        .query_count = ctx->net->heads / kv_heads * seg->row_count};
    plan.parallel_splits = seg->row_count <= MAX_DECODE_ROWS ? plan.splits.end - plan.splits.begin : 1;
    const int64_t tasks_per_batch = ctx->pass->segment_count * kv_heads * plan.parallel_splits;
    /* Start with one tile per batch. With several splits, use larger batches as far as the load still balances. */
    plan.batch_count = round_up(plan.query_count, TILE_ROWS) / TILE_ROWS;
    if (plan.splits.end - plan.splits.begin > 1) {
        const int64_t batches_for_balance =
            round_up(TASKS_PER_THREAD * ctx->thread_count, tasks_per_batch) / tasks_per_batch;
        plan.batch_count = max_i64(round_up(plan.query_count, MAX_QUERY_BATCH) / MAX_QUERY_BATCH,
                                   min_i64(plan.batch_count, batches_for_balance));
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
    const matrix *out_projection = &ctx->net->layers[ctx->layer_index].out;
    const activations attention_output = INPUTS_FOR(&ctx->attention_output, out_projection);
    weight_prefetcher prefetcher = start_prefetcher(first_panel(ctx, out_projection, PANEL_COLUMNS));
    const segment *seg = ctx->pass->segments;
    attention_plan plan = plan_attention(ctx, seg);
    int64_t task_count = plan.task_count;
    int64_t tasks_before = 0;
    int64_t partials_before = 0;
    for (int64_t i = 1; i < ctx->pass->segment_count; i++)
        task_count += plan_attention(ctx, seg + i).task_count;
    EACH_TASK(ctx, task, task_count, 1, 1) {
        /* Move to the segment that holds this task. A stolen task may be in an earlier one. */
        for (; task >= tasks_before + plan.task_count; plan = plan_attention(ctx, ++seg)) {
            tasks_before += plan.task_count;
            partials_before += plan.partial_count;
        }
        for (; task < tasks_before; tasks_before -= plan.task_count, partials_before -= plan.partial_count)
            plan = plan_attention(ctx, --seg);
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

INLINE vec_f32 sigmoid(vec_f32 x) { return 1.0f / (vec_exp(-x) + 1.0f); }
INLINE vec_f32 silu(vec_f32 x) { return x / (vec_exp(-x) + 1.0f); }

/* Return GELU's tanh approximation, using (1 + tanh u) / 2 = 1 / (1 + exp(-2u)). Far below zero, the result is exactly
 * zero instead of a slow subnormal number. */
INLINE vec_f32 gelu(vec_f32 x)
{
    const vec_f32 twice_u = x * fmadd(x * x, broadcast(0.044715f), broadcast(1.0f)) * 1.59576912f; /* 2 sqrt(2 / pi) */
    return (vec_f32)((vec_i32)x & ~(twice_u < MIN_EXP_ARGUMENT)) / (vec_exp(-twice_u) + 1.0f);
}

/* Stage: compute activation(gate(x)) * up(x) into `ctx->intermediate`. A task is BLOCK columns wide, so that it can
 * quantise its own output. */
static void ffn_gate_up(const thread_context *ctx)
{
    const decoder_layer *layer = ctx->net->layers + ctx->layer_index;
    const activations normed = normed_input(ctx, first_panel(ctx, &layer->gate, BLOCK));
    const activations intermediate = INPUTS_FOR(&ctx->intermediate, &layer->down);
    const int64_t uses_gelu = ctx->net->gelu;
    EACH_TILE(ctx, tasks, column, row, row_count,
              MATMUL_TASKS(layer->gate.out_features, BLOCK, ctx->pass->rows, ctx->net->hidden_size)) {
        _Alignas(64) float block[TILE_ROWS][BLOCK];
        prefetch_tile_for_write(&intermediate, row, column, row_count);
        for (int i = 0; i < BLOCK; i += PANEL_COLUMNS) {
            output_tile gate, up;
            matmul_tile(&layer->gate, column + i, &normed, row, (int)row_count, gate);
            matmul_tile(&layer->up, column + i, &normed, row, (int)row_count, up);
            for (int r = 0; r < row_count; r++)
                EACH_VECTOR(v)
                    store(block[r] + i + v * LANES, (uses_gelu ? gelu(gate[r][v]) : silu(gate[r][v])) * up[r][v]);
        }
        if (uses_all_gather(ctx))
            for (int r = 0; r < row_count; r++)
                emit_activations(ctx, &intermediate, row + r, column, block[r], BLOCK);
        else
            quantize_tile(&intermediate, row, column, (const float *)block, row_count);
    }
    prefetch_next_matmul(ctx, &layer->down, PANEL_COLUMNS);
}

/* Return the sum of the widths of the pass's first `count` taps. */
static int64_t taps_width(const thread_context *ctx, int64_t count)
{
    const network *net = ctx->net;
    int64_t width = 0;
    for (int64_t i = 0; i < count; i++)
        width +=
            net->stream_count && ctx->pass->tap_layers[i] >= net->layer_count ? streams_width(net) : net->hidden_size;
    return width;
}

/* Stage: write the current hidden state to tap `ctx->tap_index`, in bf16. A layer's tap is the input of whatever
 * follows that layer. The final tap is the residual stream after the last norm, or all streams before the last
 * mixer. */
static void write_tap(const thread_context *ctx)
{
    const int is_last = ctx->layer_index == ctx->net->layer_count;
    const int64_t first_column = taps_width(ctx, ctx->tap_index);
    const int64_t width = taps_width(ctx, ctx->tap_index + 1) - first_column;
    const int64_t row_width = taps_width(ctx, ctx->pass->tap_count);
    EACH_PASS_ROW(ctx, row) {
        const float *x = sublayer_input(ctx, row);
        if (is_last && ctx->net->stream_count) {
            x = ctx->streams.values + row * width;
        } else if (is_last) {
            rms_norm(x, ctx->net->norm, width, (float)ctx->net->epsilon, ctx->row_buffer);
            x = ctx->row_buffer;
        }
        /* Round to bf16, with ties to even. A NaN gets its quiet bit, so that truncation cannot make it infinite. */
        for (int64_t i = 0; i < width; i += LANES) {
            const vec_i32 bits = (vec_i32)load(x + i);
            const vec_i32 is_nan = (bits & 0x7fffffff) > 0x7f800000;
            const vec_i32 rounded = (bits & ~is_nan) + 0x7fff + ((bits >> 16) & 1);
            store_i16(ctx->pass->taps + row * row_width + first_column + i,
                      (rounded | ((bits | 0x400000) & is_nan)) >> 16);
        }
    }
}

/* Compute a sublayer's last matmul, normally fused with the addition: residual += residual_scale * (x @ weight^T).
 *
 * If an all-gather or an output norm must come first, the product goes to a buffer instead, and `merge_gathered_shards`
 * or `norm_and_add_to_residual` adds it in a later stage. */
static void matmul_into_residual(const thread_context *ctx, const matrix *weight, const activations *x)
{
    if (ctx->pass->group)
        matmul(ctx, weight, x, ctx->pass->rows, NULL, 1, shard_row(ctx, ctx->pass->group->rank, 0));
    else if (ctx->output_norm)
        matmul(ctx, weight, x, ctx->pass->rows, NULL, 1, ctx->sublayer_output);
    else
        matmul(ctx, weight, x, ctx->pass->rows, ctx->residual, (float)ctx->net->residual_scale, ctx->residual);
}

/* Compute x += scale * addend. */
INLINE void add_scaled(float *x, const float *addend, float scale, int64_t count)
{
    for (int64_t i = 0; i < count; i += LANES)
        store(x + i, fmadd(load(addend + i), broadcast(scale), load(x + i)));
}

/* Stage: move the gathered shards of all ranks to where a single rank would have written these values. */
static void merge_gathered_shards(const thread_context *ctx)
{
    const decoder_layer *layer = ctx->net->layers + ctx->layer_index;
    const activations next_input = ctx->sharded_tensor == SHARDED_HEADS
                                       ? INPUTS_FOR(&ctx->attention_output, &layer->out)
                                       : INPUTS_FOR(&ctx->intermediate, &layer->down);
    EACH_TASK(ctx, first_row, ctx->pass->rows, TILE_ROWS, NO_CLAIM_LIMIT)
        for (int64_t row = first_row; row < min_i64(first_row + TILE_ROWS, ctx->pass->rows); row++)
            for (int64_t rank = 0; rank < ctx->pass->group->size; rank++) {
                const range columns = shard_columns(ctx->pass->group, ctx->sharded_tensor, rank);
                const int64_t count = columns.end - columns.begin;
                const int64_t offset = row * ctx->net->hidden_size + columns.begin;
                if (ctx->sharded_tensor != SHARDED_RESIDUAL)
                    quantize_row(&next_input, row, columns.begin, shard_row(ctx, rank, row), count);
                else if (ctx->output_norm)
                    __builtin_memcpy(ctx->sublayer_output + offset, shard_row(ctx, rank, row), (size_t)count * 4);
                else
                    add_scaled(ctx->residual + offset, shard_row(ctx, rank, row), (float)ctx->net->residual_scale,
                               count);
            }
}

/* Stage: compute residual += residual_scale * RMSNorm(sublayer_output), for models with a norm after the sublayer. */
static void norm_and_add_to_residual(const thread_context *ctx)
{
    const int64_t width = ctx->net->hidden_size;
    EACH_PASS_ROW(ctx, row) {
        rms_norm(ctx->sublayer_output + row * width, ctx->output_norm, width, (float)ctx->net->epsilon,
                 ctx->row_buffer);
        add_scaled(ctx->residual + row * width, ctx->row_buffer, (float)ctx->net->residual_scale, width);
    }
}

/* Stage: apply the output projection and add it to the residual stream. Then prefetch whichever matrix comes next. */
static void attention_output_projection(const thread_context *ctx)
{
    const decoder_layer *layer = ctx->net->layers + ctx->layer_index;
    matmul_into_residual(ctx, &layer->out, &ctx->attention_output);
    if (ctx->net->stream_count)
        prefetch_next_matmul(ctx, &layer->ffn_mixer.down, PANEL_COLUMNS);
    else if (ctx->net->expert_count)
        prefetch_next_matmul(ctx, &layer->experts.router, PANEL_COLUMNS);
    else
        prefetch_next_matmul(ctx, &layer->gate, BLOCK);
}

/* Stage: apply the down projection and add it to the residual stream. */
static void ffn_down_and_add(const thread_context *ctx)
{
    matmul_into_residual(ctx, &ctx->net->layers[ctx->layer_index].down, &ctx->intermediate);
}

/* Stage: multiply the residual stream by the layer's `output_scale`. */
static void scale_residual(const thread_context *ctx)
{
    EACH_PASS_ROW(ctx, row)
        for (int64_t i = row * ctx->net->hidden_size; i < (row + 1) * ctx->net->hidden_size; i += LANES)
            store(ctx->residual + i, load(ctx->residual + i) * (float)ctx->net->layers[ctx->layer_index].output_scale);
}

/* Return cap * tanh(x / cap). The term x * 0 keeps a non-finite logit so, or a broken pass would go unnoticed. */
INLINE vec_f32 soft_cap(vec_f32 x, float cap) { return cap - 2 * cap / (vec_exp(x * (2 / cap)) + 1.0f) + x * 0.0f; }

/* Keep the larger logit, and of equal ones the lower token. A NaN counts as infinite, so that it is never lost. */
INLINE void update_argmax(argmax_candidate *best, float logit, int64_t token)
{
    logit = logit == logit ? logit : INFINITY;
    if (logit > best->logit || (logit == best->logit && token < best->token))
        *best = (argmax_candidate){logit, (int32_t)token};
}

/* Stage: compute the logits, and each thread's argmax of its own columns. They are compared while still in registers,
 * because afterwards they are scattered over the caches of all cores. */
static void lm_head(const thread_context *ctx)
{
    const matrix *head = &ctx->net->lm_head;
    const int64_t width = round_up(head->out_features, BLOCK);
    const float scale = (float)ctx->net->logit_scale;
    const float cap = (float)ctx->net->logit_cap;
    const activations normed = normed_input(ctx, first_panel(ctx, head, PANEL_COLUMNS));
    EACH_TILE(ctx, tasks, column, row, row_count,
              MATMUL_TASKS(head->out_features, PANEL_COLUMNS, ctx->pass->logit_count, head->in_features)) {
        output_tile y;
        prefetch_for_write(ctx->pass->logits + row * width + column, row_count, 4 * width);
        matmul_tile(head, column, &normed, row, (int)row_count, y);
        for (int r = 0; r < row_count; r++) {
            float *logits = ctx->pass->logits + (row + r) * width;
            argmax_candidate *best = ctx->argmax_candidates + ctx->thread_index * ctx->pass->logit_count + row + r;
            EACH_VECTOR(v) {
                y[r][v] = cap ? soft_cap(y[r][v] * scale, cap) : y[r][v] * scale;
                store(logits + column + v * LANES, y[r][v]);
            }
            /* Scan the panel only if some lane is not below the best logit so far. A true comparison is -1, and a false
             * one 0. */
            if (ctx->pass->argmax_tokens &&
                !reduce_max_i32((y[r][0] < broadcast(best->logit)) & (y[r][1] < broadcast(best->logit))))
                for (int64_t token = column; token < min_i64(column + PANEL_COLUMNS, ctx->net->vocab_size); token++)
                    update_argmax(best, logits[token], token);
        }
    }
}

/* Stage: initialise the residual stream with each row's token embedding or image embedding. */
static void embed_tokens(const thread_context *ctx)
{
    const int64_t width = ctx->net->hidden_size;
    EACH_PASS_ROW(ctx, row) {
        float *x = ctx->residual + row * width;
        const image_inputs *images = ctx->pass->images;
        if (images && images->image_ends[row]) {
            __builtin_memcpy(x, images->embeddings + row * width, (size_t)width * 4);
            continue;
        }
        /* A negative id means that another rank holds this token's embedding. The ranks sum their rows afterwards. */
        if (ctx->pass->tokens[row] < 0)
            __builtin_memset(x, 0, (size_t)width * 4);
        else
            dequantize_column(&ctx->net->embedding, ctx->pass->tokens[row], x);
        for (int64_t i = 0; i < width; i += LANES)
            store(x + i, load(x + i) * (float)ctx->net->embedding_scale);
    }
}

/* Stage: write concat(RMSNorm(embedding), RMSNorm(previous hidden state)) to `ctx->intermediate`, for each stream. */
static void mtp_norm_inputs(const thread_context *ctx)
{
    const network *net = ctx->net;
    const activations concatenated = INPUTS_FOR(&ctx->intermediate, &net->mtp_projection);
    const int64_t hidden_size = net->hidden_size;
    const int64_t streams = max_i64(1, net->stream_count);
    EACH_PASS_ROW(ctx, row)
        for (int64_t stream = 0; stream < streams; stream++) {
            const int64_t input_row = row * streams + stream;
            const float *const sources[] = {ctx->residual + row * hidden_size,
                                            ctx->pass->mtp_hidden + input_row * hidden_size};
            const float *const norms[] = {net->mtp_embedding_norm, net->mtp_hidden_norm + stream * hidden_size};
            UNROLLED for (int half = 0; half < 2; half++) {
                rms_norm(sources[half], norms[half], hidden_size, (float)net->epsilon, ctx->row_buffer);
                quantize_row(&concatenated, input_row, half * hidden_size, ctx->row_buffer, hidden_size);
            }
        }
}

/* Stage: project the output of `mtp_norm_inputs`. The result replaces the residual stream or streams. */
static void mtp_input_projection(const thread_context *ctx)
{
    float *residual = ctx->net->stream_count ? ctx->streams.values : ctx->residual;
    matmul(ctx, &ctx->net->mtp_projection, &ctx->intermediate, mtp_input_rows(ctx), NULL, 1, residual);
}

/* Stage: convert the target's bf16 taps into the matmul input `ctx->intermediate`. */
static void quantize_taps(const thread_context *ctx)
{
    const matrix *weight = &ctx->tap_inputs->taps_to_hidden;
    const activations taps = INPUTS_FOR(&ctx->intermediate, weight);
    EACH_PASS_ROW(ctx, row)
        for (int64_t first = 0; first < weight->in_features; first += BLOCK) {
            _Alignas(64) float block[BLOCK];
            for (int i = 0; i < BLOCK; i += LANES)
                store(block + i,
                      (vec_f32)(load_u16_as_i32(ctx->tap_inputs->taps + row * weight->in_features + first + i) << 16));
            quantize_row(&taps, row, first, block, BLOCK);
        }
}

/* Stage: project the taps to the drafter's hidden size, into `ctx->residual`. */
static void project_taps(const thread_context *ctx)
{
    matmul(ctx, &ctx->tap_inputs->taps_to_hidden, &ctx->intermediate, ctx->pass->rows, NULL, 1, ctx->residual);
}
