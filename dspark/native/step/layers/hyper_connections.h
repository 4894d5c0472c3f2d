/* Hyper-connections, as in Qwen4: the model has several residual streams instead of one.
 *
 * Before each sublayer (attention or the FFN), a *mixer* combines the n streams into one input. It takes the place of
 * the usual input norm, and also decides how much of the sublayer's output each stream receives:
 *
 *   normed    = RMSNorm of each stream
 *   gates     = sigmoid(up(SiLU(down(normed) / n))), one for each element of each stream
 *   input     = the mean over the streams of gates * normed
 *   stream s += 2 * sigmoid(inject[s] . normed / n) * sublayer(input)
 *
 * The sublayers run the same stages as in any model. They read `streams.mixed`, and add their output to
 * `ctx->residual`, which is zeroed beforehand. `add_to_streams` then distributes it.
 *
 * `down` has few output features, so it is packed as one matrix per stream, whose results are summed afterwards. That
 * keeps more threads busy, and each thread quantises only the streams that it multiplies.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *row* is one token of the batch.
 */
#ifndef DSPARK_STEP_LAYERS_HYPER_CONNECTIONS_H
#define DSPARK_STEP_LAYERS_HYPER_CONNECTIONS_H

#include <math.h>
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
#include "../stages/parallel_matmul.h"
#include "../stages/run_stage.h"
#include "../stages/tasks.h"
#include "../step.h"
#include "ngram_embedding.h"
#include "taps.h"

/* Return the index into an array that is [rows, streams]. */
INLINE int64_t stream_index(const thread_context *ctx, int64_t row, int64_t stream)
{
    return row * ctx->net->stream_count + stream;
}

INLINE float *stream_at(const thread_context *ctx, int64_t row, int64_t stream)
{
    return ctx->streams.values + stream_index(ctx, row, stream) * ctx->net->hidden_size;
}

/* After a row's streams have changed, compute their RMSNorm scales, and zero `ctx->residual` for the next sublayer. */
static void prepare_streams(const thread_context *ctx, int64_t row)
{
    const int64_t hidden_size = ctx->net->hidden_size;
    for (int64_t stream = 0; stream < ctx->net->stream_count; stream++) {
        const float *values = stream_at(ctx, row, stream);
        const float mean_square = long_dot(values, values, hidden_size) / (float)hidden_size;
        ctx->streams.norm_scales[stream_index(ctx, row, stream)] = 1 / sqrtf(mean_square + (float)ctx->net->epsilon);
    }
    memset(ctx->residual + row * hidden_size, 0, (size_t)hidden_size * sizeof(float));
}

/* Stage: run `prepare_streams` for every row. */
static void prepare_all_streams(const thread_context *ctx)
{
    EACH_PASS_ROW(ctx, row)
        prepare_streams(ctx, row);
}

/* Stage: initialise every stream with the embedding. */
static void copy_into_streams(const thread_context *ctx)
{
    const int64_t hidden_size = ctx->net->hidden_size;
    EACH_PASS_ROW(ctx, row)
        for (int64_t stream = 0; stream < ctx->net->stream_count; stream++)
            memcpy(stream_at(ctx, row, stream), ctx->residual + row * hidden_size, (size_t)hidden_size * sizeof(float));
}

/* Stage: add a sublayer's output to each stream, with the weight that its mixer computed. */
static void add_to_streams(const thread_context *ctx)
{
    const int64_t stream_count = ctx->net->stream_count;
    const int64_t hidden_size = ctx->net->hidden_size;
    EACH_PASS_ROW(ctx, row) {
        for (int64_t stream = 0; stream < stream_count; stream++) {
            float score = 0;
            for (int64_t source = 0; source < stream_count; source++)
                score += ctx->streams.inject_scores[stream_index(ctx, row, source) * stream_count + stream];
            const float weight = 2 / (1 + scalar_exp(-score / (float)stream_count));
            add_scaled(stream_at(ctx, row, stream), ctx->residual + row * hidden_size, weight, hidden_size);
        }
        prepare_streams(ctx, row);
    }
}

/* Apply RMSNorm to one stream of `rows`, and quantise the result into the first rows of `out`. */
static void quantize_normed_stream(const thread_context *ctx, int64_t stream, range rows, const activations *out)
{
    const int64_t hidden_size = ctx->net->hidden_size;
    const float *weight = ctx->mixer->norm + stream * hidden_size;
    for (int64_t row = rows.begin; row < rows.end; row++) {
        const float *values = stream_at(ctx, row, stream);
        const float scale = ctx->streams.norm_scales[stream_index(ctx, row, stream)];
        for (int64_t i = 0; i < hidden_size; i += LANES)
            store(ctx->row_buffer + i, load(values + i) * scale * load(weight + i));
        quantize_row(out, row - rows.begin, /*first_input=*/0, ctx->row_buffer, hidden_size);
    }
    store_super_scales(out, /*row=*/0, rows.end - rows.begin);
}

/* Compute the terms of inject[s] . normed that come from the stream `source`. `add_to_streams` sums them. */
static void score_injection(const thread_context *ctx, int64_t source, range rows)
{
    const int64_t stream_count = ctx->net->stream_count;
    const int64_t hidden_size = ctx->net->hidden_size;
    for (int64_t row = rows.begin; row < rows.end; row++)
        for (int64_t stream = 0; stream < stream_count; stream++) {
            const int64_t index = stream_index(ctx, row, source);
            const float *weights = ctx->mixer->inject + (source * stream_count + stream) * hidden_size;
            const float score = long_dot(stream_at(ctx, row, source), weights, hidden_size);
            ctx->streams.inject_scores[index * stream_count + stream] = score * ctx->streams.norm_scales[index];
        }
}

/* Stage: apply the mixer's down projection to each stream separately, into `streams.low_rank`. */
static void project_streams_down(const thread_context *ctx)
{
    const matrix *down = &ctx->mixer->down;
    const int64_t low_rank_size = ctx->mixer->up.in_features;
    activations normed = INPUTS_FOR(&ctx->gathered, down);
    int64_t quantized_stream = -1;
    int64_t chunk_first_row = -1;
    task_iterator tasks = MATMUL_TASKS(down->out_features, PANEL_COLUMNS, ctx->pass->rows, down->in_features);
    EACH_TILE(ctx, tasks, column, row, row_count) {
        const int64_t stream = column / low_rank_size;
        if (stream != quantized_stream || tasks.first_row != chunk_first_row) {
            weight_prefetcher prefetcher = start_prefetcher(panel_at(down, column));
            normed.prefetcher = &prefetcher;
            quantize_normed_stream(ctx, stream, (range){tasks.first_row, tasks.end_row}, &normed);
            normed.prefetcher = NULL;
            quantized_stream = stream;
            chunk_first_row = tasks.first_row;
        }
        float *out = ctx->streams.low_rank + row * down->out_features + column;
        output_tile y;
        prefetch_for_write(out, row_count, 4 * down->out_features);
        matmul_tile(down, column, &normed, row - chunk_first_row, (int)row_count, y);
        for (int r = 0; r < row_count; r++)
            EACH_VECTOR(v)
                store(out + r * down->out_features + v * LANES, y[r][v]);
        /* The task with a stream's first panel also computes that stream's injection scores. */
        if (ctx->mixer->inject && column == stream * low_rank_size)
            score_injection(ctx, stream, (range){row, row + row_count});
    }
    prefetch_next_matmul(ctx, &ctx->mixer->up, ctx->net->stream_count * BLOCK);
}

/* Sum the streams' down projections for these rows, apply SiLU, and quantise the result into `out` from row 0 on. */
static void quantize_low_rank(const thread_context *ctx, range rows, const activations *out)
{
    const int64_t stream_count = ctx->net->stream_count;
    const int64_t low_rank_size = ctx->mixer->up.in_features;
    for (int64_t row = rows.begin; row < rows.end; row++) {
        for (int64_t i = 0; i < low_rank_size; i += LANES) {
            vec_f32 sum = {0};
            for (int64_t stream = 0; stream < stream_count; stream++)
                sum += load(ctx->streams.low_rank + stream_index(ctx, row, stream) * low_rank_size + i);
            store(ctx->row_buffer + i, silu(sum / (float)stream_count));
        }
        quantize_row(out, row - rows.begin, /*first_input=*/0, ctx->row_buffer, low_rank_size);
    }
    store_super_scales(out, /*row=*/0, rows.end - rows.begin);
}

/* Stage: compute the gates with the up projection, and average the gated streams into `streams.mixed`. A task is the
 * same BLOCK dimensions of every stream, and the matrix is packed in that order. */
static void mix_streams(const thread_context *ctx)
{
    const matrix *up = &ctx->mixer->up;
    const int64_t stream_count = ctx->net->stream_count;
    const int64_t hidden_size = ctx->net->hidden_size;
    const float inverse_count = 1 / (float)stream_count;
    const activations low_rank = INPUTS_FOR(&ctx->gathered, up);
    int64_t chunk_first_row = -1;
    task_iterator tasks = MATMUL_TASKS(up->out_features, stream_count * BLOCK, ctx->pass->rows, hidden_size);
    EACH_TILE(ctx, tasks, column, row, row_count) {
        if (tasks.first_row != chunk_first_row) {
            quantize_low_rank(ctx, (range){tasks.first_row, tasks.end_row}, &low_rank);
            chunk_first_row = tasks.first_row;
        }
        const int64_t first_dim = column / stream_count;
        float *mixed = ctx->streams.mixed + row * hidden_size + first_dim;
        for (int64_t stream = 0; stream < stream_count; stream++) {
            for (int r = 0; r < row_count; r++)
                prefetch((const char *)(stream_at(ctx, row + r, stream) + first_dim), 4 * BLOCK);
            for (int i = 0; i < BLOCK; i += PANEL_COLUMNS) {
                output_tile gates;
                matmul_tile(up, column + stream * BLOCK + i, &low_rank, row - chunk_first_row, (int)row_count, gates);
                for (int r = 0; r < row_count; r++) {
                    const float scale = ctx->streams.norm_scales[stream_index(ctx, row + r, stream)] * inverse_count;
                    EACH_VECTOR(v) {
                        const int64_t dim = first_dim + i + v * LANES;
                        const vec_f32 normed = load(stream_at(ctx, row + r, stream) + dim) * scale *
                                               load(ctx->mixer->norm + stream * hidden_size + dim);
                        const vec_f32 gated = normed / (vec_exp(-gates[r][v]) + 1.0f);
                        float *sum = mixed + r * hidden_size + i + v * LANES;
                        store(sum, stream ? load(sum) + gated : gated);
                    }
                }
            }
        }
    }
}

static void run_mixer(thread_context *ctx, const stream_mixer *mixer)
{
    ctx->mixer = mixer;
    run_stage(ctx, project_streams_down, threads_for_matmul(ctx, &mixer->down));
    run_stage(ctx, mix_streams, threads_for_matmul(ctx, &mixer->up));
}

/* Compute the input of a layer, or that of the LM head if `layer_index` is past the last layer. */
static void mix_for_layer(thread_context *ctx, int64_t layer_index)
{
    const network *net = ctx->net;
    /* The n-gram embeddings belong to this layer, and so are no part of the previous layer's streams. */
    write_tap_if_wanted(ctx, STREAM_MEAN + layer_index - 1);
    if (net->ngrams.key.out_features && net->ngrams.layer == layer_index) {
        run_ngram_layer(ctx);
        run_row_stage(ctx, prepare_all_streams);
    }
    run_mixer(ctx, layer_index < net->layer_count ? &net->layers[layer_index].attention_mixer : &net->last_mixer);
}

/* Initialise the streams and mix the first layer's input. An MTP head's input projection, or the previous pipeline
 * stage, has already filled them. */
static void start_streams(thread_context *ctx)
{
    if (!ctx->net->mtp_projection.out_features && !ctx->pass->residual_input)
        run_row_stage(ctx, copy_into_streams);
    run_row_stage(ctx, prepare_all_streams);
    mix_for_layer(ctx, /*layer_index=*/0);
}

/* Add attention's output to the streams, and mix the FFN's input. */
static void mix_after_attention(thread_context *ctx, const decoder_layer *layer)
{
    run_row_stage(ctx, add_to_streams);
    run_mixer(ctx, &layer->ffn_mixer);
}

/* Add the FFN's output to the streams, and mix the next layer's input, unless the next pipeline stage does that. */
static void mix_after_ffn(thread_context *ctx)
{
    run_row_stage(ctx, add_to_streams);
    if (!ctx->pass->residual_output || ctx->layer_index + 1 < ctx->net->layer_count)
        mix_for_layer(ctx, ctx->layer_index + 1);
}

#endif
