/* The dense feed-forward network, SwiGLU or GeGLU: down(activation(gate(x)) * up(x)). It is also an MoE layer's shared
 * expert.
 *
 * It takes two stages. The first fuses the gate and up projections with the activation and with the quantisation of the
 * result, and the second is the down projection.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *tile* is up to TILE_ROWS rows (tokens)
 * that are multiplied at once.
 */
#ifndef DSPARK_STEP_LAYERS_FFN_H
#define DSPARK_STEP_LAYERS_FFN_H

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/matmul.h"
#include "../matmul/quantize_activations.h"
#include "../matmul/tile.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "../stages/context.h"
#include "../stages/hadamard_rotation.h"
#include "../stages/input_norm.h"
#include "../stages/parallel_matmul.h"
#include "../stages/run_stage.h"
#include "../stages/shards.h"
#include "../stages/tasks.h"
#include "../step.h"
#include "residual.h"

/* Stage: compute activation(gate(x)) * up(x) into `ctx->intermediate`. A thread computes BLOCK columns at a time, so
 * that it can quantise them as one block. */
static void ffn_gate_up(const thread_context *ctx)
{
    const decoder_layer *layer = current_layer(ctx);
    const activations normed = normed_input(ctx, first_panel(ctx, &layer->gate, BLOCK));
    const activations intermediate = outputs_for(&ctx->intermediate, &layer->down);
    const int64_t uses_gelu = ctx->net->gelu;
    task_iterator tasks =
        chunk_tasks(&layer->gate, layer->gate.out_features, BLOCK, ctx->pass->rows, ctx->net->hidden_size);
    while (next_task(ctx, &tasks)) {
        const range rows = {tasks.first_row, tasks.end_row};
        /* These are indexed as [panel of columns][tile][row of the tile][one of the panel's two vectors]. */
        output_tile gate[BLOCK / PANEL_COLUMNS][MAX_CHUNK_TILES], up[BLOCK / PANEL_COLUMNS][MAX_CHUNK_TILES];
        EACH_TILE_OF(rows, tile, row, row_count)
            prefetch_tile_for_write(&intermediate, row, tasks.column, row_count);
        for (int panel = 0; panel < BLOCK / PANEL_COLUMNS; panel++) {
            matmul_tiles(&layer->gate, tasks.column + panel * PANEL_COLUMNS, &normed, rows, gate[panel]);
            matmul_tiles(&layer->up, tasks.column + panel * PANEL_COLUMNS, &normed, rows, up[panel]);
        }
        EACH_TILE_OF(rows, tile, row, row_count) {
            _Alignas(64) float block[TILE_ROWS][BLOCK];
            for (int r = 0; r < row_count; r++) {
                vec_f32 gates[BLOCK / LANES];
                UNROLLED for (int i = 0; i < BLOCK / LANES; i++)
                    gates[i] = uses_gelu ? gelu(gate[i / 2][tile][r][i % 2]) : gate[i / 2][tile][r][i % 2];
                if (!uses_gelu)
                    silu_in_place(BLOCK / LANES, gates);
                UNROLLED for (int i = 0; i < BLOCK / LANES; i++)
                    store(block[r] + i * LANES, gates[i] * up[i / 2][tile][r][i % 2]);
            }
            if (uses_all_gather(ctx))
                for (int r = 0; r < row_count; r++)
                    emit_activations(ctx, &intermediate, row + r, tasks.column, block[r], BLOCK);
            else
                quantize_tile(&intermediate, row, tasks.column, (const float *)block, row_count);
        }
    }
    prefetch_next_matmul(ctx, &layer->down, PANEL_COLUMNS);
}

/* Stage: apply the down projection and add it to the residual stream. */
static void ffn_down_and_add(const thread_context *ctx)
{
    matmul_into_residual(ctx, &current_layer(ctx)->down, &ctx->intermediate);
}

/* Return activation(gate) * up, including the clamped variants that some MoE models use. */
INLINE vec_f32 gated_activation(const network *net, vec_f32 gate, vec_f32 up)
{
    const float limit = (float)net->swiglu_limit;
    if (!limit)
        return (net->gelu ? gelu(gate) : silu(gate)) * up;
    /* Clamp the gate from above, and `up` from both sides. */
    gate = -vec_max(broadcast(-limit), -gate);
    up = -vec_max(broadcast(-limit), -vec_max(broadcast(-limit), up));
    if (net->clamped_silu)
        return silu(gate) * up;
    /* This is gpt-oss's variant, in which x * sigmoid(1.702 * x) approximates GELU. */
    return gate / (vec_exp(gate * -1.702f) + 1.0f) * (up + 1.0f);
}

/* Stage: apply the down projection into `ctx->sublayer_output`, for a shared expert or before an all-reduce. */
static void ffn_down_to_buffer(const thread_context *ctx)
{
    matmul(ctx, &current_layer(ctx)->down, &ctx->intermediate, ctx->pass->rows, /*addend=*/NULL, /*scale=*/1,
           ctx->sublayer_output);
}

/* Compute the dense FFN or the shared expert into `sublayer_output`, without adding it to the residual stream. */
static void run_ffn_to_buffer(thread_context *ctx, const decoder_layer *layer)
{
    run_stage_with_norm(ctx, ffn_gate_up,
                        (norm_request){layer->ffn_norm, ctx->pass->rows, .consumers = {&layer->gate, &layer->up}});
    run_stage(ctx, ffn_down_to_buffer, threads_for_matmul(ctx, &layer->down));
}

#endif
