/* Qwen4's n-gram embedding layer, which adds an embedding of the last few tokens to every residual stream (see
 * hyper_connections.h). Python hashes the tokens and looks the embedding up. For each stream, this file computes:
 *
 *   key, value = projections of the embedding; all streams share the value
 *   gated      = value * ngram_gate(RMSNorm(key) . RMSNorm(stream) / sqrt(hidden_size))
 *   stream    += gated + SiLU(dilated causal convolution of RMSNorm(gated) over the positions)
 *
 * Each slot caches the convolution's last inputs in a ring buffer. During this layer, `ctx->sublayer_output` holds the
 * values, and `ctx->projected` holds first the keys and then the convolution's inputs.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *slot* is one request's part of the
 * cache.
 */
#ifndef DSPARK_STEP_LAYERS_NGRAM_EMBEDDING_H
#define DSPARK_STEP_LAYERS_NGRAM_EMBEDDING_H

#include <math.h>
#include <string.h>

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/quantize_activations.h"
#include "../simd/simd.h"
#include "../simd/sums.h"
#include "../simd/vector_math.h"
#include "../stages/context.h"
#include "../stages/parallel_matmul.h"
#include "../stages/run_stage.h"
#include "../stages/tasks.h"
#include "../step.h"

/* Stage: convert the embeddings into the matmul input `ctx->intermediate`. */
static void quantize_ngram_embeddings(const thread_context *ctx)
{
    const ngram_layer *ngrams = &ctx->net->ngrams;
    const int64_t width = ngrams->key.in_features;
    const activations embeddings = INPUTS_FOR(&ctx->intermediate, &ngrams->key, &ngrams->value);
    EACH_PASS_ROW(ctx, row)
        quantize_row(&embeddings, row, /*first_input=*/0, ctx->pass->ngram_embeddings + row * width, width);
}

/* Stage: compute the keys of all streams. */
static void project_ngram_keys(const thread_context *ctx)
{
    matmul(ctx, &ctx->net->ngrams.key, &ctx->intermediate, ctx->pass->rows, /*addend=*/NULL, /*scale=*/1,
           ctx->projected);
    prefetch_next_matmul(ctx, &ctx->net->ngrams.value, PANEL_COLUMNS);
}

/* Stage: compute the values. */
static void project_ngram_values(const thread_context *ctx)
{
    matmul(ctx, &ctx->net->ngrams.value, &ctx->intermediate, ctx->pass->rows, /*addend=*/NULL, /*scale=*/1,
           ctx->sublayer_output);
}

/* Return the sigmoid of the signed square root of `similarity`. */
INLINE float ngram_gate(float similarity)
{
    const float root = similarity ? copysignf(sqrtf(max_keeping_nan(fabsf(similarity), 1e-6f)), similarity) : 0;
    return 1 / (1 + scalar_exp(-root));
}

/* Stage: add the gated value to each stream, and overwrite the stream's key with the convolution's input. */
static void add_gated_ngrams(const thread_context *ctx)
{
    const ngram_layer *ngrams = &ctx->net->ngrams;
    const int64_t hidden_size = ctx->net->hidden_size;
    const int64_t width = streams_width(ctx->net);
    const float epsilon = (float)ctx->net->epsilon;
    EACH_PASS_ROW(ctx, row)
        for (int64_t stream_offset = 0; stream_offset < width; stream_offset += hidden_size) {
            float *stream = ctx->streams.values + row * width + stream_offset;
            float *key = ctx->projected + row * width + stream_offset;
            const float *value = ctx->sublayer_output + row * hidden_size;
            rms_norm(key, ngrams->key_norm + stream_offset, hidden_size, epsilon, key);
            rms_norm(stream, ngrams->query_norm + stream_offset, hidden_size, epsilon, ctx->row_buffer);
            const float gate = ngram_gate(dot(key, ctx->row_buffer, hidden_size) / sqrtf((float)hidden_size));
            for (int64_t i = 0; i < hidden_size; i += LANES)
                store(ctx->row_buffer + i, load(value + i) * gate);
            add_scaled(stream, ctx->row_buffer, /*scale=*/1, hidden_size);
            rms_norm(ctx->row_buffer, ngrams->convolution_norm + stream_offset, hidden_size, epsilon, key);
        }
}

/* Return a position's entry in the slot's ring buffer. */
INLINE float *cached_conv_input(const thread_context *ctx, int64_t slot, int64_t position)
{
    const int64_t ring_rows = ctx->cache->ngram_ring_rows;
    return ctx->cache->ngram_inputs + (slot * ring_rows + position % ring_rows) * streams_width(ctx->net);
}

/* Return the convolution's input at a position, from this pass or from the cache. A negative position gives NULL. */
INLINE const float *conv_input_at(const thread_context *ctx, const segment *seg, int64_t position)
{
    if (position < seg->start_position)
        return position < 0 ? NULL : cached_conv_input(ctx, seg->slot, position);
    return ctx->projected + (seg->first_row + position - seg->start_position) * streams_width(ctx->net);
}

/* Stage: add SiLU of the depthwise convolution to the streams. */
static void add_convolved_ngrams(const thread_context *ctx)
{
    const ngram_layer *ngrams = &ctx->net->ngrams;
    const int64_t width = streams_width(ctx->net);
    EACH_PASS_ROW(ctx, row) {
        const segment *seg = segment_of(ctx, row);
        float *streams = ctx->streams.values + row * width;
        const float *window[MAX_CONV_KERNEL_SIZE];
        for (int64_t t = 0; t < ngrams->kernel_size; t++)
            window[t] = conv_input_at(ctx, seg,
                                      ctx->locations[row].position - (ngrams->kernel_size - 1 - t) * ngrams->dilation);
        for (int64_t i = 0; i < width; i += LANES) {
            vec_f32 sum = {0};
            for (int64_t t = 0; t < ngrams->kernel_size; t++)
                if (window[t])
                    sum = fmadd(load(window[t] + i), load(ngrams->convolution + t * width + i), sum);
            store(streams + i, load(streams + i) + silu(sum));
        }
    }
}

/* Stage: cache the inputs that the request's next pass may need. Even after a rollback of draft tokens, that pass
 * starts no earlier than `state_position_after`. */
static void store_conv_inputs(const thread_context *ctx)
{
    const int64_t width = streams_width(ctx->net);
    const int64_t history_positions = (ctx->net->ngrams.kernel_size - 1) * ctx->net->ngrams.dilation;
    EACH_PASS_ROW(ctx, row) {
        const row_location location = ctx->locations[row];
        if (location.position >= segment_of(ctx, row)->state_position_after - history_positions)
            memcpy(cached_conv_input(ctx, location.slot, location.position), ctx->projected + row * width,
                   (size_t)width * sizeof(float));
    }
}

static void run_ngram_layer(thread_context *ctx)
{
    run_row_stage(ctx, quantize_ngram_embeddings);
    run_stage(ctx, project_ngram_keys, threads_for_matmul(ctx, &ctx->net->ngrams.key));
    run_stage(ctx, project_ngram_values, threads_for_matmul(ctx, &ctx->net->ngrams.value));
    run_row_stage(ctx, add_gated_ngrams);
    run_row_stage(ctx, add_convolved_ngrams);
    run_row_stage(ctx, store_conv_inputs);
}

#endif
