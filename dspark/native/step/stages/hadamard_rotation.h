/* Applies the Hadamard rotation to the input of a matrix that has it folded into its weights, as in QuaRot.
 *
 * Each row w of such a matrix is stored as H(s * w), where s holds signs and H is the Walsh-Hadamard transform of
 * consecutive blocks. Both are orthogonal, so the product with H(s * x) equals w . x. Only matmul inputs are rotated,
 * just before they are quantised. The residual stream, the exported hidden states and the caches are not.
 *
 * RMSNorm computes a whole row on one thread, which then rotates it too (see input_norm.h). But several threads write
 * each block of attention's output and of the FFN's activations. They leave their results in fp32, and a further stage
 * rotates and quantises them.
 *
 * A *stage* is a parallel step that all threads run, with a barrier after it.
 */
#ifndef DSPARK_STEP_STAGES_HADAMARD_ROTATION_H
#define DSPARK_STEP_STAGES_HADAMARD_ROTATION_H

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/quantize_activations.h"
#include "../matmul/weight_layout.h"
#include "../simd/simd.h"
#include "../simd/walsh_hadamard.h"
#include "../step.h"
#include "../threads/work_stealing.h"
#include "context.h"
#include "run_stage.h"
#include "tasks.h"

INLINE int is_rotated(const matrix *weight) { return weight->hadamard_block_size != 0; }

/* Compute out = H(s * x) for some whole blocks of one input row of `weight`. `out` may be `x`. */
static void rotate_blocks(const matrix *weight, range inputs, const float *x, float *out)
{
    for (int64_t i = inputs.begin; i < inputs.end; i += LANES)
        store(out + i, load(x + i) * load(weight->hadamard_signs + i));
    walsh_hadamard(out + inputs.begin, inputs.end - inputs.begin, weight->hadamard_block_size);
}

/* Return an input row as `weight` reads it: `x` itself, or its rotation in `buffer`, which may be `x`. */
INLINE const float *rotate_row_for(const matrix *weight, const float *x, float *buffer)
{
    if (!is_rotated(weight))
        return x;
    rotate_blocks(weight, (range){0, weight->in_features}, x, buffer);
    return buffer;
}

/* Restore a row of a rotated embedding in place, as s * H(x). */
static void unrotate_embedding(const matrix *embedding, float *x)
{
    walsh_hadamard(x, embedding->in_features, embedding->hadamard_block_size);
    for (int64_t i = 0; i < embedding->in_features; i += LANES)
        store(x + i, load(x + i) * load(embedding->hadamard_signs + i));
}

/* Return the view of `buffer` into which a stage's threads write their parts of the input of `consumer`. If that matrix
 * is rotated, the view has only fp32 values, and `run_rotation_stage` must follow. */
INLINE activations outputs_for(const activations *buffer, const matrix *consumer)
{
    if (is_rotated(consumer))
        return (activations){.values = buffer->values, .in_features = consumer->in_features};
    return INPUTS_FOR(buffer, consumer);
}

/* Rotate the fp32 values of `buffer` in place, and quantise them if `consumer` needs that. */
static void rotate_and_quantize(const thread_context *ctx, const activations *buffer, const matrix *consumer)
{
    const int64_t width = consumer->in_features;
    const int64_t task_width = max_i64(consumer->hadamard_block_size, SUPER_BLOCK);
    activations quantized = INPUTS_FOR(buffer, consumer);
    quantized.values = NULL; /* Otherwise `quantize_row` would copy the fp32 values onto themselves. */
    task_iterator tasks = MATMUL_TASKS(width, task_width, ctx->pass->rows, width);
    EACH_TILE(ctx, tasks, first_input, first_row, row_count) {
        const range inputs = {first_input, min_i64(first_input + task_width, width)};
        for (int64_t row = first_row; row < first_row + row_count; row++) {
            float *x = buffer->values + row * padded_stride(width);
            rotate_blocks(consumer, inputs, x, x);
            quantize_row(&quantized, row, inputs.begin, x + inputs.begin, inputs.end - inputs.begin);
        }
    }
}

/* Stage: rotate the input of the output projection of attention or Gated DeltaNet. */
static void rotate_attention_output(const thread_context *ctx)
{
    rotate_and_quantize(ctx, &ctx->attention_output, &current_layer(ctx)->out);
}

/* Stage: rotate the input of the FFN's down projection. */
static void rotate_ffn_intermediate(const thread_context *ctx)
{
    rotate_and_quantize(ctx, &ctx->intermediate, &current_layer(ctx)->down);
}

/* Rotating and quantising one value takes about as long as reading this many bytes of weights. */
#define ROTATION_COST_BYTES 16

/* Run `rotate_attention_output` or `rotate_ffn_intermediate` as `stage`, but only if `consumer` is rotated. */
static void run_rotation_stage(thread_context *ctx, stage_fn *stage, const matrix *consumer)
{
    if (!is_rotated(consumer))
        return;
    const int64_t cost_bytes = ROTATION_COST_BYTES * ctx->pass->rows * consumer->in_features;
    run_stage(ctx, stage, threads_for_bytes(ctx->max_threads, cost_bytes));
}

#endif
