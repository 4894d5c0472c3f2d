/* Runs a stage on the thread pool, and chooses how many threads it gets.
 *
 * A *stage* is one parallel step of the forward pass, such as a matmul with its activation function. `run_stage`
 * returns when all threads have finished, so it is the barrier between two stages. Only the thread that drives the pass
 * calls it.
 */
#ifndef DSPARK_STEP_STAGES_RUN_STAGE_H
#define DSPARK_STEP_STAGES_RUN_STAGE_H

#include <stdatomic.h>

#include "../common.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../step.h"
#include "../threads/threadpool.h"
#include "../threads/work_stealing.h"
#include "context.h"
#include "scratch.h"
#include "tasks.h"

/* A job in the style of the thread pool, to be run on torch's OpenMP threads. */
typedef struct {
    void (*work)(void *, int, int);
    void *context;
    int thread_count;
    _Atomic int next_index;
} openmp_job;

/* Claim thread indices until none is left. OpenMP passes no index, and may start fewer threads than were requested. */
static void run_unclaimed_indices(void *context)
{
    openmp_job *job = context;
    for (int thread_index; (thread_index = atomic_fetch_add(&job->next_index, 1)) < job->thread_count;)
        job->work(job->context, thread_index, job->thread_count);
}

static void dispatch_on_openmp(const openmp_threads *openmp, void (*work)(void *, int, int), void *context,
                               int thread_count)
{
    dspark_openmp_run(openmp, run_unclaimed_indices, &(openmp_job){work, context, thread_count, 0});
}

/* Run the current stage on a private copy of the context, which gets this thread's index and scratch buffers. */
static void run_stage_on_thread(void *shared_context, int thread_index, int thread_count)
{
    thread_context ctx = *(const thread_context *)shared_context;
    ctx.thread_index = thread_index;
    ctx.thread_count = thread_count;
    /* Prefetch the work queue that this thread will use in the next stage. Each stage has the next epoch. */
    prefetch_for_write(queue_word(&ctx.queues, thread_index, ctx.queues.epoch + 1), /*count=*/1, /*stride_bytes=*/0);
    alloc_thread_scratch(&ctx, ctx.thread_scratch + (size_t)thread_index * ctx.thread_scratch_bytes);
    ctx.stage(&ctx);
}

/* Run `stage` on `thread_count` threads, and wait for all of them. */
static void run_stage(thread_context *ctx, stage_fn *stage, int thread_count)
{
    ctx->stage = stage;
    if (thread_count == 1) {
        run_stage_on_thread(ctx, /*thread_index=*/0, /*thread_count=*/1);
        return;
    }
    reset_work_queues(&ctx->queues, ctx->max_threads, thread_count);
    if (ctx->openmp)
        dispatch_on_openmp(ctx->openmp, run_stage_on_thread, ctx, thread_count);
    else
        dspark_threadpool_dispatch(run_stage_on_thread, ctx, thread_count);
}

/* Return the thread count for a stage that multiplies all rows with `weight`. */
INLINE int threads_for_matmul(const thread_context *ctx, const matrix *weight)
{
    return threads_for_matmul_rows(ctx->max_threads, weight, ctx->pass->rows);
}

/* Return the thread count for a row-wise stage. One value of a row takes as long as reading 16 bytes of weights. */
INLINE int threads_for_rows(const thread_context *ctx)
{
    return (int)min_i64(ctx->pass->rows,
                        threads_for_bytes(ctx->max_threads, 16 * ctx->pass->rows * ctx->net->hidden_size));
}

/* Run a stage with little work per row. Up to TILE_ROWS rows, the calling thread alone is faster than the pool. */
static void run_row_stage(thread_context *ctx, stage_fn *stage)
{
    run_stage(ctx, stage, ctx->pass->rows > TILE_ROWS ? threads_for_rows(ctx) : 1);
}

#endif
