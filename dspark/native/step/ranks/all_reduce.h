/* Tensor parallelism as in Megatron-LM, with two all-reduces per layer, quantised to 8 or 16 bits per value. The manual
 * calls this the compact exchange.
 *
 * Each rank holds some input features of the `out` and `down` projections, and so computes a partial sum of what they
 * add to the residual stream. It quantises that sum, and the ranks all-gather the results. Every rank then adds all
 * quantised sums, including its own, in rank order, so all keep the same residual stream bit for bit. A row is sent as
 * blocks of:
 *
 *   | scale: bf16 | 32 quants: int8 or int16 |
 *
 * With 8 bits, a rank adds each rounding error to the same row's next sum (error feedback). The residual stream is then
 * off by only the last rounding, instead of those of all layers. Rows do not affect each other.
 *
 * Functions that return an int return 0 if the connection to the other ranks is lost, and otherwise 1.
 *
 * A *row* is one token of the batch, and a *quant* a quantised integer. A *stage* is a step that all threads run.
 */
#ifndef DSPARK_STEP_RANKS_ALL_REDUCE_H
#define DSPARK_STEP_RANKS_ALL_REDUCE_H

#include <string.h>

#include "../common.h"
#include "../layers/ffn.h"
#include "../layers/hyper_connections.h"
#include "../layers/moe.h"
#include "../matmul/activations.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "../stages/context.h"
#include "../stages/parallel_matmul.h"
#include "../stages/run_stage.h"
#include "../stages/shards.h"
#include "../stages/tasks.h"
#include "../step.h"
#include "reproducible.h"

/* A long pass is cut into *slices* of this many rows, so that one is in transit while the next is computed. */
#define SLICE_ROWS 48
_Static_assert(SLICE_ROWS % TILE_ROWS == 0, "a slice begins at a tile of the activations");

#define BF16_NAN 0x7fc0
/* The multiplier of the 64-bit FNV hash, with which the ranks check that they selected the same experts. */
#define FNV_PRIME 0x100000001b3

INLINE float read_scale(const char *block)
{
    uint16_t bf16_bits;
    memcpy(&bf16_bits, block, sizeof bf16_bits);
    const uint32_t bits = (uint32_t)bf16_bits << 16;
    float scale;
    memcpy(&scale, &bits, sizeof scale);
    return scale;
}

/* Store a scale as bf16, rounded up so that no quant overflows. A NaN stays NaN, so that the error is noticed. */
INLINE void write_scale(char *block, float scale)
{
    uint32_t bits;
    memcpy(&bits, &scale, sizeof bits);
    const uint16_t bf16_bits = scale == scale ? (uint16_t)((bits + 0xffff) >> 16) : BF16_NAN;
    memcpy(block, &bf16_bits, sizeof bf16_bits);
}

/* Quantise `values` into blocks, and replace them by their rounding errors. */
static void quantize_sum(float *values, int64_t count, int64_t quant_bytes, char *block)
{
    const float max_quant = quant_bytes == 1 ? 127 : 32767;
    for (float *x = values; x < values + count; x += BLOCK, block += quantized_sum_bytes(BLOCK, quant_bytes)) {
        write_scale(block, abs_max(x, BLOCK) / max_quant);
        const float scale = read_scale(block);
        const float inverse_scale = scale > MIN_INVERTIBLE ? 1 / scale : 0;
        UNROLLED for (int i = 0; i < BLOCK; i += LANES) {
            const vec_i32 quants = round_to_i32(load(x + i) * inverse_scale);
            if (quant_bytes == 1)
                store_i8(block + 2 + i, quants);
            else
                store_i16(block + 2 + 2 * i, quants);
            store(x + i, load(x + i) - i32_to_f32(quants) * scale);
        }
    }
}

/* Add the values of quantised blocks to `total`. */
static void add_dequantized(float *total, int64_t count, int64_t quant_bytes, const char *block)
{
    for (float *x = total; x < total + count; x += BLOCK, block += quantized_sum_bytes(BLOCK, quant_bytes)) {
        const float scale = read_scale(block);
        UNROLLED for (int i = 0; i < BLOCK; i += LANES) {
            /* The XOR and the subtraction sign-extend an int16. */
            const vec_f32 quants = quant_bytes == 1
                                       ? load_i8_as_f32(block + 2 + i)
                                       : i32_to_f32((load_u16_as_i32(block + 2 + 2 * i) ^ 0x8000) - 0x8000);
            store(x + i, load(x + i) + quants * scale);
        }
    }
}

/* The values of `sum_index`. The shared expert has its own sum only if the `all_reduce_spec` has a `shared_norm`. */
enum { MAIN_SUM, SHARED_SUM };

/* Return the bytes that each rank sends for the current slice. */
INLINE int64_t bytes_per_rank(const thread_context *ctx)
{
    const int64_t sums_per_row = ctx->all_reduce.shared_norm ? 2 : 1;
    return sums_per_row * ctx->pass->rows * quantized_sum_bytes(ctx->net->hidden_size, ctx->all_reduce.quant_bytes);
}

/* Return the all-gather buffer of the current slice. Each slice has its own, because several are in transit at once. */
INLINE char *slice_buffer(const thread_context *ctx)
{
    return ctx->quantized_sums +
           ctx->slice_start * ctx->pass->group->size * max_all_reduce_row_bytes(ctx->net->hidden_size);
}

INLINE char *quantized_sum_at(const thread_context *ctx, int64_t rank, int sum_index, int64_t row)
{
    const int64_t index = sum_index * ctx->pass->rows + row;
    return slice_buffer(ctx) + rank * bytes_per_rank(ctx) +
           index * quantized_sum_bytes(ctx->net->hidden_size, ctx->all_reduce.quant_bytes);
}

/* Quantise one row of this rank's partial sum into the buffer. This may overwrite `values`. */
static void quantize_partial_sum(const thread_context *ctx, int sum_index, int64_t row, float *values)
{
    const int64_t width = ctx->net->hidden_size;
    if (ctx->all_reduce.quant_bytes == 1) {
        float *with_feedback = ctx->rounding_errors + (ctx->slice_start + row) * width;
        add_scaled(with_feedback, values, /*scale=*/1, width);
        values = with_feedback;
    }
    quantize_sum(values, width, ctx->all_reduce.quant_bytes,
                 quantized_sum_at(ctx, ctx->pass->group->rank, sum_index, row));
}

/* Stage: quantise the embeddings, and zero the residual stream, which will get their sum. */
static void quantize_embeddings(const thread_context *ctx)
{
    EACH_PASS_ROW(ctx, row) {
        float *x = ctx->residual + row * ctx->net->hidden_size;
        quantize_partial_sum(ctx, MAIN_SUM, row, x);
        memset(x, 0, (size_t)ctx->net->hidden_size * sizeof(float));
    }
}

/* Stage: quantise this rank's partial output of attention or of the dense FFN. */
static void quantize_sublayer_output(const thread_context *ctx)
{
    EACH_PASS_ROW(ctx, row)
        quantize_partial_sum(ctx, MAIN_SUM, row, ctx->sublayer_output + row * ctx->net->hidden_size);
}

/* Stage: combine and quantise this rank's partial outputs of the routed and the shared experts. */
static void quantize_moe_output(const thread_context *ctx)
{
    const decoder_layer *layer = current_layer(ctx);
    const int64_t width = ctx->net->hidden_size;
    EACH_PASS_ROW(ctx, row) {
        float *shared = ctx->sublayer_output + row * width;
        const float shared_weight = layer->experts.shared_gate ? shared_expert_weight(ctx, layer, row) : 1;
        sum_routed_experts(ctx, row, ctx->row_buffer);
        if (ctx->all_reduce.shared_norm)
            quantize_partial_sum(ctx, SHARED_SUM, row, shared);
        else if (layer->down.out_features)
            add_scaled(ctx->row_buffer, shared, shared_weight, width);
        quantize_partial_sum(ctx, MAIN_SUM, row, ctx->row_buffer);
    }
}

static void sum_over_ranks(const thread_context *ctx, int sum_index, int64_t row, float *total)
{
    memset(total, 0, (size_t)ctx->net->hidden_size * sizeof(float));
    for (int64_t rank = 0; rank < ctx->pass->group->size; rank++)
        add_dequantized(total, ctx->net->hidden_size, ctx->all_reduce.quant_bytes,
                        quantized_sum_at(ctx, rank, sum_index, row));
}

/* Stage: sum what all ranks have sent, apply any output norms, and add the result to the residual stream. */
static void add_reduced(const thread_context *ctx)
{
    const all_reduce_spec *spec = &ctx->all_reduce;
    const int64_t width = ctx->net->hidden_size;
    EACH_PASS_ROW(ctx, row) {
        float *total = ctx->row_buffer;
        float *shared = ctx->sublayer_output + row * width;
        sum_over_ranks(ctx, MAIN_SUM, row, total);
        if (spec->shared_norm) {
            sum_over_ranks(ctx, SHARED_SUM, row, shared);
            rms_norm_reproducibly(ctx->net, total, spec->routed_norm, ctx->net->epsilon, total);
            rms_norm_reproducibly(ctx->net, shared, spec->shared_norm, ctx->net->epsilon, shared);
            add_scaled_reproducibly(total, shared, /*scale=*/1, width);
        }
        if (spec->norm)
            rms_norm_reproducibly(ctx->net, total, spec->norm, ctx->net->output_norm_epsilon, total);
        add_scaled_reproducibly(ctx->residual + row * width, total, spec->scale, width);
    }
}

/* Stage: apply attention's output projection to the current slice. `ctx->attention_output` holds the whole pass. */
static void project_attention_slice(const thread_context *ctx)
{
    const matrix *out = &current_layer(ctx)->out;
    activations slice = INPUTS_FOR(&ctx->attention_output, out);
    if (slice.values)
        slice.values += ctx->slice_start * padded_stride(slice.in_features);
    for (int encoding = 0; encoding < ENCODING_COUNT; encoding++)
        if (slice.quants[encoding])
            slice.quants[encoding] = activation_block_at(&slice, encoding, ctx->slice_start, /*input=*/0);
    matmul(ctx, out, &slice, ctx->pass->rows, /*addend=*/NULL, /*scale=*/1, ctx->sublayer_output);
}

/* Quantise the sums, and start sending them if computation overlaps that. Otherwise `receive_sums` sends them. */
static int send_sums(thread_context *ctx, stage_fn *quantize_stage, all_reduce_spec spec)
{
    const rank_group *group = ctx->pass->group;
    ctx->all_reduce = spec;
    run_row_stage(ctx, quantize_stage);
    return !ctx->overlaps || !group->post(group->context, slice_buffer(ctx), bytes_per_rank(ctx));
}

/* Complete the oldest all-reduce, and add its result to the residual stream. */
static int receive_sums(thread_context *ctx, all_reduce_spec spec)
{
    const rank_group *group = ctx->pass->group;
    ctx->all_reduce = spec;
    if (group->gather(group->context, slice_buffer(ctx), bytes_per_rank(ctx)))
        return 0;
    run_row_stage(ctx, add_reduced);
    return 1;
}

/* Call `step` for each slice, as if its rows were the whole pass. That is valid because only attention mixes rows. */
static int run_slices(thread_context *ctx, const decoder_layer *layer,
                      int (*step)(thread_context *, const decoder_layer *))
{
    const pass_args *whole_pass = ctx->pass;
    if (!whole_pass->group->post || whole_pass->rows <= SLICE_ROWS)
        return step(ctx, layer);
    float *const residual = ctx->residual;
    pass_args slice = *whole_pass;
    int connected = 1;
    ctx->pass = &slice;
    ctx->overlaps = 1;
    for (; connected && ctx->slice_start < whole_pass->rows; ctx->slice_start += SLICE_ROWS) {
        slice.rows = min_i64(SLICE_ROWS, whole_pass->rows - ctx->slice_start);
        ctx->residual = residual + ctx->slice_start * ctx->net->hidden_size;
        connected = step(ctx, layer);
    }
    ctx->pass = whole_pass;
    ctx->overlaps = 0;
    ctx->slice_start = 0;
    ctx->residual = residual;
    return connected;
}

INLINE all_reduce_spec attention_all_reduce_spec(const thread_context *ctx, const decoder_layer *layer)
{
    return (all_reduce_spec){ctx->pass->group->quant_bytes, (float)ctx->net->residual_scale,
                             .norm = layer->attention_output_norm};
}

INLINE all_reduce_spec ffn_all_reduce_spec(const thread_context *ctx, const decoder_layer *layer)
{
    return (all_reduce_spec){ctx->pass->group->quant_bytes, (float)ctx->net->residual_scale, layer->ffn_output_norm,
                             layer->experts.output_norm, layer->experts.shared_norm};
}

static int send_attention_slice(thread_context *ctx, const decoder_layer *layer)
{
    run_stage(ctx, project_attention_slice, threads_for_matmul(ctx, &layer->out));
    return send_sums(ctx, quantize_sublayer_output, attention_all_reduce_spec(ctx, layer));
}

static int receive_attention(thread_context *ctx, const decoder_layer *layer)
{
    return receive_sums(ctx, attention_all_reduce_spec(ctx, layer));
}

static int send_ffn(thread_context *ctx, const decoder_layer *layer)
{
    run_ffn_to_buffer(ctx, layer);
    return send_sums(ctx, quantize_sublayer_output, ffn_all_reduce_spec(ctx, layer));
}

static int receive_attention_and_send_ffn(thread_context *ctx, const decoder_layer *layer)
{
    return receive_attention(ctx, layer) && send_ffn(ctx, layer);
}

/* Route the rows, compute this rank's shard of the experts, and begin their all-reduce. */
static int send_moe(thread_context *ctx, const decoder_layer *layer)
{
    uint64_t *digest = ctx->pass->group->routing_digest;
    run_row_stage(ctx, norm_for_router);
    run_stage(ctx, moe_router_reproducibly, threads_for_matmul(ctx, &layer->experts.router));
    run_moe_after_router(ctx, layer);
    /* Python compares this hash between the ranks after the pass. */
    for (int64_t choice = 0; choice < ctx->pass->rows * ctx->net->active_experts; choice++)
        *digest = (*digest ^ (uint64_t)ctx->routing.experts[choice]) * FNV_PRIME;
    return send_sums(ctx, quantize_moe_output, ffn_all_reduce_spec(ctx, layer));
}

static int receive_ffn(thread_context *ctx, const decoder_layer *layer)
{
    return receive_sums(ctx, ffn_all_reduce_spec(ctx, layer));
}

/* Sum the ranks' embeddings. One rank has each token's row, and the others have zeros. */
static int all_reduce_embeddings(thread_context *ctx)
{
    const all_reduce_spec spec = {.quant_bytes = 2, .scale = 1};
    return send_sums(ctx, quantize_embeddings, spec) && receive_sums(ctx, spec);
}

/* Begin a layer's first all-reduce. The residual stream lacks its result until `run_ffn_with_all_reduce`. */
static int send_attention_output(thread_context *ctx, const decoder_layer *layer)
{
    return run_slices(ctx, layer, send_attention_slice);
}

/* Complete the layer's first all-reduce, compute the dense FFN or the MoE, and do the second all-reduce. */
static int run_ffn_with_all_reduce(thread_context *ctx, const decoder_layer *layer)
{
    const network *net = ctx->net;
    if (!net->expert_count && !net->stream_count)
        return run_slices(ctx, layer, receive_attention_and_send_ffn) && run_slices(ctx, layer, receive_ffn);
    /* The rest is not cut into slices: each would read most experts again, and a mixer works on the whole pass. */
    if (!run_slices(ctx, layer, receive_attention))
        return 0;
    if (net->stream_count)
        mix_after_attention(ctx, layer);
    const int connected = net->expert_count ? send_moe(ctx, layer) : send_ffn(ctx, layer);
    return connected && receive_ffn(ctx, layer);
}

#endif
