/* The Gated DeltaNet layer, the linear attention of Qwen3-Next and its successors. Queries, keys and values pass
 * through a causal convolution and SiLU. Each value head then updates its state S [key_dim, value_dim] for each token:
 *
 *   update = beta * (value - decay * S^T key)
 *   S      = decay * S + key update^T
 *   output = S^T query
 *
 * S is stored as *panels* of columns, [value_dim / PANEL_COLUMNS, key_dim, PANEL_COLUMNS]. The columns are independent,
 * so a panel stays in the L1 cache while several tokens update it. Prefill uses this same recurrence instead of the
 * chunked algorithm. That costs little beside the matmuls, and makes prefill bit-identical to decoding.
 *
 * A state cannot be rolled back when draft tokens are rejected. So the cached state lags behind the sequence, and a
 * ring buffer keeps the inputs of the later positions, which the next pass replays. See dspark/models/rollback.py.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *segment* is one request's rows in the
 * pass. A *slot* is one request's part of the cache.
 */
#ifndef DSPARK_STEP_LAYERS_DELTA_NET_H
#define DSPARK_STEP_LAYERS_DELTA_NET_H

#include <math.h>
#include <string.h>

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/matmul.h"
#include "../matmul/quantize_activations.h"
#include "../matmul/tile.h"
#include "../matmul/weight_layout.h"
#include "../scalar_math.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../simd/sums.h"
#include "../simd/vector_math.h"
#include "../stages/context.h"
#include "../stages/hadamard_rotation.h"
#include "../stages/input_norm.h"
#include "../stages/parallel_matmul.h"
#include "../stages/tasks.h"
#include "../step.h"
#include "../threads/work_stealing.h"
#include "attention.h"

/* Compute the columns `part` of `ctx->projected`, which is | qkv | b | a | z |. Beta follows from b, the decay from a,
 * and the output gate from z. A matrix is skipped if its Hadamard rotation differs from that of the current input. */
static void project_delta_columns(const thread_context *ctx, range part)
{
    const delta_layer *delta = &current_layer(ctx)->delta;
    const delta_columns columns = delta_columns_of(delta);
    const projection projections[] = {{&delta->qkv, NULL, 0},
                                      {&delta->b, NULL, columns.b},
                                      {&delta->a, NULL, columns.a},
                                      {&delta->z, NULL, columns.z}};
    const int input_is_rotated = is_rotated(ctx->norm.consumers[0]);
    const int64_t first_column = part.begin + thread_share(ctx, part.end - part.begin, PANEL_COLUMNS).begin;
    const projection *current = projection_at(projections, /*count=*/4, first_column);
    const activations normed = normed_input(ctx, panel_at(current->weight, first_column - current->first_column));
    task_iterator tasks = MATMUL_TASKS(part.end - part.begin, PANEL_COLUMNS, ctx->pass->rows, ctx->net->hidden_size);
    EACH_TILE(ctx, tasks, column_in_part, row, row_count) {
        const int64_t column = part.begin + column_in_part;
        current = projection_at(projections, /*count=*/4, column);
        if (is_rotated(current->weight) != input_is_rotated)
            continue;
        float *out = ctx->projected + row * columns.width + column;
        output_tile y;
        prefetch_for_write(out, row_count, 4 * columns.width);
        matmul_tile(current->weight, column - current->first_column, &normed, row, (int)row_count, y);
        for (int r = 0; r < row_count; r++)
            EACH_VECTOR(v)
                store(out + r * columns.width + v * LANES, y[r][v]);
    }
}

/* Stage: compute the projections qkv and z, and also b and a unless qkv has a Hadamard rotation. */
static void delta_net_input_projection(const thread_context *ctx)
{
    project_delta_columns(ctx, (range){0, delta_columns_of(&current_layer(ctx)->delta).width});
}

/* Stage: compute only the projections b and a. */
static void delta_net_b_a_projection(const thread_context *ctx)
{
    const delta_columns columns = delta_columns_of(&current_layer(ctx)->delta);
    project_delta_columns(ctx, (range){columns.b, columns.z});
}

/* Compute qkv, b, a and z into `ctx->projected`. A Hadamard rotation never covers b and a, which then need a stage with
 * the unrotated input. */
static void run_delta_net_projections(thread_context *ctx, const decoder_layer *layer)
{
    const delta_layer *delta = &layer->delta;
    const float *norm = layer->input_norm;
    const int64_t rows = ctx->pass->rows;
    if (is_rotated(&delta->qkv)) {
        run_stage_with_norm(ctx, delta_net_input_projection,
                            (norm_request){norm, rows, .consumers = {&delta->qkv, &delta->z}});
        run_stage_with_norm(ctx, delta_net_b_a_projection,
                            (norm_request){norm, rows, .consumers = {&delta->b, &delta->a}});
    } else {
        run_stage_with_norm(ctx, delta_net_input_projection,
                            (norm_request){norm, rows, .consumers = {&delta->qkv, &delta->z, &delta->b, &delta->a}});
    }
}

/* The projections of one position: the qkv channels before the convolution, and one `b` and `a` for each value head. */
typedef struct {
    float *channels, *b, *a;
} delta_inputs;

/* Return a position's entry in the slot's ring buffer. */
INLINE delta_inputs cached_delta_inputs(const thread_context *ctx, int64_t slot, int64_t position)
{
    const delta_layer *delta = &current_layer(ctx)->delta;
    const int64_t row =
        (slot * ctx->cache->delta_ring_rows + position % ctx->cache->delta_ring_rows) * ctx->net->delta.layers;
    float *channels =
        ctx->cache->delta_inputs + (row + delta->cache_index) * (delta->qkv.out_features + 2 * delta->b.out_features);
    return (delta_inputs){channels, channels + delta->qkv.out_features,
                          channels + delta->qkv.out_features + delta->b.out_features};
}

/* Return a position's projections, from this pass if it is new, and otherwise from the ring buffer. */
INLINE delta_inputs delta_inputs_at(const thread_context *ctx, const segment *seg, int64_t position)
{
    if (position < seg->start_position)
        return cached_delta_inputs(ctx, seg->slot, position);
    const delta_columns columns = delta_columns_of(&current_layer(ctx)->delta);
    float *channels = ctx->projected + (seg->first_row + position - seg->start_position) * columns.width;
    return (delta_inputs){channels, channels + columns.b, channels + columns.a};
}

/* Apply the depthwise convolution and SiLU to `count` channels. `window` points at the channels of the last
 * `kernel_size` positions, oldest first, with NULL for positions before the start of the sequence. */
static void causal_conv_silu(const delta_layer *delta, const float *const *window, int64_t kernel_size,
                             int64_t first_channel, int64_t count, float *out)
{
    for (int64_t i = first_channel; i < first_channel + count; i += LANES) {
        vec_f32 sum = {0};
        for (int64_t t = 0; t < kernel_size; t++)
            if (window[t])
                sum = fmadd(load(window[t] + i), load(delta->convolution + t * delta->qkv.out_features + i), sum);
        store(out + i - first_channel, silu(sum));
    }
}

/* Scale `x` to the Euclidean norm `length`. */
INLINE void l2_normalize(float *x, int64_t count, float length)
{
    const float scale = length / sqrtf(dot(x, x, count) + 1e-6f);
    for (int64_t i = 0; i < count; i += LANES)
        store(x + i, load(x + i) * scale);
}

/* The operands of one token for one head. The head's output overwrites `value`. */
typedef struct {
    float *query, *key, *value;
    float decay, beta, query_dot_key;
} delta_row;

/* Compute the operands of one position and value head. Their vectors are stored in `buffer`. */
static delta_row prepare_delta_row(const thread_context *ctx, const segment *seg, int64_t position, int64_t head,
                                   float *buffer)
{
    const delta_sizes *sizes = &ctx->net->delta;
    const delta_layer *delta = &current_layer(ctx)->delta;
    const int64_t key_head = sizes->tiled ? head % sizes->key_heads : head / (sizes->value_heads / sizes->key_heads);
    const int64_t key_channels = sizes->key_heads * sizes->key_dim;
    const float *window[MAX_CONV_KERNEL_SIZE];
    for (int64_t t = 0, source_position = position - sizes->kernel_size + 1; t < sizes->kernel_size;
         t++, source_position++)
        window[t] = source_position < 0 ? NULL : delta_inputs_at(ctx, seg, source_position).channels;
    delta_row row = {.query = buffer, .key = buffer + sizes->key_dim, .value = buffer + 2 * sizes->key_dim};
    causal_conv_silu(delta, window, sizes->kernel_size, key_head * sizes->key_dim, sizes->key_dim, row.query);
    causal_conv_silu(delta, window, sizes->kernel_size, key_channels + key_head * sizes->key_dim, sizes->key_dim,
                     row.key);
    causal_conv_silu(delta, window, sizes->kernel_size, 2 * key_channels + head * sizes->value_dim, sizes->value_dim,
                     row.value);
    l2_normalize(row.query, sizes->key_dim, 1 / sqrtf((float)sizes->key_dim));
    l2_normalize(row.key, sizes->key_dim, /*length=*/1);
    const delta_inputs inputs = delta_inputs_at(ctx, seg, position);
    /* The decay is exp(-exp(A_log) * softplus(a + dt_bias)), and beta is sigmoid(b). */
    const float a = inputs.a[head] + delta->dt[head];
    const float log_decay = delta->decay[head] * (a > 20 ? a : portable_log1pf(portable_expf(a)));
    row.decay = log_decay < MIN_EXP_ARGUMENT ? 0 : portable_expf(log_decay);
    row.beta = 1 / (1 + portable_expf(-inputs.b[head]));
    row.query_dot_key = dot(row.query, row.key, sizes->key_dim);
    return row;
}

/* Apply one token to one panel of the state, and replace that panel's columns of `value` by the output. `new_state` may
 * equal `old_state`, or be NULL if nothing will read it. */
static void apply_delta_rule(const delta_row *row, int64_t key_dim, const float *old_state, float *new_state,
                             float *value)
{
    const float *query = row->query;
    const float *key = row->key;
    const vec_f32 decay = broadcast(row->decay);
    vec_f32 state_dot_key[2][2] = {{{0}}};
    vec_f32 state_dot_query[2][2] = {{{0}}};
    vec_f32 update[2];
    /* Even and odd dimensions have separate accumulators, which keeps both FMA units busy. */
    for (int64_t i = 0; i < key_dim; i += 2) {
        UNROLLED for (int odd = 0; odd < 2; odd++) {
            prefetch((const char *)(old_state + (i + odd) * PANEL_COLUMNS) + PREFETCH_DISTANCE, 4 * PANEL_COLUMNS);
            EACH_VECTOR(v) {
                const vec_f32 state = load(old_state + (i + odd) * PANEL_COLUMNS + v * LANES);
                state_dot_key[odd][v] = fmadd(state, broadcast(key[i + odd]), state_dot_key[odd][v]);
                state_dot_query[odd][v] = fmadd(state, broadcast(query[i + odd]), state_dot_query[odd][v]);
            }
        }
    }
    /* The output follows from the old state: decay * S^T query + update * (query . key). */
    EACH_VECTOR(v) {
        update[v] = fmadd(state_dot_key[0][v] + state_dot_key[1][v], -decay, load(value + v * LANES)) * row->beta;
        store(value + v * LANES,
              fmadd(update[v], broadcast(row->query_dot_key), (state_dot_query[0][v] + state_dot_query[1][v]) * decay));
    }
    for (int64_t i = 0; new_state && i < key_dim; i++) {
        const vec_f32 key_element = broadcast(key[i]);
        EACH_VECTOR(v)
            store(new_state + i * PANEL_COLUMNS + v * LANES,
                  fmadd(update[v], key_element, load(old_state + i * PANEL_COLUMNS + v * LANES) * decay));
    }
}

/* Return a tiled value head's index in the order that has each key head's value heads side by side. */
INLINE int64_t grouped_head_index(const delta_sizes *sizes, int64_t head)
{
    const int64_t key_head = head % sizes->key_heads;
    const int64_t index_in_group = head / sizes->key_heads;
    return key_head * (sizes->value_heads / sizes->key_heads) + index_in_group;
}

/* Norm one head's output, gate it with z, and store it as input of the output projection. */
static void finish_delta_head(const thread_context *ctx, int64_t row, int64_t head, float *output)
{
    const decoder_layer *layer = current_layer(ctx);
    const delta_columns columns = delta_columns_of(&layer->delta);
    const int64_t width = ctx->net->delta.value_dim;
    const int64_t sigmoid_gate = ctx->net->delta.sigmoid_gate;
    const float *gate = ctx->projected + row * columns.width + columns.z + head * width;
    const activations attention_output = outputs_for(&ctx->attention_output, &layer->out);
    rms_norm(output, layer->delta.norm, width, (float)ctx->net->epsilon, output);
    for (int64_t i = 0; i < width; i += LANES)
        store(output + i, load(output + i) * (sigmoid_gate ? sigmoid(load(gate + i)) : silu(load(gate + i))));
    const int64_t output_head = layer->delta.groups_value_heads ? grouped_head_index(&ctx->net->delta, head) : head;
    quantize_row(&attention_output, row, output_head * width, output, width);
}

/* Run one value head over a segment's replayed and new positions.
 *
 * Positions before `state_position_after` update the cached state. Later ones may be rolled back, and update this
 * thread's scratch copy. So the cached state is read and written once, with any number of draft tokens. */
static void run_head_recurrence(const thread_context *ctx, const segment *seg, int64_t head)
{
    const delta_sizes *sizes = &ctx->net->delta;
    const int64_t state_floats = sizes->key_dim * sizes->value_dim;
    const int64_t end = seg->start_position + seg->row_count;
    const int64_t state_index =
        (seg->slot * sizes->layers + current_layer(ctx)->delta.cache_index) * sizes->value_heads + head;
    float *const cached_state = ctx->cache->delta_states + state_index * state_floats;
    if (!seg->state_position_before)
        memset(cached_state, 0, (size_t)state_floats * sizeof(float));
    for (int64_t first_position = seg->state_position_before; first_position < end; first_position += DELTA_ROWS) {
        const int64_t count = min_i64(DELTA_ROWS, end - first_position);
        delta_row rows[DELTA_ROWS];
        for (int64_t r = 0; r < count; r++)
            rows[r] = prepare_delta_row(ctx, seg, first_position + r, head,
                                        ctx->delta_rows + r * (2 * sizes->key_dim + sizes->value_dim));
        for (int64_t column = 0; column < sizes->value_dim; column += PANEL_COLUMNS)
            for (int64_t r = 0, position = first_position; r < count; r++, position++) {
                float *const scratch_panel = ctx->delta_state + column * sizes->key_dim;
                float *const cached_panel = cached_state + column * sizes->key_dim;
                const float *old_state = position <= seg->state_position_after ? cached_panel : scratch_panel;
                float *new_state = NULL;
                if (position < seg->state_position_after)
                    new_state = cached_panel;
                else if (position + 1 < end)
                    new_state = scratch_panel;
                apply_delta_rule(rows + r, sizes->key_dim, old_state, new_state, rows[r].value + column);
            }
        /* Replayed positions need no output. */
        for (int64_t r = max_i64(0, seg->start_position - first_position); r < count; r++)
            finish_delta_head(ctx, seg->first_row + first_position + r - seg->start_position, head, rows[r].value);
    }
}

/* Stage: run the recurrence into `ctx->attention_output`. A task is one value head of one segment. */
static void delta_net_recurrence(const thread_context *ctx)
{
    const int64_t heads = ctx->net->delta.value_heads;
    EACH_TASK(ctx, i, ctx->pass->segment_count * heads, /*step=*/1, /*claim_limit=*/1)
        run_head_recurrence(ctx, ctx->pass->segments + i / heads, i % heads);
    prefetch_next_matmul(ctx, &current_layer(ctx)->out, PANEL_COLUMNS);
}

/* Stage: copy the projections that the next pass may need into the ring buffer. This overwrites older entries, so it
 * must follow `delta_net_recurrence`. */
static void store_delta_inputs(const thread_context *ctx)
{
    const delta_layer *delta = &current_layer(ctx)->delta;
    const range channels = thread_share(ctx, delta->qkv.out_features, BLOCK);
    const range heads = thread_share(ctx, delta->b.out_features, delta->b.out_features);
    for (const segment *seg = ctx->pass->segments; seg < ctx->pass->segments + ctx->pass->segment_count; seg++)
        for (int64_t position =
                 max_i64(seg->start_position, seg->state_position_after - ctx->net->delta.kernel_size + 1);
             position < seg->start_position + seg->row_count; position++) {
            const delta_inputs src = delta_inputs_at(ctx, seg, position);
            const delta_inputs dst = cached_delta_inputs(ctx, seg->slot, position);
            copy_range(dst.channels, src.channels, channels);
            copy_range(dst.b, src.b, heads);
            copy_range(dst.a, src.a, heads);
        }
}

/* Stage: run `store_delta_inputs` and the output projection together, which saves a barrier. */
static void store_delta_inputs_and_project_output(const thread_context *ctx)
{
    store_delta_inputs(ctx);
    attention_output_projection(ctx);
}

/* Return the thread count for the recurrence, from the size of the states that the rows go through. */
INLINE int threads_for_delta_net(const thread_context *ctx)
{
    const delta_sizes *sizes = &ctx->net->delta;
    return threads_for_bytes(ctx->max_threads,
                             4 * ctx->pass->rows * sizes->value_heads * sizes->key_dim * sizes->value_dim);
}

#endif
