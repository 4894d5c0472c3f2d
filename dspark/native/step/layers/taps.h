/* Exports and imports *taps*, the hidden states of selected layers on which a speculative drafter is conditioned, like
 * EAGLE-3's auxiliary hidden states.
 *
 * The target model's pass writes them with `write_tap`. The drafter concatenates them and projects them to its own
 * hidden size, and forward.h then computes its keys and values from the result.
 */
#ifndef DSPARK_STEP_LAYERS_TAPS_H
#define DSPARK_STEP_LAYERS_TAPS_H

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/quantize_activations.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "../stages/context.h"
#include "../stages/parallel_matmul.h"
#include "../stages/tasks.h"
#include "../step.h"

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
            const vec_i32 quiet_nan = (bits | 0x400000) & is_nan;
            store_i16(ctx->pass->taps + row * row_width + first_column + i, (rounded | quiet_nan) >> 16);
        }
    }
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
    matmul(ctx, &ctx->tap_inputs->taps_to_hidden, &ctx->intermediate, ctx->pass->rows, /*addend=*/NULL, /*scale=*/1,
           ctx->residual);
}

#endif
