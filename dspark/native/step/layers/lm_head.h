/* The end of a forward pass: the final norm, the LM head, the scale and soft cap of the logits, and the argmax for
 * greedy decoding.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *row* is one token of the batch. A
 * *panel* is the PANEL_COLUMNS logits (columns) that a matmul kernel computes at once, in two vectors.
 */
#ifndef DSPARK_STEP_LAYERS_LM_HEAD_H
#define DSPARK_STEP_LAYERS_LM_HEAD_H

#include <math.h>
#include <string.h>

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/matmul.h"
#include "../matmul/tile.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "../stages/context.h"
#include "../stages/input_norm.h"
#include "../stages/parallel_matmul.h"
#include "../stages/tasks.h"
#include "../step.h"

/* Return cap * tanh(x / cap). Adding x * 0 turns a non-finite logit into NaN, so that the error is noticed. */
INLINE vec_f32 soft_cap(vec_f32 x, float cap) { return cap - 2 * cap / (vec_exp(x * (2 / cap)) + 1.0f) + x * 0.0f; }

/* Keep the larger logit, and of equal ones the lower token. A NaN counts as infinite, so that it is never lost. */
INLINE void update_argmax(argmax_candidate *best, float logit, int64_t token)
{
    logit = logit == logit ? logit : INFINITY;
    if (logit > best->logit || (logit == best->logit && token < best->token))
        *best = (argmax_candidate){logit, (int32_t)token};
}

/* Stage: compute the logits, and each thread's argmax of its own columns. Each logit is compared at once, because
 * afterwards the logits are scattered over the caches of all cores. */
static void lm_head(const thread_context *ctx)
{
    const matrix *head = &ctx->net->lm_head;
    const int32_t *logit_ids = ctx->net->logit_ids;
    const int64_t width = round_up(head->out_features, BLOCK);
    const float scale = (float)ctx->net->logit_scale;
    const float cap = (float)ctx->net->logit_cap;
    const activations normed = normed_input(ctx, first_panel(ctx, head, PANEL_COLUMNS));
    task_iterator tasks = MATMUL_TASKS(head->out_features, PANEL_COLUMNS, ctx->pass->logit_count, head->in_features);
    EACH_TILE(ctx, tasks, column, row, row_count) {
        output_tile y;
        prefetch_for_write(ctx->pass->logits + row * width + column, row_count, 4 * width);
        matmul_tile(head, logit_ids ? logit_ids[column] : column, &normed, row, (int)row_count, y);
        for (int r = 0; r < row_count; r++) {
            float *logits = ctx->pass->logits + (row + r) * width;
            argmax_candidate *best = ctx->argmax_candidates + ctx->thread_index * ctx->pass->logit_count + row + r;
            EACH_VECTOR(v) {
                y[r][v] = cap ? soft_cap(y[r][v] * scale, cap) : y[r][v] * scale;
                store(logits + column + v * LANES, y[r][v]);
            }
            /* Scan the panel unless all lanes are below the best logit. A true comparison is -1, and a false one 0. */
            if (ctx->pass->argmax_tokens &&
                !reduce_max_i32((y[r][0] < broadcast(best->logit)) & (y[r][1] < broadcast(best->logit))))
                for (int64_t token = column; token < min_i64(column + PANEL_COLUMNS, ctx->net->vocab_size); token++)
                    update_argmax(best, logits[token], token);
        }
    }
}

/* Write the logits, last hidden states, residual streams and argmax tokens of the rows in `pass->logit_rows`. */
static void run_lm_head(thread_context *ctx)
{
    const pass_args *pass = ctx->pass;
    const int64_t rows = pass->logit_count;
    for (int64_t i = 0; i < ctx->max_threads * rows; i++)
        ctx->argmax_candidates[i] = (argmax_candidate){-INFINITY, -1};
    run_stage_with_norm(ctx, lm_head,
                        (norm_request){ctx->net->norm, rows, .consumers = {&ctx->net->lm_head},
                                       .row_indices = pass->logit_rows, .float_output = pass->last_hidden});
    for (int64_t row = 0; pass->streams && row < rows; row++) {
        const int64_t width = streams_width(ctx->net);
        const int64_t source = pass->logit_rows ? pass->logit_rows[row] : row;
        memcpy(pass->streams + row * width, ctx->streams.values + source * width, (size_t)width * sizeof(float));
    }

    /* Reduce the threads' candidates to one argmax per row. */
    for (int64_t row = 0; pass->argmax_tokens && row < rows; row++) {
        argmax_candidate *best = ctx->argmax_candidates + row;
        for (int thread_index = 1; thread_index < ctx->max_threads; thread_index++)
            update_argmax(best, best[thread_index * rows].logit, best[thread_index * rows].token);
        pass->argmax_tokens[row] = isfinite(best->logit) ? best->token : -1;
    }
}

#endif
