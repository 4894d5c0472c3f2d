/* The start of a forward pass: the token embedding, and the input projection of a multi-token prediction (MTP) head.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *row* is one token of the batch.
 */
#ifndef DSPARK_STEP_LAYERS_EMBEDDING_H
#define DSPARK_STEP_LAYERS_EMBEDDING_H

#include <string.h>

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/dequantize.h"
#include "../matmul/quantize_activations.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "../stages/context.h"
#include "../stages/hadamard_rotation.h"
#include "../stages/parallel_matmul.h"
#include "../stages/tasks.h"
#include "../step.h"

/* Apply the model's embedding norm in place, if it has one. The zeros for another rank's token stay zeros. */
INLINE void norm_embedding(const network *net, float *x)
{
    if (net->embedding_norm)
        rms_norm(x, net->embedding_norm, net->hidden_size, (float)net->epsilon, x);
}

/* Stage: initialise the residual stream with each row's token embedding or image embedding. */
static void embed_tokens(const thread_context *ctx)
{
    const int64_t width = ctx->net->hidden_size;
    EACH_PASS_ROW(ctx, row) {
        float *x = ctx->residual + row * width;
        const image_inputs *images = ctx->pass->images;
        if (images && images->image_ends[row]) {
            memcpy(x, images->embeddings + row * width, (size_t)width * sizeof(float));
            norm_embedding(ctx->net, x);
            continue;
        }
        /* A negative id means that another rank holds this token's embedding. The ranks sum their rows afterwards. */
        if (ctx->pass->tokens[row] < 0)
            memset(x, 0, (size_t)width * sizeof(float));
        else
            dequantize_column(&ctx->net->embedding, ctx->pass->tokens[row], x);
        if (is_rotated(&ctx->net->embedding))
            unrotate_embedding(&ctx->net->embedding, x);
        for (int64_t i = 0; i < width; i += LANES)
            store(x + i, load(x + i) * (float)ctx->net->embedding_scale);
        norm_embedding(ctx->net, x);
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
    matmul(ctx, &ctx->net->mtp_projection, &ctx->intermediate, mtp_input_rows(ctx), /*addend=*/NULL, /*scale=*/1,
           residual);
}

#endif
