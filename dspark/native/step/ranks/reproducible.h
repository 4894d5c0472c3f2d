/* RMSNorm, residual addition and the MoE router for all_reduce.h.
 *
 * Under tensor parallelism, each rank holds a shard of every expert and runs the router itself. All ranks must select
 * the same experts, even if two scores differ only in their last bit, so no order of summation depends on LANES.
 *
 * These functions use no fused multiply-add, unlike their counterparts in a single rank's pass. Switching to those
 * counterparts would change the output under tensor parallelism, and would need a new `arithmetic.VERSION`.
 */
#ifndef DSPARK_STEP_RANKS_REPRODUCIBLE_H
#define DSPARK_STEP_RANKS_REPRODUCIBLE_H

#include <math.h>
#include <string.h>

#include "../common.h"
#include "../matmul/weight_layout.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../stages/context.h"
#include "../stages/tasks.h"
#include "../step.h"

/* The number of rows that share one reading of the router's weights. */
#define ROUTER_ROWS 4

/* Compute x += scale * addend. */
INLINE void add_scaled_reproducibly(float *x, const float *addend, float scale, int64_t count)
{
    for (int64_t i = 0; i < count; i += LANES)
        store(x + i, load(x + i) + load(addend + i) * scale);
}

/* Apply RMSNorm to one row. It keeps BLOCK partial sums, whatever the vector width is. */
static void rms_norm_reproducibly(const network *net, const float *x, const float *weight, double epsilon, float *out)
{
    vec_f32 squares[BLOCK / LANES] = {{0}};
    for (int64_t first = 0; first < net->hidden_size; first += BLOCK) {
        UNROLLED for (int i = 0; i < BLOCK; i += LANES)
            squares[i / LANES] += load(x + first + i) * load(x + first + i);
    }
    float total = 0;
    for (int i = 0; i < BLOCK; i++)
        total += squares[i / LANES][i % LANES];
    const float scale = 1 / sqrtf(total / (float)net->hidden_size + (float)epsilon);
    for (int64_t i = 0; i < net->hidden_size; i += LANES)
        store(out + i, load(x + i) * scale * load(weight + i));
}

/* Stage: write the router's normed inputs into `sublayer_output`, which is free until the shared expert writes it. */
static void norm_for_router(const thread_context *ctx)
{
    const network *net = ctx->net;
    const float *weight = current_layer(ctx)->experts.router_norm;
    EACH_PASS_ROW(ctx, row) {
        float *input = ctx->sublayer_output + row * net->hidden_size;
        if (weight)
            rms_norm_reproducibly(net, sublayer_input(ctx, row), weight, net->epsilon, input);
        else
            memcpy(input, sublayer_input(ctx, row), (size_t)net->hidden_size * sizeof(float));
    }
}

/* Compute PANEL_COLUMNS router logits of ROWS rows. Each lane belongs to one expert, and sums its inputs in order. */
INLINE void router_tile(const int ROWS, const thread_context *ctx, const matrix *router, int64_t column, int64_t row)
{
    const int64_t in_features = router->in_features;
    const int64_t width = round_up(router->out_features, BLOCK);
    const float *weights = (const float *)panel_at(router, column);
    const float *x = ctx->sublayer_output + row * in_features;
    vec_f32 sums[ROUTER_ROWS][2];
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            sums[r][v] = router->bias ? load(router->bias + column + v * LANES) : (vec_f32){0};
    for (int64_t i = 0; i < in_features; i++, weights += PANEL_COLUMNS) {
        prefetch((const char *)weights + PREFETCH_DISTANCE, 4 * PANEL_COLUMNS);
        EACH_ROW(r, ROWS)
            EACH_VECTOR(v)
                sums[r][v] += load(weights + v * LANES) * x[r * in_features + i];
    }
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            store(ctx->routing.scores + (row + r) * width + column + v * LANES, sums[r][v]);
}

/* Stage: compute the router's logits from the output of `norm_for_router`. */
static void moe_router_reproducibly(const thread_context *ctx)
{
    const matrix *router = &current_layer(ctx)->experts.router;
    EACH_TASK(ctx, column, router->out_features, PANEL_COLUMNS, NO_CLAIM_LIMIT) {
        int64_t row = 0;
        for (; row + ROUTER_ROWS <= ctx->pass->rows; row += ROUTER_ROWS)
            router_tile(ROUTER_ROWS, ctx, router, column, row);
        for (; row < ctx->pass->rows; row++)
            router_tile(/*ROWS=*/1, ctx, router, column, row);
    }
}

#endif
