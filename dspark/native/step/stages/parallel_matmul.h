/* The multithreaded matmul of a stage, and the prefetching of the next stage's weights. Every thread of a stage calls
 * `matmul`, which runs the micro-kernels of matmul/matmul.h on the tiles that this thread claims.
 */
#ifndef DSPARK_STEP_STAGES_PARALLEL_MATMUL_H
#define DSPARK_STEP_STAGES_PARALLEL_MATMUL_H

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/matmul.h"
#include "../matmul/quantize_activations.h"
#include "../matmul/tile.h"
#include "../matmul/weight_layout.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../step.h"
#include "../threads/work_stealing.h"
#include "context.h"
#include "tasks.h"

/* Return the first panel that this thread will read in the matmul with `weight`, which may be in a later stage. */
INLINE const char *first_panel(const thread_context *ctx, const matrix *weight, int64_t task_width)
{
    const int thread_count = threads_for_matmul_rows(ctx->max_threads, weight, ctx->pass->rows);
    return panel_at(weight, even_share(ctx->thread_index, thread_count, weight->out_features, task_width).begin);
}

/* Prefetch this thread's first weights of the next matmul, so that the memory bus is not idle during the barrier. */
INLINE void prefetch_next_matmul(const thread_context *ctx, const matrix *next, int64_t task_width)
{
    const char *src = first_panel(ctx, next, task_width);
    for (int i = 0; i < PREFETCH_DISTANCE; i += CACHE_LINE_BYTES)
        prefetch_to_l2(src + i);
}

/* Return a view of `x` for multiplying the rows [row, end_row) with `weight`.
 *
 * Q4_K needs `super_block_scales`, which are missing if several threads wrote parts of each row. Each
 * thread then computes them for itself, which is faster than another stage. They stay valid until its next call. */
static activations with_super_scales(const thread_context *ctx, const activations *x, const matrix *weight, int64_t row,
                                     int64_t end_row)
{
    activations out = INPUTS_FOR(x, weight);
    if (!out.super_scales && encoding_for(weight->format, weight->int8_activations) == ACT_INT8_FOR_Q4_K) {
        out.super_scales = ctx->super_scales;
        out.super_scales_first_row = row;
        store_super_scales(&out, row, end_row);
    }
    return out;
}

/* Compute out = x @ weight^T, or out = addend + scale * (x @ weight^T) if `addend` is not NULL. Both arrays are
 * [total_rows, out_features rounded up to BLOCK], and may be the same. */
static void matmul(const thread_context *ctx, const matrix *weight, const activations *x, int64_t total_rows,
                   const float *addend, float scale, float *out)
{
    const int64_t width = round_up(weight->out_features, BLOCK);
    activations chunk;
    int64_t chunk_first_row = -1;
    task_iterator tasks = MATMUL_TASKS(weight->out_features, PANEL_COLUMNS, total_rows, weight->in_features);
    EACH_TILE(ctx, tasks, column, row, row_count) {
        output_tile y;
        if (chunk_first_row != tasks.first_row) {
            chunk_first_row = tasks.first_row;
            chunk = with_super_scales(ctx, x, weight, chunk_first_row, tasks.end_row);
        }
        prefetch_for_write(out + row * width + column, row_count, 4 * width);
        matmul_tile(weight, column, &chunk, row, (int)row_count, y);
        for (int r = 0; r < row_count; r++)
            EACH_VECTOR(v) {
                const int64_t i = (row + r) * width + column + v * LANES;
                store(out + i, addend ? fmadd(y[r][v], broadcast(scale), load(addend + i)) : y[r][v]);
            }
    }
}

/* One of several matrices with the same input, whose output features a stage treats as one concatenated range. */
typedef struct {
    const matrix *weight;
    const float *head_norm; /* the RMSNorm weight for each head of its output, or NULL */
    int64_t first_column;   /* where its output features begin in that range */
} projection;

/* Return which of `count` projections, in ascending order, a column belongs to. */
INLINE const projection *projection_at(const projection *projections, int count, int64_t column)
{
    const projection *found = projections + count - 1;
    while (found > projections && column < found->first_column)
        found--;
    return found;
}

#endif
