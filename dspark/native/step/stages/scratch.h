/* Divides the scratch memory of a forward pass into the buffers of `thread_context`. context.h says what each holds.
 *
 * Layers reuse the buffers, so each is sized for its largest use.
 *
 * A *row* is one token of the batch. A *tile* is up to TILE_ROWS rows (tokens) that are multiplied at once.
 */
#ifndef DSPARK_STEP_STAGES_SCRATCH_H
#define DSPARK_STEP_STAGES_SCRATCH_H

#include "../arena.h"
#include "../attention/query_tiles.h"
#include "../attention/softmax.h"
#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/weight_layout.h"
#include "../simd/simd.h"
#include "../step.h"
#include "../threads/work_stealing.h"
#include "context.h"
#include "shards.h"

/* Place one thread's private buffers at `base`, and return their size. With a NULL `base`, only the size is useful. */
static size_t alloc_thread_scratch(thread_context *ctx, void *base)
{
    arena scratch = {.base = base};
    ctx->local_normed = alloc_activations_with_super_scales(&scratch, TILE_ROWS, ctx->net->hidden_size);
    if (ctx->net->expert_count || ctx->net->stream_count)
        ctx->gathered =
            alloc_activations_with_super_scales(&scratch, chunk_rows(ctx->net->hidden_size), ctx->net->hidden_size);
    /* `chunk_inputs` bounds the activations that any matmul reads at a time. The first term is a chunk of CHUNK_BYTES
     * at three bytes per activation (see `chunk_rows`), and the second covers chunks or batches of more rows. */
    const int64_t max_rows = max_i64(chunk_rows(ctx->net->hidden_size), MAX_CHUNK_TILES * TILE_ROWS);
    const int64_t chunk_inputs = CHUNK_BYTES / 3 + max_rows * ctx->max_in_features;
    ctx->super_scales = ALLOC_ARRAY(&scratch, chunk_inputs / (TILE_ROWS * SUPER_BLOCK), super_block_scales);
    ctx->row_buffer =
        ALLOC_ARRAY(&scratch, max_i64(ctx->net->hidden_size, ctx->net->per_layer_embedding.in_features), float);
    ctx->head_products =
        ALLOC_ARRAY(&scratch, ceil_div(ctx->max_head_dim, PANEL_COLUMNS) * MAX_CHUNK_TILES, output_tile);
    const int64_t queries = ctx->net->sparse.layers ? ctx->net->heads : MAX_QUERY_BATCH;
    ctx->attention_scores = ALLOC_ARRAY(&scratch, queries * padded_stride(KV_SPLIT), float);
    /* Each query needs two partial results: that of the splits merged so far, and that of the next split. */
    ctx->local_partials = arena_alloc(&scratch, 2 * queries * partial_bytes(ctx->max_head_dim));
    /* Each of these rows holds a query, a key and a value. */
    ctx->delta_rows =
        ALLOC_ARRAY(&scratch, DELTA_ROWS * (2 * ctx->net->delta.key_dim + ctx->net->delta.value_dim), float);
    ctx->delta_state = ALLOC_ARRAY(&scratch, ctx->net->delta.key_dim * ctx->net->delta.value_dim, float);
    return scratch.used;
}

static moe_routing alloc_moe_routing(arena *scratch, const network *net, int64_t rows)
{
    const int64_t choices = rows * net->active_experts;
    const int64_t expert_width = net->layers->experts.down.in_features;
    const int64_t max_used_experts = min_i64(choices, net->expert_count);
    moe_routing routing = {.scores = ALLOC_ARRAY(scratch, rows * round_up(net->expert_count, BLOCK), float)};
    routing.experts = ALLOC_ARRAY(scratch, choices, int32_t);
    routing.weights = ALLOC_ARRAY(scratch, choices, float);
    routing.sorted_choices = ALLOC_ARRAY(scratch, choices, int32_t);
    routing.expert_ends = ALLOC_ARRAY(scratch, net->expert_count, int32_t);
    /* A choice is one pair of a row and an expert. An expert's batches are whole tiles except for its last one, so each
     * used expert adds at most one short batch, and less than a tile of padding. */
    routing.batches = ALLOC_ARRAY(scratch, max_used_experts + choices / TILE_ROWS, expert_batch);
    routing.intermediate = alloc_activations(scratch, choices + max_used_experts * TILE_ROWS, expert_width);
    routing.outputs = ALLOC_ARRAY(scratch, choices * net->hidden_size, float);
    return routing;
}

static stream_buffers alloc_residual_streams(arena *scratch, const network *net, int64_t rows)
{
    const int64_t stream_rows = rows * net->stream_count;
    stream_buffers buffers = {.values = ALLOC_ARRAY(scratch, stream_rows * net->hidden_size, float)};
    buffers.norm_scales = ALLOC_ARRAY(scratch, stream_rows, float);
    buffers.low_rank = ALLOC_ARRAY(scratch, rows * net->layers->attention_mixer.down.out_features, float);
    buffers.inject_scores = ALLOC_ARRAY(scratch, stream_rows * net->stream_count, float);
    buffers.mixed = ALLOC_ARRAY(scratch, rows * net->hidden_size, float);
    return buffers;
}

/* The indexer's scores grow in steps of this many blocks, because each growth makes Python remap all scratch memory. */
#define SCORES_GROWTH 4096

static block_selection alloc_block_selection(arena *scratch, const sparse_sizes *sizes, const pass_args *pass)
{
    int64_t longest_sequence = 0;
    for (const segment *seg = pass->segments; seg < pass->segments + pass->segment_count; seg++)
        longest_sequence = max_i64(longest_sequence, seg->start_position + seg->row_count);
    block_selection selection = {.score_stride =
                                     padded_stride(round_up(longest_sequence / sizes->block_positions, SCORES_GROWTH))};
    selection.queries = ALLOC_ARRAY(scratch, pass->rows * sizes->heads * sizes->head_dim, float);
    selection.scores = ALLOC_ARRAY(scratch, min_i64(pass->rows, INDEXER_BATCH_ROWS) * selection.score_stride, float);
    selection.blocks = ALLOC_ARRAY(scratch, pass->rows * sizes->selected_blocks, int32_t);
    return selection;
}

/* Return the most partial attention results, one for each query and KV split, that threads share in any layer. */
static int64_t count_partials(const network *net, const pass_args *pass)
{
    if (net->sparse.layers) {
        const int64_t max_positions = (net->sparse.selected_blocks + 1) * net->sparse.block_positions;
        return pass->rows <= MAX_DECODE_ROWS ? pass->rows * net->heads * ceil_div(max_positions, SPARSE_KV_SPLIT) : 0;
    }
    int64_t count = 0;
    for (const segment *seg = pass->segments; seg < pass->segments + pass->segment_count; seg++)
        if (seg->row_count <= MAX_DECODE_ROWS && seg->start_position + seg->row_count > KV_SPLIT)
            count += seg->row_count * net->heads * splits_of((range){0, seg->start_position + seg->row_count}).end;
    return count;
}

/* Place all shared buffers in the pass's scratch memory, and return the bytes needed. This writes nothing to that
 * memory, so the caller can check its size afterwards. */
static size_t alloc_pass_scratch(thread_context *ctx, int max_threads)
{
    const network *net = ctx->net;
    const pass_args *pass = ctx->pass;
    arena scratch = {.base = pass->scratch};
    ctx->max_threads = max_threads;
    ctx->queues = alloc_work_queues(&scratch, max_threads);
    ctx->residual = ALLOC_ARRAY(&scratch, pass->rows * net->hidden_size, float);
    int64_t attention_width = 0;
    int64_t projected_width = 0;
    int64_t intermediate_width =
        ctx->tap_inputs ? ctx->tap_inputs->taps_to_hidden.in_features : net->mtp_projection.in_features;
    for (const decoder_layer *layer = net->layers; layer < net->layers + net->layer_count; layer++) {
        attention_width = max_i64(attention_width, layer->out.in_features);
        ctx->max_head_dim = max_i64(ctx->max_head_dim, layer->head_dim);
        projected_width = max_i64(projected_width,
                                  max_i64(layer->attention_gate.out_features, delta_columns_of(&layer->delta).width));
        intermediate_width =
            max_i64(intermediate_width, max_i64(layer->down.in_features, layer->per_layer_out.in_features));
    }
    projected_width = max_i64(projected_width, net->ngrams.key.out_features);
    intermediate_width = max_i64(intermediate_width, net->ngrams.key.in_features);
    ctx->sublayer_output = ALLOC_ARRAY(&scratch, pass->rows * net->hidden_size, float);
    if (net->layer_count && net->layers->ffn_convolution.kernel_size) {
        ctx->convolved = ALLOC_ARRAY(&scratch, pass->rows * net->hidden_size, float);
        projected_width = round_up(net->layers->ffn_convolution.projection.out_features, BLOCK);
    }
    ctx->per_layer_inputs = ALLOC_ARRAY(&scratch, pass->rows * net->per_layer_projection.out_features, float);
    ctx->queries = ALLOC_ARRAY(&scratch, pass->rows * attention_width, float);
    ctx->projected = ALLOC_ARRAY(&scratch, pass->rows * projected_width, float);
    ctx->locations = ALLOC_ARRAY(&scratch, pass->rows, row_location);
    ctx->argmax_candidates = ALLOC_ARRAY(&scratch, max_threads * pass->logit_count, argmax_candidate);
    ctx->normed =
        alloc_activations_with_super_scales(&scratch, max_i64(pass->rows, pass->logit_count), net->hidden_size);
    ctx->attention_output = alloc_activations(&scratch, pass->rows, attention_width);
    ctx->intermediate = alloc_activations(&scratch, net->mtp_projection.out_features ? mtp_input_rows(ctx) : pass->rows,
                                          intermediate_width);
    if (net->stream_count)
        ctx->streams = alloc_residual_streams(&scratch, net, pass->rows);
    if (net->sparse.layers)
        ctx->selection = alloc_block_selection(&scratch, &net->sparse, pass);
    if (net->expert_count)
        ctx->routing = alloc_moe_routing(&scratch, net, pass->rows);
    if (uses_all_reduce(ctx)) {
        ctx->quantized_sums =
            arena_alloc(&scratch, pass->group->size * pass->rows * max_all_reduce_row_bytes(net->hidden_size));
        ctx->rounding_errors = ALLOC_ARRAY(&scratch, pass->rows * net->hidden_size, float);
    }

    if (uses_all_gather(ctx)) {
        /* This is enough for any sharded tensor, and for whole rows of the embedding. */
        const int64_t width =
            net->hidden_size + max_shard_width(pass->group, SHARDED_HEADS) + max_shard_width(pass->group, SHARDED_FFN);
        ctx->shards = ALLOC_ARRAY(&scratch, pass->group->size * pass->rows * width, float);
    }
    ctx->partial_count = count_partials(net, pass);
    ctx->partials = arena_alloc(&scratch, ctx->partial_count * partial_bytes(ctx->max_head_dim));
    ctx->splits_done = arena_alloc(&scratch, ctx->partial_count * (int64_t)sizeof *ctx->splits_done);
    ctx->max_in_features = max_i64(max_i64(net->hidden_size, attention_width),
                                   max_i64(intermediate_width, ctx->routing.intermediate.in_features));
    ctx->thread_scratch_bytes = alloc_thread_scratch(ctx, /*base=*/NULL);
    ctx->thread_scratch = arena_alloc(&scratch, max_threads * (int64_t)ctx->thread_scratch_bytes);
    return scratch.used;
}

#endif
