/* The forward pass of a decoder, from token ids to logits, for any number of tokens of any number of requests.
 *
 * There is no compute graph. The calling thread runs this file's code, and starts one parallel *stage* after another
 * (see stages/run_stage.h). The stages themselves are in layers/. Read from `run_pass` at the bottom upwards.
 *
 * The pass is batch-invariant: a row's bits depend only on its token, its position and its request's earlier tokens.
 * Neither the other rows nor the number of threads change the order of any sum, and in the all-gather mode nor does the
 * number of ranks. That is why speculative decoding gives exactly the same text.
 *
 * A `run_*` function that returns an int returns 0 if the pass ends early, because the other ranks are lost or because
 * nothing needs the remaining results.
 */
#include "sparse_attention.h"
#include "stored_products.h"

/* Run a stage that computes this rank's shard of `tensor`, a SHARDED_* value, and all-gather the result. */
static int run_sharded_stage(thread_context *ctx, int tensor, stage_fn *stage, int thread_count)
{
    const rank_group *group = uses_all_gather(ctx) ? ctx->pass->group : NULL;
    ctx->sharded_tensor = tensor;
    ctx->shard_floats = group ? ctx->pass->rows * max_shard_width(group, tensor) : 0;
    run_stage(ctx, stage, thread_count);
    if (!group)
        return 1;
    if (group->gather(group->context, ctx->shards, ctx->shard_floats * 4))
        return 0;
    run_row_stage(ctx, merge_gathered_shards);
    return 1;
}

/* Run a stage that calls `matmul_into_residual` with `weight`, and complete the addition. `output_norm` may be NULL. */
static int run_residual_stage(thread_context *ctx, stage_fn *stage, const matrix *weight, const float *output_norm)
{
    ctx->output_norm = output_norm;
    if (!run_sharded_stage(ctx, SHARDED_RESIDUAL, stage, threads_for_matmul(ctx, weight)))
        return 0;
    if (output_norm)
        run_row_stage(ctx, norm_and_add_to_residual);
    return 1;
}

/* Sum the ranks' embeddings. One rank has each token's row and the others have zeros, so the sum is exact. */
static int all_gather_embeddings(thread_context *ctx)
{
    const rank_group *group = ctx->pass->group;
    const int64_t count = ctx->pass->rows * ctx->net->hidden_size;
    __builtin_memcpy(ctx->shards + group->rank * count, ctx->residual, (size_t)count * 4);
    if (group->gather(group->context, ctx->shards, count * 4))
        return 0;
    for (int64_t rank = 0; rank < group->size; rank++)
        if (rank != group->rank)
            add_scaled(ctx->residual, ctx->shards + rank * count, 1, count);
    return 1;
}

/* Write the logits and the other outputs of the rows in `pass->logit_rows`. */
static void run_lm_head(thread_context *ctx)
{
    const pass_args *pass = ctx->pass;
    const int64_t rows = pass->logit_count;
    for (int64_t i = 0; i < ctx->max_threads * rows; i++)
        ctx->argmax_candidates[i] = (argmax_candidate){-INFINITY, -1};
    run_stage_with_norm(
        ctx, lm_head, (norm_request){ctx->net->norm, rows, {&ctx->net->lm_head}, pass->logit_rows, pass->last_hidden});
    for (int64_t row = 0; pass->streams && row < rows; row++) {
        const int64_t width = streams_width(ctx->net);
        const int64_t source = pass->logit_rows ? pass->logit_rows[row] : row;
        memcpy(pass->streams + row * width, ctx->streams.values + source * width, (size_t)width * 4);
    }

    /* Reduce the threads' candidates to one argmax per row. */
    for (int64_t row = 0; pass->argmax_tokens && row < rows; row++) {
        argmax_candidate *best = ctx->argmax_candidates + row;
        for (int thread_index = 1; thread_index < ctx->max_threads; thread_index++)
            update_argmax(best, best[thread_index * rows].logit, best[thread_index * rows].token);
        pass->argmax_tokens[row] = isfinite(best->logit) ? best->token : -1;
    }
}

/* Return whether the current layer may skip its FFN for rows that need no logits. It must be the last layer, with no
 * tap left to write. Ranks cannot do this, because they may want logits of different rows and must exchange the
 * same. */
static int can_drop_rows(const thread_context *ctx)
{
    const pass_args *pass = ctx->pass;
    int ascending = 1;
    for (int64_t i = 1; i < pass->logit_count; i++)
        ascending &= pass->logit_rows[i - 1] < pass->logit_rows[i];
    return ctx->layer_index == ctx->net->layer_count - 1 && ctx->tap_index == pass->tap_count && ascending &&
           !pass->group && !ctx->net->per_layer_projection.out_features;
}

/* Move the rows that need logits to the front of an array. They must be in ascending order. */
static void compact_logit_rows(const pass_args *pass, float *array, int64_t width)
{
    for (int64_t i = 0; i < pass->logit_count; i++)
        if (pass->logit_rows[i] != i)
            memcpy(array + i * width, array + pass->logit_rows[i] * width, (size_t)width * 4);
}

/* Continue with only the rows that need logits, which is one for a prompt. `reduced_pass` stores the new arguments. */
static void keep_only_logit_rows(thread_context *ctx, pass_args *reduced_pass)
{
    const network *net = ctx->net;
    *reduced_pass = *ctx->pass;
    compact_logit_rows(reduced_pass, ctx->residual, net->hidden_size);
    if (net->stream_count) {
        compact_logit_rows(reduced_pass, ctx->streams.values, streams_width(net));
        compact_logit_rows(reduced_pass, ctx->streams.inject_scores, net->stream_count * net->stream_count);
    }
    reduced_pass->rows = reduced_pass->logit_count;
    reduced_pass->logit_rows = NULL;
    ctx->pass = reduced_pass;
}

/* Add attention's output to the residual stream. With `cache_only`, only store the keys and values, and end the
 * pass. */
static int run_attention(thread_context *ctx, const decoder_layer *layer, int cache_only)
{
    const int64_t rows = ctx->pass->rows;
    const int is_sparse = ctx->net->sparse.layers > 0;
    run_stage_with_norm(ctx, qkv_projection,
                        (norm_request){layer->input_norm, rows, .consumers = {&layer->q, &layer->k, &layer->v}});
    if (is_sparse)
        run_indexer(ctx, layer, cache_only);
    if (cache_only)
        return 0;
    if (layer->attention_gate.out_features)
        run_stage_with_norm(ctx, attention_gate_projection,
                            (norm_request){layer->input_norm, rows, .consumers = {&layer->attention_gate}});
    if (!run_sharded_stage(ctx, SHARDED_HEADS, is_sparse ? sparse_attention : dense_attention,
                           threads_for_attention(ctx)))
        return 0;
    if (uses_all_reduce(ctx))
        return send_attention_output(ctx, layer);
    return run_residual_stage(ctx, attention_output_projection, &layer->out, layer->attention_output_norm);
}

/* Do the same for a Gated DeltaNet layer. */
static int run_delta_net(thread_context *ctx, const decoder_layer *layer, int cache_only)
{
    const delta_layer *delta = &layer->delta;
    const norm_request input = {layer->input_norm, ctx->pass->rows,
                                .consumers = {&delta->qkv, &delta->z, &delta->b, &delta->a}};
    run_stage_with_norm(ctx, delta_net_input_projection, input);
    run_stage(ctx, delta_net_recurrence, threads_for_delta_net(ctx));
    if (uses_all_reduce(ctx)) {
        run_row_stage(ctx, store_delta_inputs);
        return send_attention_output(ctx, layer);
    }
    return run_residual_stage(ctx, store_delta_inputs_and_project_output, &layer->out, NULL) && !cache_only;
}

/* Add the output of the dense FFN or the MoE to the residual stream. */
static int run_ffn(thread_context *ctx, const decoder_layer *layer)
{
    const int64_t rows = ctx->pass->rows;
    if (uses_all_reduce(ctx))
        return run_ffn_with_all_reduce(ctx, layer);
    if (ctx->net->stream_count)
        mix_after_attention(ctx, layer);
    if (ctx->net->expert_count) {
        run_stage_with_norm(ctx, moe_router,
                            (norm_request){layer->experts.router_norm, rows, .consumers = {&layer->experts.router}});
        run_moe_after_router(ctx, layer);
        run_row_stage(ctx, moe_combine);
        return 1;
    }
    prepare_normed_input(ctx, (norm_request){layer->ffn_norm, rows, .consumers = {&layer->gate, &layer->up}});
    return run_sharded_stage(ctx, SHARDED_FFN, ffn_gate_up, threads_for_matmul(ctx, &layer->gate)) &&
           run_residual_stage(ctx, ffn_down_and_add, &layer->down, layer->ffn_output_norm);
}

/* Run one decoder layer. */
static int run_layer(thread_context *ctx, const decoder_layer *layer, pass_args *reduced_pass)
{
    const int drops_rows = can_drop_rows(ctx);
    if (!(layer->delta.qkv.out_features ? run_delta_net : run_attention)(ctx, layer,
                                                                         drops_rows && !ctx->pass->logit_count))
        return 0;
    if (drops_rows)
        keep_only_logit_rows(ctx, reduced_pass);
    if (!run_ffn(ctx, layer))
        return 0;
    if (layer->per_layer_gate.out_features) {
        run_stage_with_norm(ctx, gate_per_layer_input,
                            (norm_request){NULL, ctx->pass->rows, .consumers = {&layer->per_layer_gate}});
        run_residual_stage(ctx, add_per_layer_output, &layer->per_layer_out, layer->per_layer_norm);
    }
    if (layer->output_scale != 1)
        run_row_stage(ctx, scale_residual);
    if (ctx->net->stream_count)
        mix_after_ffn(ctx);
    return 1;
}

/* Run the whole model: the embedding, all layers with their taps, and the LM head. */
static void run_layers(thread_context *ctx)
{
    const network *net = ctx->net;
    const pass_args *pass = ctx->pass;
    pass_args reduced_pass;
    run_stage(ctx, embed_tokens, threads_for_rows(ctx));
    if (pass->group && pass->group->split_embedding &&
        !(uses_all_reduce(ctx) ? all_reduce_embeddings : all_gather_embeddings)(ctx))
        return;
    if (uses_all_reduce(ctx) && net->stream_count && net->expert_count && !compare_instruction_sets(ctx))
        return;
    if (net->mtp_projection.out_features) {
        run_row_stage(ctx, mtp_norm_inputs);
        run_stage(ctx, mtp_input_projection, threads_for_matmul(ctx, &net->mtp_projection));
    }
    if (net->per_layer_projection.out_features) {
        run_stage_with_norm(ctx, project_per_layer_inputs,
                            (norm_request){NULL, pass->rows, .consumers = {&net->per_layer_projection}});
        run_stage(ctx, add_per_layer_embeddings, threads_for_rows(ctx));
    }
    if (net->stream_count)
        start_streams(ctx);
    for (const decoder_layer *layer = net->layers; ctx->layer_index < net->layer_count; ctx->layer_index++, layer++) {
        if (!run_layer(ctx, layer, &reduced_pass))
            return;
        for (; ctx->tap_index < pass->tap_count && pass->tap_layers[ctx->tap_index] == ctx->layer_index;
             ctx->tap_index++)
            run_row_stage(ctx, write_tap);
    }
    for (; ctx->tap_index < pass->tap_count; ctx->tap_index++)
        run_row_stage(ctx, write_tap);
    if (pass->logit_count)
        run_lm_head(ctx);
}

/* Compute a drafter's keys and values in every layer directly from the target's taps, without attention or FFNs. */
static void fill_cache_from_taps(thread_context *ctx)
{
    run_stage(ctx, quantize_taps, threads_for_rows(ctx));
    run_stage(ctx, project_taps, threads_for_matmul(ctx, &ctx->tap_inputs->taps_to_hidden));
    for (const decoder_layer *layer = ctx->net->layers; ctx->layer_index < ctx->net->layer_count;
         ctx->layer_index++, layer++)
        run_stage_with_norm(
            ctx, qkv_projection,
            (norm_request){ctx->tap_inputs->norm, ctx->pass->rows, .consumers = {&layer->k, &layer->v}});
}

/* Run a pass and return 0. If the scratch memory is too small, compute nothing and return the bytes needed. */
static size_t run_pass(const network *net, const kv_cache *cache, const pass_args *pass, const tap_inputs *taps,
                       int threads)
{
    thread_context ctx = {.net = net, .cache = cache, .pass = pass, .tap_inputs = taps};
    const size_t needed_bytes = alloc_pass_scratch(&ctx, threads);
    if (needed_bytes > (size_t)pass->scratch_bytes)
        return needed_bytes;
    for (const segment *seg = pass->segments; seg < pass->segments + pass->segment_count; seg++)
        for (int64_t i = 0; i < seg->row_count; i++)
            ctx.locations[seg->first_row + i] = (row_location){seg->slot, seg->start_position + i};
    memset((void *)ctx.splits_done, 0, (size_t)ctx.partial_count * sizeof *ctx.splits_done);
    if (uses_all_reduce(&ctx))
        memset(ctx.rounding_errors, 0, (size_t)(pass->rows * net->hidden_size) * 4);
    dspark_threadpool_acquire(threads);
    (taps ? fill_cache_from_taps : run_layers)(&ctx);
    dspark_threadpool_release();
    return 0;
}

/* Compute the weighted sum of the experts that the caller has chosen. It wraps them in a one-layer network, so that the
 * stages of layers/moe.h can run. */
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
    memset(args->y, 0, (size_t)(args->rows * width) * 4);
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

/* Return whether this is the matrix-vector product of a drafter's low-rank Markov head. Its panels are so short that
 * the general loop's overhead per panel would take most of the time. */
INLINE int is_short_gemv(const matmul_args *args)
{
    const matrix *weight = &args->weight;
    return args->rows == 1 && args->addend && weight->format == FORMAT_Q8_0 && weight->int8_activations &&
           !weight->bias && weight->in_features <= 4 * BLOCK;
}

/* Compute some columns of such a product. The weights are used for every draft token, so they are in the cache. */
static void short_gemv(const matmul_args *args, const activations *x, range columns)
{
    const matrix weight = args->weight;
    const char *quants = x->quants[encoding_for(FORMAT_Q8_0, 1)];
    for (int64_t column = columns.begin; column < columns.end; column += PANEL_COLUMNS) {
        output_tile y;
        prefetch((const char *)(args->addend + column + 16 * PANEL_COLUMNS), 4 * PANEL_COLUMNS);
        prefetch_for_write(args->y + column + 16 * PANEL_COLUMNS, PANEL_COLUMNS / 16, 64);
        gemm_quantized(1, FORMAT_Q8_0, INT8_CACHED, panel_at(&weight, column), quants, weight.in_features / BLOCK, y,
                       (vec_i32){0}, NULL);
        EACH_VECTOR(v)
            store(args->y + column + v * LANES, load(args->addend + column + v * LANES) + y[0][v]);
    }
}

/* Run one thread's part of a matmul, with a context that has only what the task loops need. */
static void matmul_share(void *context, int thread_index, int thread_count)
{
    const matmul_job *job = context;
    const matmul_args *args = job->args;
    const thread_context *ctx =
        &(thread_context){.queues = job->queues, .thread_index = thread_index, .thread_count = thread_count};
    if (is_short_gemv(args))
        for (task_iterator tasks = {args->weight.out_features, PANEL_COLUMNS, 1, 1, .max_claim = NO_CLAIM_LIMIT};
             claim_next_tasks(ctx, &tasks);)
            short_gemv(args, &job->x,
                       (range){tasks.queue_first_column + tasks.claimed.begin * PANEL_COLUMNS,
                               tasks.queue_first_column + tasks.claimed.end * PANEL_COLUMNS});
    else
        matmul(ctx, &args->weight, &job->x, args->rows, args->addend, 1, args->y);
}

/* Quantise the input on the calling thread, and then multiply in parallel. */
static size_t run_matmul(const matmul_args *args, int threads)
{
    arena scratch = {.base = args->scratch};
    const activations buffer = alloc_activations_with_super_scales(&scratch, args->rows, args->weight.in_features);
    const int thread_count =
        threads_for_matmul_rows(args->openmp ? (int)args->openmp->threads : threads, &args->weight, args->rows);
    matmul_job job = {args, INPUTS_FOR(&buffer, &args->weight), alloc_work_queues(&scratch, thread_count)};
    if (scratch.used > (size_t)args->scratch_bytes)
        return scratch.used;
    reset_work_queues(&job.queues, thread_count, thread_count);
    for (int64_t r = 0; r < args->rows; r++)
        quantize_row(&job.x, r, 0, args->x + r * buffer.in_features, buffer.in_features);
    store_super_scales(&job.x, 0, args->rows);
    if (args->openmp)
        dispatch_on_openmp(args->openmp, matmul_share, &job, thread_count);
    else
        dspark_threadpool_run(matmul_share, &job, thread_count);
    return 0;
}

const kernel_table KERNEL_TABLE_NAME = {
    .forward = run_pass,
    .matmul = run_matmul,
    .dequantize_column = dequantize_column,
    .row_major_matmul = run_row_major_matmul,
    .sum_experts = run_experts,
    .benchmark_multiply = benchmark_multiply,
    .panel_columns = PANEL_COLUMNS,
    .interleaves_k_quants = INTERLEAVE_K_QUANTS,
    .q8_is_unsigned = HAS_UNSIGNED_OFFSET(FORMAT_Q8_0, 1),
};
