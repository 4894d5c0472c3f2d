/* The multithreaded matmul of a stage, and the prefetching of the next stage's weights. Every thread of a stage calls
 * `matmul`, which runs the micro-kernels of matmul/matmul.h on the tiles that this thread claims.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *tile* is up to TILE_ROWS rows (tokens)
 * that are multiplied at once. A *panel* is PANEL_COLUMNS columns (output features), interleaved with one per SIMD
 * lane.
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
 * Q4_K's kernel needs the activations' `super_block_scales`, which `x` lacks if several threads wrote parts of each
 * row. Each thread then computes a private copy, valid until its next call. That is faster than another stage. */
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

/* Divide a matmul into tasks, like MATMUL_TASKS, for a stage that calls `matmul_tiles` with weights like `weight`.
 *
 * A task is `task_width` columns of one *chunk* of rows. The prefill kernel (gemm_strips.h) prefetches its activations,
 * so its chunks need not fit in the L2 cache. They are few and equally large, because each reads all weights again. */
INLINE task_iterator chunk_tasks(const matrix *weight, int64_t columns, int64_t task_width, int64_t total_rows,
                                 int64_t in_features)
{
    const int64_t max_rows = MAX_CHUNK_TILES * TILE_ROWS;
    task_iterator tasks = MATMUL_TASKS(columns, task_width, total_rows, in_features);
    if (strip_kernel_for(weight, total_rows)) {
        tasks.rows_per_chunk = round_up(ceil_div(total_rows, ceil_div(total_rows, max_rows)), TILE_ROWS);
        /* These tasks are long, so a thread that claimed two would keep the others waiting. */
        tasks.max_claim = 1;
    } else {
        tasks.rows_per_chunk = min_i64(tasks.rows_per_chunk, max_rows);
    }
    return tasks;
}

/* Compute out = x @ weight^T, or out = addend + scale * (x @ weight^T) if `addend` is not NULL. Both arrays are
 * [total_rows, out_features rounded up to BLOCK], and may be the same. */
static void matmul(const thread_context *ctx, const matrix *weight, const activations *x, int64_t total_rows,
                   const float *addend, float scale, float *out)
{
    const int64_t width = round_up(weight->out_features, BLOCK);
    activations chunk;
    int64_t chunk_first_row = -1;
    task_iterator tasks = chunk_tasks(weight, weight->out_features, PANEL_COLUMNS, total_rows, weight->in_features);
    while (next_task(ctx, &tasks)) {
        const range rows = {tasks.first_row, tasks.end_row};
        output_tile y[MAX_CHUNK_TILES];
        if (chunk_first_row != rows.begin) {
            chunk_first_row = rows.begin;
            chunk = with_super_scales(ctx, x, weight, rows.begin, rows.end);
        }
        prefetch_for_write(out + rows.begin * width + tasks.column, rows.end - rows.begin, 4 * width);
        matmul_tiles(weight, tasks.column, &chunk, rows, y);
        for (int64_t row = rows.begin; row < rows.end; row++)
            EACH_VECTOR(v) {
                const int64_t i = row * width + tasks.column + v * LANES;
                const vec_f32 product = row_of_tiles(y, row - rows.begin)[v];
                store(out + i, addend ? fmadd(product, broadcast(scale), load(addend + i)) : product);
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
