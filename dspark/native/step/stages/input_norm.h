/* Applies RMSNorm to a sublayer's input and quantises it for the matmul that follows.
 *
 * The thread that drives the pass requests the norm with `prepare_normed_input`, and the matmul's stage gets the result
 * from `normed_input`. A large batch is normalised in parallel, in a separate stage. With at most one tile of rows, as
 * in decoding, each thread normalises a private copy of all rows, which is faster than another barrier.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *tile* is up to TILE_ROWS rows (tokens)
 * that are multiplied at once.
 */
#ifndef DSPARK_STEP_STAGES_INPUT_NORM_H
#define DSPARK_STEP_STAGES_INPUT_NORM_H

#include <string.h>

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/quantize_activations.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "context.h"
#include "hadamard_rotation.h"
#include "run_stage.h"
#include "tasks.h"

/* Normalise and quantise `rows` into `out`. Unless it is NULL, `float_output` gets them in fp32, before rotation. */
static void norm_rows(const thread_context *ctx, range rows, float *float_output, const activations *out)
{
    const int64_t width = ctx->net->hidden_size;
    for (int64_t r = rows.begin; r < rows.end; r++) {
        float *normed = float_output ? float_output + r * width : ctx->row_buffer;
        const float *x = sublayer_input(ctx, ctx->norm.row_indices ? ctx->norm.row_indices[r] : r);
        if (ctx->norm.weight)
            rms_norm(x, ctx->norm.weight, width, (float)ctx->net->epsilon, normed);
        else if (float_output)
            memcpy(normed, x, (size_t)width * sizeof(float));
        const float *input = rotate_row_for(ctx->norm.consumers[0], ctx->norm.weight ? normed : x, ctx->row_buffer);
        quantize_row(out, r, /*first_input=*/0, input, width);
    }
    store_super_scales(out, rows.begin, rows.end);
}

/* Stage: norm and quantise all requested rows into `ctx->normed`. */
static void norm_all_rows(const thread_context *ctx)
{
    const activations out = inputs_for(&ctx->normed, ctx->norm.consumers);
    EACH_TASK(ctx, row, ctx->norm.row_count, TILE_ROWS, NO_CLAIM_LIMIT)
        norm_rows(ctx, (range){row, min_i64(row + TILE_ROWS, ctx->norm.row_count)}, ctx->norm.float_output, &out);
}

/* Return the current stage's normed input. A small batch is normalised here, while `first_weights` are prefetched. */
static activations normed_input(const thread_context *ctx, const char *first_weights)
{
    if (ctx->norm.row_count > TILE_ROWS)
        return ctx->normed;
    weight_prefetcher prefetcher = start_prefetcher(first_weights);
    activations out = inputs_for(&ctx->local_normed, ctx->norm.consumers);
    out.prefetcher = &prefetcher;
    /* Only thread 0 writes the shared fp32 copy. */
    norm_rows(ctx, (range){0, ctx->norm.row_count}, ctx->thread_index ? NULL : ctx->norm.float_output, &out);
    out.prefetcher = NULL;
    return out;
}

/* Set what `normed_input` will return in the next stage. More than one tile of rows is normed now, in its own stage. */
static void prepare_normed_input(thread_context *ctx, norm_request request)
{
    ctx->norm = request;
    if (request.row_count > TILE_ROWS)
        run_stage(ctx, norm_all_rows, threads_for_rows(ctx));
}

/* Run a matmul stage that gets its input from `normed_input`. */
static void run_stage_with_norm(thread_context *ctx, stage_fn *stage, norm_request request)
{
    prepare_normed_input(ctx, request);
    run_stage(ctx, stage, threads_for_matmul(ctx, request.consumers[0]));
}

#endif
