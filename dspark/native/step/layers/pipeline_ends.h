/* The two ends of a *pipeline stage*, which is a network that holds only some consecutive layers of a model.
 *
 * The residual stream leaves one pipeline stage and enters the next unchanged, in fp32, so a pipeline is bit-identical
 * to the whole model. With hyper-connections, all residual streams are sent, and the next pipeline stage mixes them.
 * "Stage:" below marks a function that all threads run in parallel, and has nothing to do with pipelines.
 */
#ifndef DSPARK_STEP_LAYERS_PIPELINE_ENDS_H
#define DSPARK_STEP_LAYERS_PIPELINE_ENDS_H

#include <string.h>

#include "../common.h"
#include "../stages/context.h"
#include "../stages/tasks.h"
#include "../step.h"

/* The entry of `tap_layers` that exports this network's input for a drafter: the embedding, or else the hidden state
 * after the previous pipeline stage's last layer. That stage cannot export it, because with hyper-connections it is the
 * output of the next layer's mixer. */
#define PRECEDING_LAYER (-1)

/* Return the number of floats in a row of all residual streams. */
INLINE int64_t residual_width(const network *net) { return net->stream_count ? streams_width(net) : net->hidden_size; }

INLINE float *residual_row(const thread_context *ctx, int64_t row)
{
    return (ctx->net->stream_count ? ctx->streams.values : ctx->residual) + row * residual_width(ctx->net);
}

/* Stage: initialise the residual streams with the output of the previous pipeline stage. */
static void read_residual_input(const thread_context *ctx)
{
    const int64_t width = residual_width(ctx->net);
    EACH_PASS_ROW(ctx, row)
        memcpy(residual_row(ctx, row), ctx->pass->residual_input + row * width, (size_t)width * sizeof(float));
}

/* Stage: copy the residual streams out for the next pipeline stage. */
static void write_residual_output(const thread_context *ctx)
{
    const int64_t width = residual_width(ctx->net);
    EACH_PASS_ROW(ctx, row)
        memcpy(ctx->pass->residual_output + row * width, residual_row(ctx, row), (size_t)width * sizeof(float));
}

#endif
