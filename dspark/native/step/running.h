/* Runs a stage on the thread pool, and chooses how many threads it gets.
 *
 * A *stage* is one parallel step of the forward pass, such as a matmul with its activation function. `run_stage`
 * returns when all threads have finished, so it is the barrier between two stages. Only the thread that drives the pass
 * calls it.
 */
#include "delta_net.h"

/* A job in the style of the thread pool, to be run on torch's OpenMP threads. */
typedef struct {
    void (*work)(void *, int, int);
    void *context;
    int thread_count;
    _Atomic int next_index;
} openmp_job;

/* Claim thread indices until none is left. OpenMP passes no index, and may start fewer threads than were requested. */
static void run_openmp_shares(void *context)
{
    openmp_job *job = context;
    for (int thread_index; (thread_index = atomic_fetch_add(&job->next_index, 1)) < job->thread_count;)
        job->work(job->context, thread_index, job->thread_count);
}

static void dispatch_on_openmp(const openmp_threads *openmp, void (*work)(void *, int, int), void *context,
                               int thread_count)
{
    dspark_openmp_run(openmp, run_openmp_shares, &(openmp_job){work, context, thread_count, 0});
}

/* Run the current stage on a private copy of the context, which gets this thread's index and scratch buffers. */
static void run_stage_on_thread(void *shared_context, int thread_index, int thread_count)
{
    thread_context ctx = *(const thread_context *)shared_context;
    ctx.thread_index = thread_index;
    ctx.thread_count = thread_count;
    /* Only the benchmark of load balancing sets `work_ns`. */
    const int64_t start_ns = ctx.pass->work_ns ? now_ns() : 0;
    int64_t throttled_since_ns = start_ns;
    ctx.throttled_since_ns = start_ns && thread_index == ctx.max_threads - 1 ? &throttled_since_ns : NULL;
    /* Fetch the cache line of the work queue that this thread will use in the next stage. */
    prefetch_for_write(queue_word(&ctx.queues, thread_index, ctx.queues.epoch + 1), 1, 0);
    alloc_thread_scratch(&ctx, ctx.thread_scratch + (size_t)thread_index * ctx.thread_scratch_bytes);
    ctx.stage(&ctx);
    throttle(&ctx);
    if (start_ns)
        __atomic_fetch_add(ctx.pass->work_ns, (now_ns() - start_ns) / (ctx.throttled_since_ns ? 2 : 1),
                           __ATOMIC_RELAXED);
}

/* Run `stage` on `thread_count` threads, and wait for all of them. */
static void run_stage(thread_context *ctx, stage_fn *stage, int thread_count)
{
    ctx->stage = stage;
    if (thread_count == 1) {
        run_stage_on_thread(ctx, 0, 1);
        return;
    }
    reset_work_queues(&ctx->queues, ctx->max_threads, thread_count);
    ctx->openmp ? dispatch_on_openmp(ctx->openmp, run_stage_on_thread, ctx, thread_count)
                : dspark_threadpool_dispatch(run_stage_on_thread, ctx, thread_count);
}

/* Return the thread count for a stage that multiplies all rows with `weight`. */
INLINE int threads_for_matmul(const thread_context *ctx, const matrix *weight)
{
    return threads_for_matmul_rows(ctx->max_threads, weight, ctx->pass->rows);
}

/* Return the thread count for a stage that works on the residual stream row by row. */
INLINE int threads_for_rows(const thread_context *ctx)
{
    return (int)min_i64(ctx->pass->rows,
                        threads_for_bytes(ctx->max_threads, 16 * ctx->pass->rows * ctx->net->hidden_size));
}

/* Return the thread count for one of the experts' matmuls. Computing four rows costs about as much as reading an
 * expert. */
INLINE int threads_for_experts(const thread_context *ctx, const matrix *weight)
{
    const int64_t expert_reads = max_i64(ctx->routing.batch_count, ctx->pass->rows * ctx->net->active_experts / 4);
    return threads_for_bytes(ctx->max_threads,
                             weight->out_features / ctx->net->expert_count * weight->column_bytes * expert_reads);
}

/* Return the thread count for attention, from the number of scores that it computes. */
static int threads_for_attention(const thread_context *ctx)
{
    int64_t scores_per_head = 0;
    for (const segment *seg = ctx->pass->segments; seg < ctx->pass->segments + ctx->pass->segment_count; seg++)
        scores_per_head +=
            seg->row_count * (seg->start_position + seg->row_count - visible_positions(ctx, seg, 0).begin);
    return threads_for_bytes(ctx->max_threads,
                             2 * scores_per_head * ctx->net->heads * ctx->net->layers[ctx->layer_index].head_dim);
}

/* Return the thread count for the recurrence, from the size of the states that the rows go through. */
INLINE int threads_for_delta_net(const thread_context *ctx)
{
    const delta_sizes *sizes = &ctx->net->delta;
    return threads_for_bytes(ctx->max_threads,
                             4 * ctx->pass->rows * sizes->value_heads * sizes->key_dim * sizes->value_dim);
}

/* Run a stage with little work per row. Up to one tile of rows, the calling thread alone is faster than the pool. */
static void run_row_stage(thread_context *ctx, stage_fn *stage)
{
    run_stage(ctx, stage, ctx->pass->rows > TILE_ROWS ? threads_for_rows(ctx) : 1);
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

INLINE int64_t matrix_bytes(const matrix *weight) { return weight->out_features * weight->column_bytes; }

/* Return the size of the experts that at least one row has chosen. */
static int64_t chosen_expert_bytes(const thread_context *ctx, const moe_weights *moe)
{
    const moe_routing *routing = &ctx->routing;
    int64_t chosen = 0;
    for (int64_t i = 0; i < routing->batch_count; i++)
        if (!i || routing->batches[i].expert != routing->batches[i - 1].expert)
            chosen++;
    return chosen * (matrix_bytes(&moe->gate) + matrix_bytes(&moe->up) + matrix_bytes(&moe->down)) /
           ctx->net->expert_count;
}

/* Compute the output of every choice, after `sort_choices_by_expert`. */
static void run_routed_experts(thread_context *ctx, const moe_weights *moe)
{
    if (ctx->pass->expert_bytes)
        *ctx->pass->expert_bytes += chosen_expert_bytes(ctx, moe);
    prepare_normed_input(ctx, (norm_request){moe->input_norm, ctx->pass->rows, .consumers = {&moe->gate, &moe->up}});
    run_stage(ctx, moe_gate_up, threads_for_experts(ctx, &moe->gate));
    run_stage(ctx, moe_down, threads_for_experts(ctx, &moe->down));
}

/* Compute the dense FFN or the shared expert into `sublayer_output`, without adding it to the residual stream. */
static void run_ffn_to_buffer(thread_context *ctx, const decoder_layer *layer)
{
    run_stage_with_norm(ctx, ffn_gate_up,
                        (norm_request){layer->ffn_norm, ctx->pass->rows, .consumers = {&layer->gate, &layer->up}});
    run_stage(ctx, ffn_down_to_buffer, threads_for_matmul(ctx, &layer->down));
}

/* Select experts by the router's logits, and compute their outputs and the shared expert's. */
static void run_moe_after_router(thread_context *ctx, const decoder_layer *layer)
{
    run_row_stage(ctx, moe_select_experts);
    sort_choices_by_expert(ctx);
    run_routed_experts(ctx, &layer->experts);
    if (layer->down.out_features)
        run_ffn_to_buffer(ctx, layer);
}
