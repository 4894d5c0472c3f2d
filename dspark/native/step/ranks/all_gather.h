/* Tensor parallelism by all-gather, which is bit-identical to a single rank. all_reduce.h has less traffic.
 *
 * Each rank holds some output features of every matrix, so no sum is split between ranks. After a stage, the ranks
 * all-gather their shards of its output, which the next matmul needs whole. Outside this mode, the `run_*` functions
 * here simply run their stage.
 *
 * Functions that return an int return 0 if the connection to the other ranks is lost, and otherwise 1.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *row* is one token of the batch.
 */
#ifndef DSPARK_STEP_RANKS_ALL_GATHER_H
#define DSPARK_STEP_RANKS_ALL_GATHER_H

#include <string.h>

#include "../common.h"
#include "../layers/residual.h"
#include "../matmul/activations.h"
#include "../matmul/quantize_activations.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "../stages/context.h"
#include "../stages/run_stage.h"
#include "../stages/shards.h"
#include "../stages/tasks.h"
#include "../step.h"

/* Stage: move the gathered shards of all ranks to where a single rank would have written these values. */
static void merge_gathered_shards(const thread_context *ctx)
{
    const decoder_layer *layer = current_layer(ctx);
    const activations next_input = ctx->sharded_tensor == SHARDED_HEADS
                                       ? INPUTS_FOR(&ctx->attention_output, &layer->out)
                                       : INPUTS_FOR(&ctx->intermediate, &layer->down);
    EACH_TASK(ctx, first_row, ctx->pass->rows, TILE_ROWS, NO_CLAIM_LIMIT)
        for (int64_t row = first_row; row < min_i64(first_row + TILE_ROWS, ctx->pass->rows); row++)
            for (int64_t rank = 0; rank < ctx->pass->group->size; rank++) {
                const range columns = shard_columns(ctx->pass->group, ctx->sharded_tensor, rank);
                const int64_t count = columns.end - columns.begin;
                const int64_t offset = row * ctx->net->hidden_size + columns.begin;
                if (ctx->sharded_tensor != SHARDED_RESIDUAL)
                    quantize_row(&next_input, row, columns.begin, shard_row(ctx, rank, row), count);
                else if (ctx->output_norm)
                    memcpy(ctx->sublayer_output + offset, shard_row(ctx, rank, row), (size_t)count * sizeof(float));
                else
                    add_scaled(ctx->residual + offset, shard_row(ctx, rank, row), (float)ctx->net->residual_scale,
                               count);
            }
}

/* Run a stage that computes this rank's shard of `tensor`, a SHARDED_* value, and all-gather the result. */
static int run_sharded_stage(thread_context *ctx, int tensor, stage_fn *stage, int thread_count)
{
    const rank_group *group = uses_all_gather(ctx) ? ctx->pass->group : NULL;
    ctx->sharded_tensor = tensor;
    ctx->shard_floats = group ? ctx->pass->rows * max_shard_width(group, tensor) : 0;
    run_stage(ctx, stage, thread_count);
    if (!group)
        return 1;
    if (group->gather(group->context, ctx->shards, ctx->shard_floats * 4))
        return 0;
    run_row_stage(ctx, merge_gathered_shards);
    return 1;
}

/* Run a stage that calls `matmul_into_residual` with `weight`, and complete the addition. `output_norm` may be NULL. */
static int run_residual_stage(thread_context *ctx, stage_fn *stage, const matrix *weight, const float *output_norm)
{
    ctx->output_norm = output_norm;
    if (!run_sharded_stage(ctx, SHARDED_RESIDUAL, stage, threads_for_matmul(ctx, weight)))
        return 0;
    if (output_norm)
        run_row_stage(ctx, norm_and_add_to_residual);
    return 1;
}

/* Sum the ranks' embeddings. One rank has each token's row and the others have zeros, so the sum is exact. */
static int all_gather_embeddings(thread_context *ctx)
{
    const rank_group *group = ctx->pass->group;
    const int64_t count = ctx->pass->rows * ctx->net->hidden_size;
    memcpy(ctx->shards + group->rank * count, ctx->residual, (size_t)count * sizeof(float));
    if (group->gather(group->context, ctx->shards, count * 4))
        return 0;
    for (int64_t rank = 0; rank < group->size; rank++)
        if (rank != group->rank)
            add_scaled(ctx->residual, ctx->shards + rank * count, /*scale=*/1, count);
    return 1;
}

#endif
