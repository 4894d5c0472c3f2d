/* The buffers through which tensor-parallel ranks exchange data, and where each rank's shard is in them.
 * ranks/all_gather.h and ranks/all_reduce.h explain the two modes of exchange.
 */
#ifndef DSPARK_STEP_STAGES_SHARDS_H
#define DSPARK_STEP_STAGES_SHARDS_H

#include <string.h>

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/quantize_activations.h"
#include "../step.h"
#include "context.h"

/* The mode of exchange follows from `quant_bytes`: 0 for the all-gather, and 1 or 2 for the quantised all-reduce. */
INLINE int uses_all_gather(const thread_context *ctx) { return ctx->pass->group && !ctx->pass->group->quant_bytes; }
INLINE int uses_all_reduce(const thread_context *ctx) { return ctx->pass->group && ctx->pass->group->quant_bytes; }

/* Return the size of one row's sum in the all-reduce. Each block is a two-byte scale and BLOCK integers. */
INLINE int64_t quantized_sum_bytes(int64_t hidden_size, int64_t quant_bytes)
{
    return hidden_size / BLOCK * (2 + BLOCK * quant_bytes);
}

/* Return the most that an all-reduce sends per row: separate 16-bit sums of the routed and the shared experts. */
INLINE int64_t max_all_reduce_row_bytes(int64_t hidden_size)
{
    return 2 * quantized_sum_bytes(hidden_size, /*quant_bytes=*/2);
}

/* Return the columns that a rank computes of `tensor`, which is one of the SHARDED_* values. */
INLINE range shard_columns(const rank_group *group, int tensor, int64_t rank)
{
    const int64_t *bounds = group->bounds + tensor * (group->size + 1);
    return (range){bounds[rank], bounds[rank + 1]};
}

static int64_t max_shard_width(const rank_group *group, int tensor)
{
    int64_t widest = 0;
    for (int64_t rank = 0; rank < group->size; rank++) {
        const range columns = shard_columns(group, tensor, rank);
        widest = max_i64(widest, columns.end - columns.begin);
    }
    return widest;
}

/* Return one row of a rank's shard in the all-gather buffer. */
INLINE float *shard_row(const thread_context *ctx, int64_t rank, int64_t row)
{
    const range columns = shard_columns(ctx->pass->group, ctx->sharded_tensor, rank);
    return ctx->shards + rank * ctx->shard_floats + row * (columns.end - columns.begin);
}

/* Store `x` as input of the next matmul: in `dst`, or in this rank's shard if an all-gather must come first. */
INLINE void emit_activations(const thread_context *ctx, const activations *dst, int64_t row, int64_t first_input,
                             const float *x, int64_t count)
{
    if (uses_all_gather(ctx))
        memcpy(shard_row(ctx, ctx->pass->group->rank, row) + first_input, x, (size_t)count * sizeof(float));
    else
        quantize_row(dst, row, first_input, x, count);
}

#endif
