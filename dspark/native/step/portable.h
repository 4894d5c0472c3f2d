/* Arithmetic whose bits are the same in every instruction set: nothing is fused, and no order depends on LANES.
 *
 * Each rank holds a part of every expert, so all must choose the same ones, even where two scores differ in their last
 * bit. In the compact exchange, the router and all that writes the residual stream therefore use only this. Mixers
 * are too large for that, so see `compare_kernels` in all_reduce.h.
 */
#include "streams.h"

/* The number of rows that share one reading of the router's weights. */
#define ROUTER_ROWS 4

INLINE void add_portably(float *x, const float *part, float scale, int64_t count)
{
    for (int64_t i = 0; i < count; i += LANES)
        store(x + i, load(x + i) + load(part + i) * scale);
}

/* RMSNorm of a row of the residual stream's width. */
static void norm_portably(const network *net, const float *x, const float *weight, float *out)
{
    floats squares[BLOCK / LANES] = {{0}};
    for (int64_t first = 0; first < net->hidden; first += BLOCK) UNROLLED
        for (int i = 0; i < BLOCK; i += LANES)
            squares[i / LANES] += load(x + first + i) * load(x + first + i);
    float total = 0;
    for (int i = 0; i < BLOCK; i++)
        total += squares[i / LANES][i % LANES];
    const float scale = 1 / sqrtf(total / (float)net->hidden + (float)net->epsilon);
    for (int64_t i = 0; i < net->hidden; i += LANES)
        store(out + i, load(x + i) * scale * load(weight + i));
}

/* Put the router's inputs into `unnormed`, which is free until the shared expert writes it. */
static void norm_for_router(const member *me)
{
    const network *net = me->net;
    const float *weight = net->layers[me->layer].experts.router_norm;
    EACH_PASS_ROW(row) {
        float *input = me->unnormed + row * net->hidden;
        if (weight)
            norm_portably(net, sublayer_input(me, row), weight, input);
        else
            memcpy(input, sublayer_input(me, row), (size_t)net->hidden * 4);
    }
}

/* Score one panel of an fp32 router for R rows. A lane belongs to one expert, and adds its inputs in order. */
INLINE void score_rows(const int R, const member *me, const matrix *router, int64_t column, int64_t row)
{
    const int64_t inputs = router->inputs, width = up(router->outputs, BLOCK);
    const float *weights = (const float *)panel_at(router, column), *x = me->unnormed + row * inputs;
    floats sums[ROUTER_ROWS][2];
    EACH_ROW
        BOTH
            sums[r][h] = router->bias ? load(router->bias + column + h * LANES) : (floats){0};
    for (int64_t i = 0; i < inputs; i++, weights += COLUMNS) {
        fetch((const char *)weights + AHEAD, 4 * COLUMNS);
        EACH_ROW
            BOTH
                sums[r][h] += load(weights + h * LANES) * x[r * inputs + i];
    }
    EACH_ROW
        BOTH
            store(me->routes.scores + (row + r) * width + column + h * LANES, sums[r][h]);
}

static void score_experts_portably(const member *me)
{
    const matrix *router = &me->net->layers[me->layer].experts.router;
    EACH_OF(column, router->outputs, COLUMNS, ANY_RUN) {
        int64_t row = 0;
        for (; row + ROUTER_ROWS <= me->pass->rows; row += ROUTER_ROWS)
            score_rows(ROUTER_ROWS, me, router, column, row);
        for (; row < me->pass->rows; row++)
            score_rows(1, me, router, column, row);
    }
}
