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
 *
 * A *row* is one token of the batch. A *segment* is one request's rows in the pass. A *tap* is a hidden state that is
 * exported for a drafter.
 */
#ifndef DSPARK_STEP_FORWARD_H
#define DSPARK_STEP_FORWARD_H

#include <string.h>

#include "layers/attention.h"
#include "layers/block_convolution.h"
#include "layers/delta_net.h"
#include "layers/embedding.h"
#include "layers/ffn.h"
#include "layers/hyper_connections.h"
#include "layers/indexer.h"
#include "layers/lm_head.h"
#include "layers/moe.h"
#include "layers/per_layer_inputs.h"
#include "layers/pipeline_ends.h"
#include "layers/qkv_projection.h"
#include "layers/residual.h"
#include "layers/sparse_attention.h"
#include "layers/taps.h"
#include "ranks/all_gather.h"
#include "ranks/all_reduce.h"
#include "stages/context.h"
#include "stages/hadamard_rotation.h"
#include "stages/input_norm.h"
#include "stages/run_stage.h"
#include "stages/scratch.h"
#include "stages/shards.h"
#include "step.h"
#include "threads/threadpool.h"

/* Return whether the current layer may skip its FFN for rows that need no logits. It must be the last layer, with no
 * tap left to write. Ranks cannot do this, because they may want logits of different rows and must exchange the
 * same. Nor can a pipeline stage whose successor needs every row. */
static int can_drop_rows(const thread_context *ctx)
{
    const pass_args *pass = ctx->pass;
    int ascending = 1;
    for (int64_t i = 1; i < pass->logit_count; i++)
        if (pass->logit_rows[i - 1] >= pass->logit_rows[i])
            ascending = 0;
    return ctx->layer_index == ctx->net->layer_count - 1 && ctx->tap_index == pass->tap_count && ascending &&
           !pass->group && !pass->residual_output && !ctx->net->per_layer_projection.out_features;
}

/* Move the rows that need logits to the front of an array. They must be in ascending order. */
static void compact_logit_rows(const pass_args *pass, float *array, int64_t width)
{
    for (int64_t i = 0; i < pass->logit_count; i++)
        if (pass->logit_rows[i] != i)
            memcpy(array + i * width, array + pass->logit_rows[i] * width, (size_t)width * sizeof(float));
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
    run_rotation_stage(ctx, rotate_attention_output, &layer->out);
    if (uses_all_reduce(ctx))
        return send_attention_output(ctx, layer);
    return run_residual_stage(ctx, attention_output_projection, &layer->out, layer->attention_output_norm);
}

/* Do the same for a Gated DeltaNet layer. */
static int run_delta_net(thread_context *ctx, const decoder_layer *layer, int cache_only)
{
    run_delta_net_projections(ctx, layer);
    run_stage(ctx, delta_net_recurrence, threads_for_delta_net(ctx));
    run_rotation_stage(ctx, rotate_attention_output, &layer->out);
    if (uses_all_reduce(ctx)) {
        run_row_stage(ctx, store_delta_inputs);
        return send_attention_output(ctx, layer);
    }
    return run_residual_stage(ctx, store_delta_inputs_and_project_output, &layer->out, /*output_norm=*/NULL) &&
           !cache_only;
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
    if (!run_sharded_stage(ctx, SHARDED_FFN, ffn_gate_up, threads_for_matmul(ctx, &layer->gate)))
        return 0;
    run_rotation_stage(ctx, rotate_ffn_intermediate, &layer->down);
    return run_residual_stage(ctx, ffn_down_and_add, &layer->down, layer->ffn_output_norm);
}

/* Run one decoder layer. */
static int run_layer(thread_context *ctx, const decoder_layer *layer, pass_args *reduced_pass)
{
    if (layer->attention_convolution.kernel_size) {
        run_convolved_layer(ctx, layer);
        return 1;
    }
    const int drops_rows = can_drop_rows(ctx);
    const int cache_only = drops_rows && !ctx->pass->logit_count;
    const int is_delta_net = layer->delta.qkv.out_features > 0;
    const int continues = is_delta_net ? run_delta_net(ctx, layer, cache_only) : run_attention(ctx, layer, cache_only);
    if (!continues)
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

/* Run the whole network: the embedding, all layers with their taps, and the LM head. */
static void run_layers(thread_context *ctx)
{
    const network *net = ctx->net;
    const pass_args *pass = ctx->pass;
    pass_args reduced_pass;
    run_stage(ctx, pass->residual_input ? read_residual_input : embed_tokens, threads_for_rows(ctx));
    if (pass->group && pass->group->split_embedding) {
        const int connected = uses_all_reduce(ctx) ? all_reduce_embeddings(ctx) : all_gather_embeddings(ctx);
        if (!connected)
            return;
    }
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
    write_tap_if_wanted(ctx, PRECEDING_LAYER);
    for (const decoder_layer *layer = net->layers; ctx->layer_index < net->layer_count; ctx->layer_index++, layer++) {
        if (!run_layer(ctx, layer, &reduced_pass))
            return;
        write_tap_if_wanted(ctx, ctx->layer_index);
    }
    if (pass->residual_output) {
        run_row_stage(ctx, write_residual_output);
        return;
    }
    /* The remaining taps are of the final hidden state. */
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
        memset(ctx.rounding_errors, 0, (size_t)(pass->rows * net->hidden_size) * sizeof(float));
    dspark_threadpool_acquire(threads);
    if (taps)
        fill_cache_from_taps(&ctx);
    else
        run_layers(&ctx);
    dspark_threadpool_release();
    return 0;
}

#endif
