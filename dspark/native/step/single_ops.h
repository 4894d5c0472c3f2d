/* Operators that Python calls outside a forward pass: one matmul, and the routed experts of one MoE layer. The torch
 * engine and the drafters' small heads use them.
 *
 * Both return 0. If their scratch memory is too small, they compute nothing and return the bytes needed.
 */
#ifndef DSPARK_STEP_SINGLE_OPS_H
#define DSPARK_STEP_SINGLE_OPS_H

#include <string.h>

#include "arena.h"
#include "common.h"
#include "layers/moe.h"
#include "matmul/activations.h"
#include "matmul/gemm_quantized.h"
#include "matmul/quantize_activations.h"
#include "matmul/tile.h"
#include "matmul/weight_layout.h"
#include "matmul/weight_prefetch.h"
#include "simd/prefetch.h"
#include "simd/simd.h"
#include "simd/vector_math.h"
#include "stages/context.h"
#include "stages/hadamard_rotation.h"
#include "stages/parallel_matmul.h"
#include "stages/run_stage.h"
#include "stages/scratch.h"
#include "stages/tasks.h"
#include "step.h"
#include "threads/threadpool.h"
#include "threads/work_stealing.h"

/* Compute the weighted sum of the experts that the caller has chosen. It wraps them in a one-layer network, so that the
 * stages of layers/moe.h can run. Only DeepSeek's drafter calls this, so the activation is always DeepSeek's
 * clamped SwiGLU. */
static size_t run_experts(const expert_shard *shard, const moe_args *args, const openmp_threads *openmp)
{
    const int64_t width = shard->gate.in_features;
    const int64_t choices = args->rows * args->k;
    const decoder_layer layer = {.experts = {.gate = shard->gate, .up = shard->up, .down = shard->down}};
    const network net = {&layer,
                         .layer_count = 1,
                         .hidden_size = width,
                         .expert_count = shard->count,
                         .active_experts = args->k,
                         .clamped_silu = 1,
                         .swiglu_limit = shard->limit};
    thread_context ctx = {
        .net = &net, .pass = &(pass_args){.scratch = args->scratch, .rows = args->rows}, .openmp = openmp};
    const size_t needed_bytes = alloc_pass_scratch(&ctx, (int)openmp->threads);
    if (needed_bytes > (size_t)args->scratch_bytes)
        return needed_bytes;
    const moe_routing *routing = &ctx.routing;
    /* The cast is safe, because these stages only read the residual stream. */
    ctx.residual = (float *)args->x;
    for (int64_t i = 0; i < choices; i++) {
        /* For an expert before the shard, the unsigned difference wraps around and is out of range too. */
        const uint64_t local_expert = (uint64_t)args->chosen[i] - (uint64_t)shard->first;
        routing->experts[i] = local_expert < (uint64_t)shard->count ? (int32_t)local_expert : -1;
    }
    sort_choices_by_expert(&ctx);
    if (routing->batch_count)
        run_routed_experts(&ctx, &layer.experts);
    memset(args->y, 0, (size_t)(args->rows * width) * sizeof(float));
    for (int64_t i = 0; i < choices; i++)
        if (routing->experts[i] >= 0)
            add_scaled(args->y + i / args->k * width, routing->outputs + i * width, args->weights[i], width);
    return 0;
}

typedef struct {
    const matmul_args *args;
    activations x;
    work_queues queues;
} matmul_job;

/* Return whether this is a Q8_0 matrix-vector product with at most 128 inputs. A drafter computes one for each draft
 * token, to add a low-rank bigram term to its logits (see `dspark_step_markov`). Its panels are so short that the
 * general loop's overhead per panel would take most of the time. `short_gemv` applies no bias and no output scales. */
INLINE int is_short_gemv(const matmul_args *args)
{
    const matrix *weight = &args->weight;
    return args->rows == 1 && args->addend && weight->format == FORMAT_Q8_0 && weight->int8_activations &&
           !weight->bias && !weight->output_scales && weight->in_features <= 4 * BLOCK;
}

/* `short_gemv` prefetches its addend and its output this many columns ahead. */
#define GEMV_PREFETCH_COLUMNS (16 * PANEL_COLUMNS)
/* The whole cache lines that the fp32 outputs of one panel fill. */
#define PANEL_OUTPUT_LINES (PANEL_COLUMNS * (int)sizeof(float) / CACHE_LINE_BYTES)

/* Compute some columns of a product for which `is_short_gemv` holds. The weights are used for every draft token, so
 * they are in the CPU's cache. INT8_CACHED therefore omits the NOPs that space out a kernel's prefetches from RAM (see
 * matmul/weight_prefetch.h). */
static void short_gemv(const matmul_args *args, const activations *x, range columns)
{
    const matrix weight = args->weight;
    const char *quants = x->quants[encoding_for(FORMAT_Q8_0, /*int8_activations=*/1)];
    for (int64_t column = columns.begin; column < columns.end; column += PANEL_COLUMNS) {
        output_tile y;
        prefetch((const char *)(args->addend + column + GEMV_PREFETCH_COLUMNS), PANEL_COLUMNS * sizeof(float));
        prefetch_for_write(args->y + column + GEMV_PREFETCH_COLUMNS, PANEL_OUTPUT_LINES, CACHE_LINE_BYTES);
        gemm_quantized(/*ROWS=*/1, FORMAT_Q8_0, INT8_CACHED, panel_at(&weight, column), quants,
                       weight.in_features / BLOCK, y,
                       /*lookup_table=*/(vec_i32){0}, /*super_scales=*/NULL);
        EACH_VECTOR(v)
            store(args->y + column + v * LANES, load(args->addend + column + v * LANES) + y[0][v]);
    }
}

/* Run one thread's part of a matmul, with a context that has only what the task loops need. */
static void matmul_on_thread(void *context, int thread_index, int thread_count)
{
    const matmul_job *job = context;
    const matmul_args *args = job->args;
    const thread_context *ctx =
        &(thread_context){.queues = job->queues, .thread_index = thread_index, .thread_count = thread_count};
    if (!is_short_gemv(args)) {
        matmul(ctx, &args->weight, &job->x, args->rows, args->addend, /*scale=*/1, args->y);
        return;
    }
    task_iterator tasks = RANGE_TASKS(args->weight.out_features, PANEL_COLUMNS, NO_CLAIM_LIMIT);
    while (claim_next_tasks(ctx, &tasks)) {
        const range columns = {tasks.queue_first_column + tasks.claimed.begin * PANEL_COLUMNS,
                               tasks.queue_first_column + tasks.claimed.end * PANEL_COLUMNS};
        short_gemv(args, &job->x, columns);
    }
}

/* Quantise the input on the calling thread, and then multiply in parallel. */
static size_t run_matmul(const matmul_args *args, int threads)
{
    arena scratch = {.base = args->scratch};
    const activations buffer = alloc_activations_with_super_scales(&scratch, args->rows, args->weight.in_features);
    const int thread_count =
        threads_for_matmul_rows(args->openmp ? (int)args->openmp->threads : threads, &args->weight, args->rows);
    matmul_job job = {args, INPUTS_FOR(&buffer, &args->weight), alloc_work_queues(&scratch, thread_count)};
    float *rotated_row = ALLOC_ARRAY(&scratch, buffer.in_features, float);
    if (scratch.used > (size_t)args->scratch_bytes)
        return scratch.used;
    /* The queues were allocated for exactly `thread_count` threads. */
    reset_work_queues(&job.queues, /*max_threads=*/thread_count, thread_count);
    for (int64_t r = 0; r < args->rows; r++) {
        const float *x = rotate_row_for(&args->weight, args->x + r * buffer.in_features, rotated_row);
        quantize_row(&job.x, r, /*first_input=*/0, x, buffer.in_features);
    }
    store_super_scales(&job.x, /*row=*/0, args->rows);
    if (args->openmp)
        dispatch_on_openmp(args->openmp, matmul_on_thread, &job, thread_count);
    else
        dspark_threadpool_run(matmul_on_thread, &job, thread_count);
    return 0;
}

#endif
