/* Exports and imports *taps*, the hidden states of selected layers on which a speculative drafter is conditioned, like
 * EAGLE-3's auxiliary hidden states.
 *
 * The target model's pass writes them with `write_tap`. The drafter concatenates them and projects them to its own
 * hidden size, and forward.h then computes its keys and values from the result.
 *
 * An entry n of `tap_layers` asks for the hidden state after layer n, and STREAM_MEAN + n for the mean of the residual
 * streams after layer n. Any other entry from `layer_count` on asks for the final hidden state.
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
#include "../stages/run_stage.h"
#include "../stages/tasks.h"
#include "../step.h"

/* This must equal `STREAM_MEAN` in dspark/models/description.py. */
#define STREAM_MEAN 0x4000

/* The bounds are lowered by 1, because the layer may be -1, which stands for the network's input. */
INLINE int is_stream_mean(int64_t tap) { return tap >= STREAM_MEAN - 1 && tap < 2 * STREAM_MEAN - 1; }

/* Return the sum of the widths of the pass's first `count` taps. */
static int64_t taps_width(const thread_context *ctx, int64_t count)
{
    const network *net = ctx->net;
    int64_t width = 0;
    for (int64_t i = 0; i < count; i++) {
        const int64_t tap = ctx->pass->tap_layers[i];
        const int is_final = tap >= net->layer_count && !is_stream_mean(tap);
        width += net->stream_count && is_final ? streams_width(net) : net->hidden_size;
    }
    return width;
}

/* Compute the mean of a row's residual streams into `out`. */
static void average_streams(const thread_context *ctx, int64_t row, float *out)
{
    const network *net = ctx->net;
    const float *streams = ctx->streams.values + row * streams_width(net);
    for (int64_t i = 0; i < net->hidden_size; i += LANES) {
        vec_f32 sum = load(streams + i);
        for (int64_t stream = 1; stream < net->stream_count; stream++)
            sum += load(streams + stream * net->hidden_size + i);
        store(out + i, sum / (float)net->stream_count);
    }
}

/* Stage: write the current hidden state to tap `ctx->tap_index`, in bf16. A layer's tap is the next layer's input, or
 * with STREAM_MEAN the mean of the residual streams. The final tap is the output of the last norm, or with
 * hyper-connections the concatenation of all streams. */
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
        } else if (!is_last && is_stream_mean(ctx->pass->tap_layers[ctx->tap_index])) {
            average_streams(ctx, row, ctx->row_buffer);
            x = ctx->row_buffer;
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

/* Write the pass's next tap if it is the one with this number. */
static void write_tap_if_wanted(thread_context *ctx, int64_t tap)
{
    const pass_args *pass = ctx->pass;
    for (; ctx->tap_index < pass->tap_count && pass->tap_layers[ctx->tap_index] == tap; ctx->tap_index++)
        run_row_stage(ctx, write_tap);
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
