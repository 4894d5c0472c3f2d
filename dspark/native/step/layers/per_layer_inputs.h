/* Per-layer embeddings, as in the small Gemma 4 models. Before the first layer, each token gets a short input vector
 * for every layer, which depends on the token alone. After its FFN, each layer then computes:
 *
 *   residual += RMSNorm(per_layer_out(activation(per_layer_gate(residual)) * this layer's input))
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it. A *row* is one token of the batch.
 */
#ifndef DSPARK_STEP_LAYERS_PER_LAYER_INPUTS_H
#define DSPARK_STEP_LAYERS_PER_LAYER_INPUTS_H

#include <math.h>

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/dequantize.h"
#include "../matmul/matmul.h"
#include "../matmul/quantize_activations.h"
#include "../matmul/tile.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "../stages/context.h"
#include "../stages/input_norm.h"
#include "../stages/parallel_matmul.h"
#include "../stages/tasks.h"
#include "../step.h"
#include "ffn.h"
#include "residual.h"

/* Stage: project the token embeddings to the inputs of all layers, into `ctx->per_layer_inputs`. */
static void project_per_layer_inputs(const thread_context *ctx)
{
    const matrix *weight = &ctx->net->per_layer_projection;
    const activations embedded = normed_input(ctx, first_panel(ctx, weight, PANEL_COLUMNS));
    matmul(ctx, weight, &embedded, ctx->pass->rows, /*addend=*/NULL, /*scale=*/1, ctx->per_layer_inputs);
}

/* Stage: complete each input as (RMSNorm(projection) + sqrt(width) * the token's per-layer embedding) / sqrt(2). */
static void add_per_layer_embeddings(const thread_context *ctx)
{
    const network *net = ctx->net;
    const int64_t total_width = net->per_layer_projection.out_features;
    const int64_t width = total_width / net->layer_count;
    /* Scaling epsilon is equivalent to dividing the projection by sqrt(hidden_size) before the norm. */
    const float epsilon = (float)(net->epsilon * (double)net->hidden_size);
    EACH_PASS_ROW(ctx, row) {
        float *inputs = ctx->per_layer_inputs + row * total_width;
        dequantize_column(&net->per_layer_embedding, ctx->pass->tokens[row], ctx->row_buffer);
        for (int64_t i = 0; i < total_width; i += width)
            rms_norm(inputs + i, net->per_layer_inputs_norm, width, epsilon, inputs + i);
        for (int64_t i = 0; i < total_width; i += LANES)
            store(inputs + i,
                  fmadd(load(ctx->row_buffer + i), broadcast(sqrtf((float)width)), load(inputs + i)) * sqrtf(0.5f));
    }
}

/* Stage: compute activation(per_layer_gate(residual)) * this layer's input, into `ctx->intermediate`. */
static void gate_per_layer_input(const thread_context *ctx)
{
    const decoder_layer *layer = current_layer(ctx);
    const matrix *gate = &layer->per_layer_gate;
    const activations residual = normed_input(ctx, first_panel(ctx, gate, BLOCK));
    const activations intermediate = INPUTS_FOR(&ctx->intermediate, &layer->per_layer_out);
    task_iterator tasks = MATMUL_TASKS(gate->out_features, BLOCK, ctx->pass->rows, gate->in_features);
    EACH_TILE(ctx, tasks, column, row, row_count) {
        _Alignas(64) float block[TILE_ROWS][BLOCK];
        for (int i = 0; i < BLOCK; i += PANEL_COLUMNS) {
            output_tile y;
            matmul_tile(gate, column + i, &residual, row, (int)row_count, y);
            for (int r = 0; r < row_count; r++) {
                const float *layer_input =
                    ctx->per_layer_inputs + ((row + r) * ctx->net->layer_count + ctx->layer_index) * gate->out_features;
                EACH_VECTOR(v)
                    store(block[r] + i + v * LANES,
                          gated_activation(ctx->net, y[r][v], load(layer_input + column + i + v * LANES)));
            }
        }
        quantize_tile(&intermediate, row, column, (const float *)block, row_count);
    }
}

/* Stage: project `ctx->intermediate` back to the hidden size, for the residual stream. */
static void add_per_layer_output(const thread_context *ctx)
{
    matmul_into_residual(ctx, &current_layer(ctx)->per_layer_out, &ctx->intermediate);
}

#endif
