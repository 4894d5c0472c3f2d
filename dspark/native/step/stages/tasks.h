/* The parallel loops of a stage: EACH_TILE, EACH_TASK and EACH_PASS_ROW. Every thread runs the same loop, and each
 * iteration is executed by exactly one of them. A stage may contain only one such loop, because the work queues are
 * refilled only between stages, and a second loop would find them empty.
 *
 * A *task* is a few output columns for one *chunk* of rows, which is about as many rows as fit in the L2 cache. Each
 * thread's queue starts with a contiguous share of the columns, and threads/work_stealing.h balances the rest.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *tile* is up to TILE_ROWS rows (tokens)
 * that are multiplied at once.
 */
#ifndef DSPARK_STEP_STAGES_TASKS_H
#define DSPARK_STEP_STAGES_TASKS_H

#include "../common.h"
#include "../simd/simd.h"
#include "../threads/work_stealing.h"
#include "context.h"

/* Return one thread's even share of `count` items, in multiples of `granularity`. Rounding favours thread 0, because it
 * starts first. */
INLINE range even_share(int thread_index, int thread_count, int64_t count, int64_t granularity)
{
    const int64_t units = ceil_div(count, granularity);
    const int64_t begin = ceil_div(units * thread_index, thread_count);
    const int64_t end = ceil_div(units * (thread_index + 1), thread_count);
    return (range){min_i64(count, begin * granularity), min_i64(count, end * granularity)};
}

INLINE range thread_share(const thread_context *ctx, int64_t count, int64_t granularity)
{
    return even_share(ctx->thread_index, ctx->thread_count, count, granularity);
}

/* One thread's iterator over the tasks of a stage. */
typedef struct {
    /* These describe the loop, and are equal in all threads. */
    int64_t columns;
    int64_t task_width; /* the number of columns in a task */
    int64_t total_rows;
    int64_t rows_per_chunk;
    int64_t max_claim; /* the most tasks to claim at once, which should be few if their costs differ */
    int over_experts;  /* whether this is an MoE stage, with the columns of all expert batches concatenated */

    /* These describe the queue from which this thread currently claims tasks. */
    int queue_distance; /* 0 for its own queue, 1 for the next thread's, and so on */
    int64_t queue_first_column;
    int64_t tasks_per_chunk; /* 0 until the queue's size has been computed */
    int64_t task_count;
    range claimed; /* the tasks that this thread has claimed and not yet begun */

    /* These describe the current task. */
    int64_t column;
    int64_t first_row, end_row;
} task_iterator;

#define NO_CLAIM_LIMIT INT64_MAX

/* From this many rows on, a matmul's tasks take so long that frequent claims cost nothing. A thread then claims only a
 * few at once, so that the others do not wait for a thread on a slow efficiency core. */
#define LARGE_BATCH_ROWS 64
#define LARGE_BATCH_CLAIM_LIMIT 2

INLINE int64_t matmul_claim_limit(int64_t rows)
{
    return rows >= LARGE_BATCH_ROWS ? LARGE_BATCH_CLAIM_LIMIT : NO_CLAIM_LIMIT;
}

/* Reading an expert's weights takes about as long as computing this many rows with them. */
#define EXPERT_READ_COST_ROWS 2

/* Return the first task in a thread's queue in an MoE stage. Queues get equal costs instead of equal numbers of tasks,
 * because a popular expert has many times the rows of another. */
static int64_t first_expert_task(const thread_context *ctx, int thread_index, int64_t tasks_per_batch)
{
    const moe_routing *routing = &ctx->routing;
    /* The last expert's end in the sorted choices is the number of rows in all batches. */
    const int64_t routed_rows = routing->expert_ends[ctx->net->expert_count - 1];
    const int64_t total_cost = routed_rows + EXPERT_READ_COST_ROWS * routing->batch_count;
    int64_t cost_before = total_cost * tasks_per_batch * thread_index / ctx->thread_count;
    for (int64_t batch = 0; batch < routing->batch_count; batch++) {
        const int64_t task_cost = routing->batches[batch].row_count + EXPERT_READ_COST_ROWS;
        if (cost_before < task_cost * tasks_per_batch)
            return batch * tasks_per_batch + cost_before / task_cost;
        cost_before -= task_cost * tasks_per_batch;
    }
    return routing->batch_count * tasks_per_batch;
}

/* Return the columns that the queue of thread `owner` starts with. */
INLINE range queue_columns(const thread_context *ctx, const task_iterator *tasks, int owner)
{
    if (!tasks->over_experts)
        return even_share(owner, ctx->thread_count, tasks->columns, tasks->task_width);
    const int64_t tasks_per_batch = tasks->columns / tasks->task_width / ctx->routing.batch_count;
    return (range){first_expert_task(ctx, owner, tasks_per_batch) * tasks->task_width,
                   first_expert_task(ctx, owner + 1, tasks_per_batch) * tasks->task_width};
}

/* Fill `tasks->claimed` from this thread's queue, or else from another's. Return 0 if all queues are empty. */
static int claim_next_tasks(const thread_context *ctx, task_iterator *tasks)
{
    while (tasks->queue_distance < ctx->thread_count) {
        const int owner = thread_at_distance(ctx->thread_count, ctx->thread_index, tasks->queue_distance);
        if (!tasks->tasks_per_chunk) {
            const range share = queue_columns(ctx, tasks, owner);
            tasks->queue_first_column = share.begin;
            tasks->tasks_per_chunk = ceil_div(share.end - share.begin, tasks->task_width);
            tasks->task_count = tasks->tasks_per_chunk;
            if (tasks->total_rows > tasks->rows_per_chunk)
                tasks->task_count *= ceil_div(tasks->total_rows, tasks->rows_per_chunk);
        }
        const int is_stealing = tasks->queue_distance > 0;
        /* A single thread needs no atomics. It takes all tasks in its first call, and finds none in its second. */
        if (ctx->thread_count == 1)
            tasks->claimed = (range){tasks->claimed.end, tasks->task_count};
        else
            tasks->claimed =
                claim_tasks(&ctx->queues, ctx->thread_count, owner, is_stealing, tasks->task_count, tasks->max_claim);
        if (tasks->claimed.begin < tasks->claimed.end)
            return 1;
        tasks->tasks_per_chunk = 0;
        tasks->queue_distance =
            next_nonempty_queue(&ctx->queues, ctx->thread_count, ctx->thread_index, tasks->queue_distance + 1);
    }
    return 0;
}

/* Advance to this thread's next task. Return 0 if none is left. */
static int next_task(const thread_context *ctx, task_iterator *tasks)
{
    if (tasks->claimed.begin == tasks->claimed.end && !claim_next_tasks(ctx, tasks))
        return 0;
    /* The first chunk avoids the division, which would take as long as a whole task of a small matrix. */
    const int64_t task = tasks->claimed.begin++;
    const int64_t chunk = task < tasks->tasks_per_chunk ? 0 : task / tasks->tasks_per_chunk;
    tasks->column = tasks->queue_first_column + (task - chunk * tasks->tasks_per_chunk) * tasks->task_width;
    tasks->first_row = chunk * tasks->rows_per_chunk;
    tasks->end_row = min_i64(tasks->total_rows, tasks->first_row + tasks->rows_per_chunk);
    return 1;
}

/* Take up to `limit` further tasks out of this thread's claim, and return their number. In a loop with one chunk, their
 * columns continue those of the current task. */
INLINE int64_t take_claimed_tasks(task_iterator *tasks, int64_t limit)
{
    const int64_t count = min_i64(limit, tasks->claimed.end - tasks->claimed.begin);
    tasks->claimed.begin += count;
    return count;
}

/* Describe the tasks of a matmul with `columns` output features, of which each task computes `task_width`. */
#define MATMUL_TASKS(columns, task_width, total_rows, in_features)                                                     \
    {columns, task_width, total_rows, chunk_rows(in_features), .max_claim = matmul_claim_limit(total_rows)}

/* Describe the tasks of a loop without rows: `count` items, of which each task takes `step`. */
#define RANGE_TASKS(count, step, claim_limit)                                                                          \
    {count, step, .total_rows = 1, .rows_per_chunk = 1, .max_claim = claim_limit}

/* Loop over the tiles of a range of rows. This declares the tile's index, its first row, and the number of its rows. */
#define EACH_TILE_OF(rows, tile, row, row_count)                                                                       \
    for (int64_t tile = 0, row = (rows).begin, row_count; (row_count = min_i64(TILE_ROWS, (rows).end - row)) > 0;      \
         tile++, row += TILE_ROWS)

/* Loop over this thread's part of `tasks`, and over the tiles of rows in each task. This declares the task's first
 * column, the tile's first row, and the number of the tile's rows. */
#define EACH_TILE(ctx, tasks, first_column, row, row_count)                                                            \
    while (next_task(ctx, &(tasks)))                                                                                   \
        for (int64_t first_column = (tasks).column, row = (tasks).first_row, row_count;                                \
             (row_count = min_i64(TILE_ROWS, (tasks).end_row - row)) > 0; row += TILE_ROWS)

/* The parallel form of `for (index = 0; index < count; index += step)`. A thread claims up to `claim_limit` iterations
 * at once. The inner loop runs once, and only serves to declare `index`. */
#define EACH_TASK(ctx, index, count, step, claim_limit)                                                                \
    for (task_iterator tasks_ = RANGE_TASKS(count, step, claim_limit); next_task(ctx, &tasks_);)                       \
        for (int64_t index = tasks_.column, once_ = 1; once_; once_ = 0)

/* The parallel loop over all rows of the pass. */
#define EACH_PASS_ROW(ctx, row) EACH_TASK(ctx, row, (ctx)->pass->rows, /*step=*/1, NO_CLAIM_LIMIT)

#endif
