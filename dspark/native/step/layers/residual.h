/* Adds the output of a sublayer (attention or the FFN) to the residual stream.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *row* is one token of the batch.
 */
#ifndef DSPARK_STEP_LAYERS_RESIDUAL_H
#define DSPARK_STEP_LAYERS_RESIDUAL_H

#include "../matmul/activations.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "../stages/context.h"
#include "../stages/parallel_matmul.h"
#include "../stages/shards.h"
#include "../stages/tasks.h"
#include "../step.h"

/* Compute a sublayer's last matmul, normally fused with the addition: residual += residual_scale * (x @ weight^T).
 *
 * If an all-gather or an output norm must come first, the product goes to a buffer instead, and `merge_gathered_shards`
 * or `norm_and_add_to_residual` adds it in a later stage. */
static void matmul_into_residual(const thread_context *ctx, const matrix *weight, const activations *x)
{
    if (ctx->pass->group)
        matmul(ctx, weight, x, ctx->pass->rows, /*addend=*/NULL, /*scale=*/1,
               shard_row(ctx, ctx->pass->group->rank, /*row=*/0));
    else if (ctx->output_norm)
        matmul(ctx, weight, x, ctx->pass->rows, /*addend=*/NULL, /*scale=*/1, ctx->sublayer_output);
    else
        matmul(ctx, weight, x, ctx->pass->rows, ctx->residual, (float)ctx->net->residual_scale, ctx->residual);
}

/* Stage: compute residual += residual_scale * RMSNorm(sublayer_output), for models with a norm after the sublayer. */
static void norm_and_add_to_residual(const thread_context *ctx)
{
    const int64_t width = ctx->net->hidden_size;
    EACH_PASS_ROW(ctx, row) {
        rms_norm(ctx->sublayer_output + row * width, ctx->output_norm, width, (float)ctx->net->output_norm_epsilon,
                 ctx->row_buffer);
        add_scaled(ctx->residual + row * width, ctx->row_buffer, (float)ctx->net->residual_scale, width);
    }
}

/* Stage: multiply the residual stream by the layer's `output_scale`. */
static void scale_residual(const thread_context *ctx)
{
    EACH_PASS_ROW(ctx, row)
        for (int64_t i = row * ctx->net->hidden_size; i < (row + 1) * ctx->net->hidden_size; i += LANES)
            store(ctx->residual + i, load(ctx->residual + i) * (float)current_layer(ctx)->output_scale);
}

#endif
