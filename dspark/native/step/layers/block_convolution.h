/* A decoder layer of the drafter DFlash 2, which convolves the input and the output of both attention and the FFN.
 *
 * The convolution is causal and depthwise, and runs over one request's block of drafts, so it keeps no state between
 * passes. Its kernel is dynamic: each row adds a projection of its own normed input h to a static kernel, with one
 * value for each group of features. For row t, feature i and either side of the sublayer:
 *
 *   out[t, i] = the sum over b of in[t - b, i] * (base[side, b, i] + projection(h[t])[side, b, i / group_size])
 *
 * No sum runs across features, so results are bit-identical at any vector width. Tensor parallelism is not supported.
 *
 * A *row* is one token of the batch. A *stage* is a parallel step that all threads run, with a barrier after it.
 */
#ifndef DSPARK_STEP_LAYERS_BLOCK_CONVOLUTION_H
#define DSPARK_STEP_LAYERS_BLOCK_CONVOLUTION_H

#include <string.h>

#include "../common.h"
#include "../simd/simd.h"
#include "../stages/context.h"
#include "../stages/input_norm.h"
#include "../stages/parallel_matmul.h"
#include "../stages/run_stage.h"
#include "../stages/tasks.h"
#include "../step.h"
#include "attention.h"
#include "ffn.h"
#include "qkv_projection.h"

enum convolution_side { BEFORE_SUBLAYER, AFTER_SUBLAYER };

/* Stage: compute the dynamic part of the kernels before and after the sublayer, into `ctx->projected`. */
static void project_dynamic_kernels(const thread_context *ctx)
{
    const matrix *projection = &ctx->convolution->projection;
    const activations normed = normed_input(ctx, first_panel(ctx, projection, PANEL_COLUMNS));
    matmul(ctx, projection, &normed, ctx->pass->rows, /*addend=*/NULL, /*scale=*/1, ctx->projected);
}

/* Add one row of the convolution of `ctx->sublayer_output` to `out`. */
static void add_convolved_row(const thread_context *ctx, enum convolution_side side, int64_t row, float *out)
{
    const block_convolution *convolution = ctx->convolution;
    const int64_t width = ctx->net->hidden_size;
    const int64_t group_size = convolution->group_size;
    const int64_t group_count = width / group_size;
    const int64_t rows_in_reach = min_i64(convolution->kernel_size, row - segment_of(ctx, row)->first_row + 1);
    const float *dynamic = ctx->projected + row * round_up(convolution->projection.out_features, BLOCK);
    for (int64_t back = 0; back < rows_in_reach; back++) {
        const int64_t kernel_row = side * convolution->kernel_size + back;
        const float *base = convolution->base + kernel_row * width;
        const float *in = ctx->sublayer_output + (row - back) * width;
        float *kernel = ctx->row_buffer;
        for (int64_t group = 0; group < group_count; group++) {
            const float offset = dynamic[kernel_row * group_count + group];
            for (int64_t i = group * group_size; i < (group + 1) * group_size; i++)
                kernel[i] = base[i] + offset;
        }
        for (int64_t i = 0; i < width; i += LANES)
            store(out + i, fmadd(load(in + i), load(kernel + i), load(out + i)));
    }
}

/* Stage: convolve the normed input, which is in `ctx->sublayer_output`, into `ctx->convolved`. */
static void convolve_input(const thread_context *ctx)
{
    const int64_t width = ctx->net->hidden_size;
    EACH_PASS_ROW(ctx, row) {
        memset(ctx->convolved + row * width, 0, (size_t)width * sizeof(float));
        add_convolved_row(ctx, BEFORE_SUBLAYER, row, ctx->convolved + row * width);
    }
}

/* Stage: convolve the sublayer's output, and add the result to the residual stream. */
static void convolve_output_and_add(const thread_context *ctx)
{
    EACH_PASS_ROW(ctx, row)
        add_convolved_row(ctx, AFTER_SUBLAYER, row, ctx->residual + row * ctx->net->hidden_size);
}

/* Stage: apply attention's output projection into `ctx->sublayer_output`. */
static void attention_output_to_buffer(const thread_context *ctx)
{
    matmul(ctx, &current_layer(ctx)->out, &ctx->attention_output, ctx->pass->rows, /*addend=*/NULL, /*scale=*/1,
           ctx->sublayer_output);
}

/* Norm and convolve the residual stream, and run a sublayer's first stage on the result, as `request` describes it. */
static void run_stage_with_convolution(thread_context *ctx, const block_convolution *convolution, stage_fn *stage,
                                       norm_request request)
{
    ctx->convolution = convolution;
    run_stage_with_norm(ctx, project_dynamic_kernels,
                        (norm_request){request.weight, request.row_count, .consumers = {&convolution->projection},
                                       .float_output = ctx->sublayer_output});
    run_row_stage(ctx, convolve_input);
    /* `stage` reads `ctx->residual`, so point that at the convolved rows for now. They need no further norm. */
    float *residual = ctx->residual;
    ctx->residual = ctx->convolved;
    request.weight = NULL;
    run_stage_with_norm(ctx, stage, request);
    ctx->residual = residual;
}

/* Run one decoder layer with convolutions. Rows that need no logits are not skipped: later rows read them. */
static void run_convolved_layer(thread_context *ctx, const decoder_layer *layer)
{
    const int64_t rows = ctx->pass->rows;
    run_stage_with_convolution(ctx, &layer->attention_convolution, qkv_projection,
                               (norm_request){layer->input_norm, rows, .consumers = {&layer->q, &layer->k, &layer->v}});
    run_stage(ctx, dense_attention, threads_for_attention(ctx));
    run_stage(ctx, attention_output_to_buffer, threads_for_matmul(ctx, &layer->out));
    run_row_stage(ctx, convolve_output_and_add);

    run_stage_with_convolution(ctx, &layer->ffn_convolution, ffn_gate_up,
                               (norm_request){layer->ffn_norm, rows, .consumers = {&layer->gate, &layer->up}});
    run_stage(ctx, ffn_down_to_buffer, threads_for_matmul(ctx, &layer->down));
    run_row_stage(ctx, convolve_output_and_add);
}

#endif
