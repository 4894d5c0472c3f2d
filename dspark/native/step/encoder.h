/* The forward pass of a BERT encoder, from the sum of its embeddings to its last hidden states.
 *
 * Each matmul multiplies int16 weights with int16 activations, in the kernel that attention uses for its keys. A row
 * and a column each have one scale, which brings their Euclidean norm to MAX_QUANT_NORM, so the whole sum fits int32.
 * With AVX2 that is about as fast as Q8_0, which must scale after every block, and its error is 20 times smaller.
 *
 * All rows of all sequences share the matmuls. A row's result depends only on its own sequence, bit for bit.
 *
 * A *row* is one token of the batch, and a *column* one output feature. A *stage* is a step that all threads run.
 */
#ifndef DSPARK_STEP_ENCODER_H
#define DSPARK_STEP_ENCODER_H

#include <string.h>

#include "arena.h"
#include "attention/attend_int16.h"
#include "attention/gemm_kv_int16.h"
#include "attention/kv_cache.h"
#include "attention/kv_int16.h"
#include "attention/query_tiles.h"
#include "attention/softmax.h"
#include "attention/tree_mask.h"
#include "common.h"
#include "matmul/activations.h"
#include "simd/prefetch.h"
#include "simd/simd.h"
#include "simd/sums.h"
#include "simd/vector_math.h"
#include "stages/context.h"
#include "stages/tasks.h"
#include "step.h"
#include "threads/threadpool.h"
#include "threads/work_stealing.h"

/* What becomes of a matmul's result. */
typedef enum { STORE_IN_PROJECTED, STORE_GELU_IN_PROJECTED, ADD_TO_STATES } encoder_output;

/* An array of rows in fp32. */
typedef struct {
    float *values;
    int64_t width, stride;
} float_rows;

typedef struct encoder_pass encoder_pass;
/* In an encoder's stage, `ctx` has only the thread index and count and the work queues, for stages/tasks.h. */
typedef void encoder_stage(const encoder_pass *pass, const thread_context *ctx);

struct encoder_pass {
    const encoder_args *args;
    int max_threads;
    work_queues queues;
    int64_t rows;

    /* These are the parameters of the current stage. */
    encoder_stage *stage;
    float_rows input;
    const layer_norm *norm;
    const int16_matrix *weight;
    encoder_output output;
    int first_tokens_only; /* whether only each sequence's first token is a query, with sequence i's output in row i */

    /* All threads share these buffers. */
    float_rows states;    /* the residual stream */
    float_rows projected; /* the queries, keys and values, or the FFN's intermediate values */
    float_rows attended;  /* the heads' outputs */
    int16_t *quants;      /* [tiles, width / BLOCK, TILE_BLOCK_QUANTS]: the input of the next matmul */
    float *scales;        /* [rows]: the scales of `quants` */
    char *thread_scratch; /* [max_threads, thread_scratch_bytes]: an `attention_scratch` for each thread */
    size_t thread_scratch_bytes;
};

/* What one thread needs to attend with one head of one sequence. */
typedef struct {
    kv_head_view kv;
    float *queries; /* [MAX_QUERY_BATCH, head_dim] */
    float *scores;  /* [MAX_QUERY_BATCH, padded_stride(KV_SPLIT)] */
    char *partials; /* [2, MAX_QUERY_BATCH]: the merged splits so far, and the next split */
} attention_scratch;

INLINE float *row_of(float_rows rows, int64_t row) { return rows.values + row * rows.stride; }

/* Return GELU without the tanh approximation, as max(x, 0) - |x| erfc(|x| / sqrt(2)) / 2. The erfc is formula 7.1.26 of
 * Abramowitz and Stegun. Beyond 6, the second term is below 1e-8, and would soon be a slow subnormal number. */
INLINE vec_f32 erf_gelu(vec_f32 x)
{
    static const float halved_coefficients[] = {-0.7265760135f, 0.7107068705f, -0.142248368f, 0.127414796f};
    const vec_f32 magnitude = -vec_max((vec_f32)((vec_u32)x | 0x80000000), broadcast(-6.0f));
    const vec_f32 t = 1.0f / fmadd(magnitude, broadcast(0.231641888f), broadcast(1.0f));
    vec_f32 gaussian = magnitude * magnitude * -0.5f;
    exp_in_place(/*count=*/1, &gaussian);
    vec_f32 polynomial = broadcast(0.5307027145f);
    UNROLLED for (int i = 0; i < 4; i++)
        polynomial = fmadd(polynomial, t, broadcast(halved_coefficients[i]));
    return fmadd(-magnitude * t * polynomial, gaussian, vec_max(broadcast(0), x));
}

/* Apply LayerNorm in place. It is RMSNorm of the centred values, plus a bias. */
static void apply_layer_norm(float *x, const layer_norm *norm, int64_t width, float epsilon)
{
    vec_f32 sums[BLOCK / LANES] = {{0}};
    for (int64_t i = 0; i < width; i += BLOCK) UNROLLED
        for (int v = 0; v < BLOCK / LANES; v++)
            sums[v] += load(x + i + v * LANES);
    const float mean = add_partial_sums(BLOCK, sums) / (float)width;
    for (int64_t i = 0; i < width; i += LANES)
        store(x + i, load(x + i) - mean);
    rms_norm(x, norm->weight, width, epsilon, x);
    add_scaled(x, norm->bias, /*scale=*/1, width);
}

/* Stage: apply `pass->norm`, if there is one, to `pass->input` in place, and quantise that for the next matmul. */
static void quantize_encoder_rows(const encoder_pass *pass, const thread_context *ctx)
{
    const int64_t width = pass->input.width;
    EACH_TASK(ctx, first_row, pass->rows, TILE_ROWS, NO_CLAIM_LIMIT)
        for (int64_t row = first_row; row < min_i64(first_row + TILE_ROWS, pass->rows); row++) {
            float *x = row_of(pass->input, row);
            if (pass->norm)
                apply_layer_norm(x, pass->norm, width, (float)pass->args->epsilon);
            pass->scales[row] = sqrtf(long_dot(x, x, width)) * (1.0f / MAX_QUANT_NORM);
            quantize_int16_row(x, width / BLOCK, pass->scales[row], pass->quants + first_row * width,
                               (int)(row - first_row));
        }
}

/* Stage: multiply the quantised rows with `pass->weight`, add its bias, and do what `pass->output` says. */
static void multiply_encoder_rows(const encoder_pass *pass, const thread_context *ctx)
{
    const int16_matrix weight = *pass->weight;
    const encoder_output output = pass->output;
    const float_rows out = output == ADD_TO_STATES ? pass->states : pass->projected;
    const int64_t panel_bytes = 2 * PANEL_COLUMNS * weight.in_features;
    task_iterator tasks = MATMUL_TASKS(weight.out_features, PANEL_COLUMNS, pass->rows, weight.in_features);
    while (next_task(ctx, &tasks)) {
        const int64_t column = tasks.column;
        const char *panel = (const char *)(weight.panels + column * weight.in_features);
        const int tile_count = (int)ceil_div(tasks.end_row - tasks.first_row, TILE_ROWS);
        const prefetch_plan prefetches = plan_prefetches(panel_bytes, tile_count);
        for (int tile = 0; tile < tile_count; tile++) {
            const int64_t row = tasks.first_row + tile * TILE_ROWS;
            const int row_count = (int)min_i64(TILE_ROWS, tasks.end_row - row);
            integer_sums sums;
            prefetch_for_write(row_of(out, row) + column, row_count, 4 * out.stride);
            accumulate_int16(row_count, panel, pass->quants + row * weight.in_features, weight.in_features / BLOCK,
                             prefetch_stream_of_tile(panel + panel_bytes, prefetches, tile), zero_sums, sums);
            for (int r = 0; r < row_count; r++)
                EACH_VECTOR(v) {
                    const int64_t i = column + v * LANES;
                    float *dst = row_of(out, row + r) + i;
                    const vec_f32 scale = load(weight.scales + i) * pass->scales[row + r];
                    const vec_f32 y = fmadd(i32_to_f32(sums[r][v]), scale, load(weight.bias + i));
                    store(dst, output == ADD_TO_STATES        ? load(dst) + y
                               : output == STORE_IN_PROJECTED ? y
                                                              : erf_gelu(y));
                }
        }
    }
}

static attention_scratch alloc_attention_scratch(arena *scratch, int64_t head_dim, int64_t token_count)
{
    const int64_t capacity = round_up(token_count, BLOCK);
    attention_scratch out = {.kv = {.capacity = capacity, .head_dim = head_dim, .format = FORMAT_KV_INT16}};
    out.queries = ALLOC_ARRAY(scratch, MAX_QUERY_BATCH * head_dim, float);
    out.scores = ALLOC_ARRAY(scratch, MAX_QUERY_BATCH * padded_stride(KV_SPLIT), float);
    out.partials = arena_alloc(scratch, 2 * MAX_QUERY_BATCH * partial_bytes(head_dim));
    out.kv.keys = arena_alloc(scratch, 2 * capacity * head_dim);
    out.kv.values = arena_alloc(scratch, 2 * capacity * head_dim);
    return out;
}

/* Attend with the queries in `scratch` to all of its keys. The outputs are the `sums` of its first partials. */
static void attend_to_all(const attention_scratch *scratch, int query_count, int64_t token_count)
{
    const int64_t head_dim = scratch->kv.head_dim;
    range visible[MAX_QUERY_BATCH];
    float sinks[MAX_QUERY_BATCH];
    attention_partial *out[MAX_QUERY_BATCH];
    for (int64_t begin = 0; begin < token_count; begin += KV_SPLIT) {
        for (int query = 0; query < query_count; query++) {
            visible[query] = (range){begin, min_i64(begin + KV_SPLIT, token_count)};
            sinks[query] = -INFINITY;
            out[query] = partial_at(scratch->partials, begin ? MAX_QUERY_BATCH + query : query, head_dim);
        }
        attend_int16(&scratch->kv, scratch->queries, query_count, visible, (tree_mask){0}, sinks, scratch->scores, out,
                     /*prefetcher=*/NULL);
        for (int query = 0; begin && query < query_count; query++)
            merge_partial(partial_at(scratch->partials, query, head_dim), out[query], head_dim);
    }
    for (int query = 0; query < query_count; query++)
        normalize_partial(partial_at(scratch->partials, query, head_dim), /*sink=*/-INFINITY, head_dim);
}

/* Stage: compute bidirectional attention from `projected` into `attended`. A task is one head of one sequence, whose
 * keys and values stay in the cache of the thread's own core. */
static void attend_in_sequences(const encoder_pass *pass, const thread_context *ctx)
{
    const encoder_args *args = pass->args;
    const int64_t head_dim = args->hidden_size / args->heads;
    const size_t head_bytes = (size_t)head_dim * sizeof(float);
    EACH_TASK(ctx, task, args->sequence_count * args->heads, /*step=*/1, /*claim_limit=*/1) {
        const int64_t sequence = task / args->heads;
        const int64_t column = task % args->heads * head_dim;
        const int64_t first_row = args->first_rows[sequence];
        const int64_t token_count = args->first_rows[sequence + 1] - first_row;
        arena memory = {.base = pass->thread_scratch + (size_t)ctx->thread_index * pass->thread_scratch_bytes};
        const attention_scratch scratch = alloc_attention_scratch(&memory, head_dim, token_count);
        for (int64_t position = 0; position < token_count; position++) {
            const float *key = row_of(pass->projected, first_row + position) + args->hidden_size + column;
            /* Prefetch the query, key and value of a later row. Rows are too far apart for the hardware prefetcher. */
            for (int part = -1; part <= 1; part++)
                for (size_t offset = 0; offset < head_bytes; offset += CACHE_LINE_BYTES)
                    __builtin_prefetch((const char *)(key + 8 * pass->projected.stride + part * args->hidden_size) +
                                       offset);
            store_key(&scratch.kv, position, /*first_dim=*/0, key, head_dim);
            store_value(&scratch.kv, position, /*first_dim=*/0, key + args->hidden_size, head_dim);
        }
        const int64_t query_count = pass->first_tokens_only ? 1 : token_count;
        const int64_t first_output_row = pass->first_tokens_only ? sequence : first_row;
        for (int64_t first = 0; first < query_count; first += MAX_QUERY_BATCH) {
            const int count = (int)min_i64(MAX_QUERY_BATCH, query_count - first);
            for (int i = 0; i < count; i++)
                memcpy(scratch.queries + i * head_dim, row_of(pass->projected, first_row + first + i) + column,
                       head_bytes);
            attend_to_all(&scratch, count, token_count);
            for (int i = 0; i < count; i++)
                memcpy(row_of(pass->attended, first_output_row + first + i) + column,
                       partial_at(scratch.partials, i, head_dim)->sums, head_bytes);
        }
    }
}

static void run_encoder_stage_on_thread(void *context, int thread_index, int thread_count)
{
    const encoder_pass *pass = context;
    pass->stage(pass,
                &(thread_context){.queues = pass->queues, .thread_index = thread_index, .thread_count = thread_count});
}

/* Run a stage that takes as long as reading `work_bytes`, and wait for all its threads. */
static void run_encoder_stage(encoder_pass *pass, encoder_stage *stage, int64_t work_bytes)
{
    const int thread_count = threads_for_bytes(pass->max_threads, work_bytes);
    pass->stage = stage;
    reset_work_queues(&pass->queues, pass->max_threads, thread_count);
    dspark_threadpool_dispatch(run_encoder_stage_on_thread, pass, thread_count);
}

/* Make the first `width` values of each row of `input` the input of the next matmul. `norm` may be NULL. */
static void prepare_matmul(encoder_pass *pass, float_rows input, int64_t width, const layer_norm *norm)
{
    pass->input = (float_rows){input.values, width, input.stride};
    pass->norm = norm;
    run_encoder_stage(pass, quantize_encoder_rows, 16 * pass->rows * width);
}

static void run_encoder_matmul(encoder_pass *pass, const int16_matrix *weight, encoder_output output)
{
    pass->weight = weight;
    pass->output = output;
    const int64_t weight_bytes = 2 * weight->out_features * weight->in_features;
    run_encoder_stage(pass, multiply_encoder_rows, weight_bytes * ceil_div(pass->rows, 4));
}

/* Run one layer. Its input must be quantised, and so is its output. */
static void run_encoder_layer(encoder_pass *pass, const encoder_layer *layer)
{
    const encoder_args *args = pass->args;
    const int64_t hidden_size = args->hidden_size;
    run_encoder_matmul(pass, &layer->qkv, STORE_IN_PROJECTED);
    run_encoder_stage(pass, attend_in_sequences, 64 * pass->rows * hidden_size);
    if (pass->first_tokens_only) {
        pass->rows = args->sequence_count;
        for (int64_t sequence = 0; sequence < args->sequence_count; sequence++)
            memmove(row_of(pass->states, sequence), row_of(pass->states, args->first_rows[sequence]),
                    (size_t)hidden_size * sizeof(float));
    }
    prepare_matmul(pass, pass->attended, hidden_size, /*norm=*/NULL);
    run_encoder_matmul(pass, &layer->out, ADD_TO_STATES);
    prepare_matmul(pass, pass->states, hidden_size, &layer->attention_norm);
    run_encoder_matmul(pass, &layer->up, STORE_GELU_IN_PROJECTED);
    prepare_matmul(pass, pass->projected, layer->down.in_features, /*norm=*/NULL);
    run_encoder_matmul(pass, &layer->down, ADD_TO_STATES);
    prepare_matmul(pass, pass->states, hidden_size, &layer->ffn_norm);
}

static float_rows alloc_float_rows(arena *scratch, int64_t rows, int64_t width)
{
    return (float_rows){ALLOC_ARRAY(scratch, rows * padded_stride(width), float), width, padded_stride(width)};
}

/* Place the buffers in the scratch memory, and return the bytes needed. This writes nothing to that memory. */
static size_t alloc_encoder_scratch(encoder_pass *pass)
{
    const encoder_args *args = pass->args;
    const int64_t widest = max_i64(3 * args->hidden_size, args->layers->up.out_features);
    arena scratch = {.base = args->scratch};
    pass->queues = alloc_work_queues(&scratch, pass->max_threads);
    pass->projected = alloc_float_rows(&scratch, pass->rows, widest);
    pass->attended = alloc_float_rows(&scratch, pass->rows, args->hidden_size);
    pass->quants = ALLOC_ARRAY(&scratch, round_up(pass->rows, TILE_ROWS) * widest, int16_t);
    pass->scales = ALLOC_ARRAY(&scratch, pass->rows, float);
    arena one_thread = {0};
    alloc_attention_scratch(&one_thread, args->hidden_size / args->heads, /*token_count=*/pass->rows);
    pass->thread_scratch_bytes = one_thread.used;
    pass->thread_scratch = arena_alloc(&scratch, pass->max_threads * (int64_t)one_thread.used);
    return scratch.used;
}

/* Run a pass and return 0. If the scratch memory is too small, compute nothing and return the bytes needed. */
static size_t run_encoder(const encoder_args *args, int threads)
{
    encoder_pass pass = {.args = args,
                         .max_threads = threads,
                         .rows = args->first_rows[args->sequence_count],
                         .states = {args->states, args->hidden_size, args->hidden_size}};
    const size_t needed_bytes = alloc_encoder_scratch(&pass);
    if (needed_bytes > (size_t)args->scratch_bytes)
        return needed_bytes;
    dspark_threadpool_acquire(threads);
    prepare_matmul(&pass, pass.states, args->hidden_size, &args->embedding_norm);
    for (int64_t i = 0; i < args->layer_count; i++) {
        pass.first_tokens_only = args->first_tokens_only && i == args->layer_count - 1;
        run_encoder_layer(&pass, args->layers + i);
    }
    dspark_threadpool_release();
    return 0;
}

#endif
