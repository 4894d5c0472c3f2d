/* The mixture-of-experts (MoE) layer. Its steps are:
 *
 *   moe_router               compute each row's logits over the experts
 *   moe_select_experts       take the top-k, and their softmax as routing weights
 *   sort_choices_by_expert   group the rows into one batch per expert, so that its weights are read only once
 *   moe_gate_up, moe_down    run each expert's FFN on its batch, like ggml's mul_mat_id
 *   moe_combine              add the weighted outputs and the shared expert's to the residual stream
 *
 * A *choice* is one pair of a row and a selected expert. Each choice has its own output buffer, and a row's outputs are
 * added in the order of its router logits. So its result is bit-identical with any other rows and any threads.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *row* is one token of the batch. A
 * *tile* is up to TILE_ROWS rows (tokens) that are multiplied at once.
 */
#ifndef DSPARK_STEP_LAYERS_MOE_H
#define DSPARK_STEP_LAYERS_MOE_H

#include <string.h>

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/matmul.h"
#include "../matmul/quantize_activations.h"
#include "../matmul/tile.h"
#include "../matmul/weight_layout.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../simd/sums.h"
#include "../simd/vector_math.h"
#include "../stages/context.h"
#include "../stages/input_norm.h"
#include "../stages/parallel_matmul.h"
#include "../stages/run_stage.h"
#include "../stages/tasks.h"
#include "../step.h"
#include "../threads/work_stealing.h"
#include "ffn.h"

/* Stage: compute the router's logits into `routing.scores`. */
static void moe_router(const thread_context *ctx)
{
    const matrix *router = &current_layer(ctx)->experts.router;
    const activations normed = normed_input(ctx, first_panel(ctx, router, PANEL_COLUMNS));
    matmul(ctx, router, &normed, ctx->pass->rows, /*addend=*/NULL, /*scale=*/1, ctx->routing.scores);
}

/* Write the indices of the `top_k` highest scores, best first, by insertion sort. The lower index wins a tie. */
static void top_k_experts(const float *scores, int64_t count, int64_t top_k, int32_t *experts)
{
    for (int32_t expert = 0; expert < count; expert++) {
        int64_t rank = min_i64(expert, top_k);
        for (; rank && scores[expert] > scores[experts[rank - 1]]; rank--)
            if (rank < top_k)
                experts[rank] = experts[rank - 1];
        if (rank < top_k)
            experts[rank] = expert;
    }
}

/* Stage: select each row's experts, and compute their routing weights. */
static void moe_select_experts(const thread_context *ctx)
{
    const network *net = ctx->net;
    const float *scales = current_layer(ctx)->experts.scales;
    const int64_t top_k = net->active_experts;
    EACH_PASS_ROW(ctx, row) {
        const float *scores = ctx->routing.scores + row * round_up(net->expert_count, BLOCK);
        int32_t *experts = ctx->routing.experts + row * top_k;
        float *weights = ctx->routing.weights + row * top_k;
        float sum_exp = 0;
        top_k_experts(scores, net->expert_count, top_k, experts);
        for (int64_t i = 0; i < top_k; i++)
            weights[i] = scalar_exp(scores[experts[i]] - scores[experts[0]]);
        for (int64_t i = 0; i < (net->softmax_of_all ? net->expert_count : top_k); i++)
            sum_exp += net->softmax_of_all ? scalar_exp(scores[i] - scores[experts[0]]) : weights[i];
        for (int64_t i = 0; i < top_k; i++)
            weights[i] *= (scales ? scales[experts[i]] : 1) / sum_exp;
    }
}

/* Counting-sort the choices by expert, and cut them into batches, on one thread. Another rank's expert is -1. */
static void sort_choices_by_expert(thread_context *ctx)
{
    moe_routing *routing = &ctx->routing;
    const int64_t expert_count = ctx->net->expert_count;
    const int64_t choices = ctx->pass->rows * ctx->net->active_experts;
    const int64_t max_batch_rows = chunk_rows(ctx->net->hidden_size);
    /* `expert_ends` first holds each expert's count, then its start, and after the last loop its end. */
    memset(routing->expert_ends, 0, (size_t)expert_count * sizeof *routing->expert_ends);
    for (int64_t choice = 0; choice < choices; choice++)
        if (routing->experts[choice] >= 0)
            routing->expert_ends[routing->experts[choice]]++;
    routing->batch_count = 0;
    for (int64_t expert = 0, first = 0, intermediate_row = 0; expert < expert_count; expert++) {
        const int64_t end = first + routing->expert_ends[expert];
        routing->expert_ends[expert] = (int32_t)first;
        while (first < end) {
            const int64_t row_count = min_i64(max_batch_rows, end - first);
            routing->batches[routing->batch_count++] = (expert_batch){expert, first, row_count, intermediate_row};
            first += row_count;
            intermediate_row += round_up(row_count, TILE_ROWS);
        }
    }
    for (int32_t choice = 0; choice < choices; choice++)
        if (routing->experts[choice] >= 0)
            routing->sorted_choices[routing->expert_ends[routing->experts[choice]]++] = choice;
}

/* Return the most tasks that a thread claims at once. In decoding all tasks are short, and claims should be rare. In a
 * larger pass, a popular expert's tasks take many times as long as another's. */
INLINE int64_t expert_claim_limit(const thread_context *ctx) { return ctx->pass->rows <= TILE_ROWS ? 32 : 4; }

/* Describe the tasks of an MoE stage. Each is BLOCK of the `width` output features of one expert batch. */
#define EXPERT_TASKS(ctx, width)                                                                                       \
    {(ctx)->routing.batch_count * (width),                                                                             \
     BLOCK,                                                                                                            \
     .total_rows = 1,                                                                                                  \
     .rows_per_chunk = 1,                                                                                              \
     .max_claim = expert_claim_limit(ctx),                                                                             \
     .over_experts = 1}

/* Consecutive tasks of one expert batch, which a thread computes together. In decoding, most batches have one row, so a
 * single task's activation and quantisation would be one long dependency chain, which leaves the memory bus idle. */
typedef struct {
    const expert_batch *batch;
    range columns; /* output features within the expert */
} expert_span;

enum { MAX_SPAN_COLUMNS = MAX_BLOCKS_AT_ONCE * BLOCK };

/* Advance to this thread's next task, and to the claimed ones that continue it. Return 0 if none is left. */
static int next_expert_span(const thread_context *ctx, task_iterator *tasks, int64_t width, expert_span *span)
{
    if (!next_task(ctx, tasks))
        return 0;
    const int64_t first_column = tasks->column % width;
    const int64_t fitting_tasks = min_i64(MAX_SPAN_COLUMNS, width - first_column) / BLOCK;
    const int64_t task_count = 1 + take_claimed_tasks(tasks, fitting_tasks - 1);
    span->batch = ctx->routing.batches + tasks->column / width;
    span->columns = (range){first_column, first_column + task_count * BLOCK};
    return 1;
}

/* Copy the rows of a batch from `normed` into `gathered`. */
static void gather_batch_rows(const thread_context *ctx, const expert_batch *batch, const activations *normed,
                              const activations *gathered)
{
    for (int64_t i = 0; i < batch->row_count; i++) {
        const int64_t source_row = ctx->routing.sorted_choices[batch->first_choice + i] / ctx->net->active_experts;
        copy_quantized_row(normed, source_row, gathered, i);
    }
    store_super_scales(gathered, /*row=*/0, batch->row_count);
}

/* Compute activation(gate(x)) * up(x) for a span's columns and one tile of its rows, and quantise it. */
static void compute_gate_up_tile(const thread_context *ctx, const expert_span *span, const activations *inputs,
                                 int64_t row, int row_count, const activations *intermediate)
{
    const moe_weights *moe = &current_layer(ctx)->experts;
    const int64_t first_output = span->batch->expert * moe->down.in_features + span->columns.begin;
    const int64_t column_count = span->columns.end - span->columns.begin;
    const int64_t panel_count = column_count / PANEL_COLUMNS;
    const int64_t intermediate_row = span->batch->intermediate_row + row;
    output_tile gate[MAX_SPAN_COLUMNS / PANEL_COLUMNS], up[MAX_SPAN_COLUMNS / PANEL_COLUMNS];
    for (int64_t panel = 0; panel < panel_count; panel++)
        matmul_tile(&moe->gate, first_output + panel * PANEL_COLUMNS, inputs, row, row_count, gate[panel]);
    for (int64_t panel = 0; panel < panel_count; panel++) {
        const int64_t column = span->columns.begin + panel * PANEL_COLUMNS;
        if (column % BLOCK == 0)
            prefetch_tile_for_write(intermediate, intermediate_row, column, row_count);
        matmul_tile(&moe->up, first_output + panel * PANEL_COLUMNS, inputs, row, row_count, up[panel]);
    }
    for (int r = 0; r < row_count; r++) {
        _Alignas(64) float values[MAX_SPAN_COLUMNS];
        for (int64_t panel = 0; panel < panel_count; panel++)
            EACH_VECTOR(v)
                store(values + panel * PANEL_COLUMNS + v * LANES,
                      gated_activation(ctx->net, gate[panel][r][v], up[panel][r][v]));
        quantize_row(intermediate, intermediate_row + r, span->columns.begin, values, column_count);
    }
}

/* Stage: compute activation(gate(x)) * up(x) for every expert batch, into `routing.intermediate`. */
static void moe_gate_up(const thread_context *ctx)
{
    const moe_routing *routing = &ctx->routing;
    const moe_weights *moe = &current_layer(ctx)->experts;
    const int64_t width = moe->down.in_features;
    const int64_t first_batch = first_expert_task(ctx, ctx->thread_index, /*tasks_per_batch=*/1);
    const activations normed = normed_input(ctx, panel_at(&moe->gate, routing->batches[first_batch].expert * width));
    const activations gathered = INPUTS_FOR(&ctx->gathered, &moe->gate, &moe->up);
    const activations intermediate = INPUTS_FOR(&routing->intermediate, &moe->down);
    const activations *inputs = NULL;
    const expert_batch *prepared_batch = NULL;
    task_iterator tasks = EXPERT_TASKS(ctx, width);
    for (expert_span span; next_expert_span(ctx, &tasks, width, &span);) {
        const expert_batch *batch = span.batch;
        if (batch != prepared_batch) {
            prefetch(panel_at(&moe->gate, batch->expert * width + span.columns.begin), PREFETCH_DISTANCE / 2);
            /* A batch with all rows of the pass needs no gathering, because no row chooses an expert twice. */
            inputs = batch->row_count == ctx->pass->rows ? &normed : &gathered;
            if (inputs == &gathered)
                gather_batch_rows(ctx, batch, &normed, &gathered);
            prepared_batch = batch;
        }
        for (int64_t row = 0; row < batch->row_count; row += TILE_ROWS)
            compute_gate_up_tile(ctx, &span, inputs, row, (int)min_i64(TILE_ROWS, batch->row_count - row),
                                 &intermediate);
    }
    prefetch(panel_at(&moe->down, routing->batches[first_batch].expert * ctx->net->hidden_size), PREFETCH_DISTANCE);
}

/* Stage: apply each expert's down projection, and scatter the rows to their choices in `routing.outputs`. */
static void moe_down(const thread_context *ctx)
{
    const moe_routing *routing = &ctx->routing;
    const matrix *down = &current_layer(ctx)->experts.down;
    const int64_t width = ctx->net->hidden_size;
    activations intermediate;
    const expert_batch *prepared_batch = NULL;
    task_iterator tasks = EXPERT_TASKS(ctx, width);
    for (expert_span span; next_expert_span(ctx, &tasks, width, &span);) {
        const expert_batch *batch = span.batch;
        if (batch != prepared_batch) {
            intermediate = with_super_scales(ctx, &routing->intermediate, down, batch->intermediate_row,
                                             batch->intermediate_row + batch->row_count);
            prepared_batch = batch;
        }
        for (int64_t column = span.columns.begin; column < span.columns.end; column += PANEL_COLUMNS)
            for (int64_t row = 0; row < batch->row_count; row += TILE_ROWS) {
                const int64_t row_count = min_i64(TILE_ROWS, batch->row_count - row);
                const int32_t *choices = routing->sorted_choices + batch->first_choice + row;
                output_tile y;
                for (int r = 0; r < row_count; r++)
                    prefetch_for_write(routing->outputs + choices[r] * width + column, /*count=*/1,
                                       /*stride_bytes=*/0);
                matmul_tile(down, batch->expert * width + column, &intermediate, batch->intermediate_row + row,
                            (int)row_count, y);
                for (int r = 0; r < row_count; r++)
                    EACH_VECTOR(v)
                        store(routing->outputs + choices[r] * width + column + v * LANES, y[r][v]);
            }
    }
}

/* Return the sigmoid gate of the shared expert for one row. This overwrites `ctx->row_buffer`. */
static float shared_expert_weight(const thread_context *ctx, const decoder_layer *layer, int64_t row)
{
    const float *x = sublayer_input(ctx, row);
    if (layer->ffn_norm) {
        rms_norm(x, layer->ffn_norm, ctx->net->hidden_size, (float)ctx->net->epsilon, ctx->row_buffer);
        x = ctx->row_buffer;
    }
    return 1 / (1 + scalar_exp(-dot(x, layer->experts.shared_gate, ctx->net->hidden_size)));
}

/* Write the weighted sum of the outputs of a row's routed experts. */
INLINE void sum_routed_experts(const thread_context *ctx, int64_t row, float *sum)
{
    const int64_t width = ctx->net->hidden_size;
    const int64_t top_k = ctx->net->active_experts;
    const float *outputs = ctx->routing.outputs + row * top_k * width;
    const float *weights = ctx->routing.weights + row * top_k;
    for (int64_t i = 0; i < width; i += LANES) {
        vec_f32 total = {0};
        for (int64_t choice = 0; choice < top_k; choice++)
            total = fmadd(load(outputs + choice * width + i), broadcast(weights[choice]), total);
        store(sum + i, total);
    }
}

/* Stage: add the weighted outputs of each row's routed experts, and the shared expert's, to the residual stream. */
static void moe_combine(const thread_context *ctx)
{
    const decoder_layer *layer = current_layer(ctx);
    const moe_weights *moe = &layer->experts;
    const int64_t width = ctx->net->hidden_size;
    const float epsilon = (float)ctx->net->epsilon;
    EACH_PASS_ROW(ctx, row) {
        float *x = ctx->residual + row * width;
        float *shared = ctx->sublayer_output + row * width;
        float *sum = ctx->row_buffer;
        const float shared_weight = moe->shared_gate ? shared_expert_weight(ctx, layer, row) : 1;
        sum_routed_experts(ctx, row, sum);
        if (moe->output_norm) {
            rms_norm(sum, moe->output_norm, width, epsilon, sum);
            rms_norm(shared, moe->shared_norm, width, epsilon, shared);
        }
        if (layer->down.out_features)
            add_scaled(sum, shared, shared_weight, width);
        if (layer->ffn_output_norm)
            rms_norm(sum, layer->ffn_output_norm, width, (float)ctx->net->output_norm_epsilon, sum);
        add_scaled(x, sum, (float)ctx->net->residual_scale, width);
    }
}

/* Return the thread count for an MoE matmul. Computing four rows costs about as much as reading an expert. */
INLINE int threads_for_experts(const thread_context *ctx, const matrix *weight)
{
    const int64_t expert_reads = max_i64(ctx->routing.batch_count, ctx->pass->rows * ctx->net->active_experts / 4);
    return threads_for_bytes(ctx->max_threads,
                             weight->out_features / ctx->net->expert_count * weight->column_bytes * expert_reads);
}

/* Compute the output of every choice, after `sort_choices_by_expert`. */
static void run_routed_experts(thread_context *ctx, const moe_weights *moe)
{
    prepare_normed_input(ctx, (norm_request){moe->input_norm, ctx->pass->rows, .consumers = {&moe->gate, &moe->up}});
    run_stage(ctx, moe_gate_up, threads_for_experts(ctx, &moe->gate));
    run_stage(ctx, moe_down, threads_for_experts(ctx, &moe->down));
}

/* Select experts by the router's logits, and compute their outputs and the shared expert's. */
static void run_moe_after_router(thread_context *ctx, const decoder_layer *layer)
{
    run_row_stage(ctx, moe_select_experts);
    sort_choices_by_expert(ctx);
    run_routed_experts(ctx, &layer->experts);
    if (layer->down.out_features)
        run_ffn_to_buffer(ctx, layer);
}

#endif
