/* Rotary position embedding (RoPE), from tables of cosines and sines that Python computes.
 *
 * Adjacent dimensions form a pair, as in ggml's normal mode. For NeoX-style models, Python reorders the rows of the Q
 * and K matrices at load time. The table negates the first sine of each pair, so a rotation is x * cos + swap(x) * sin.
 */
#ifndef DSPARK_STEP_LAYERS_ROPE_H
#define DSPARK_STEP_LAYERS_ROPE_H

#include "../common.h"
#include "../simd/simd.h"
#include "../stages/context.h"
#include "../step.h"

/* The RoPE angles of one token, for the first `count` dimensions of a head. */
typedef struct {
    const float *cosine, *sine;
    int64_t count;
} rope_angles;

INLINE rope_angles angles_of_position(const decoder_layer *layer, int64_t position)
{
    const int64_t offset = position * layer->rotary_dim;
    return layer->rotary_dim ? (rope_angles){layer->cosine + offset, layer->sine + offset, layer->rotary_dim}
                             : (rope_angles){0};
}

/* Return the angles of a row of the pass. They follow from its position in the KV cache, except after an image with
 * M-RoPE, and in a token tree. */
INLINE rope_angles angles_of_row(const thread_context *ctx, const decoder_layer *layer, int64_t row)
{
    const image_inputs *images = ctx->pass->images;
    if (images && images->cosine)
        return (rope_angles){images->cosine + row * layer->rotary_dim, images->sine + row * layer->rotary_dim,
                             layer->rotary_dim};
    if (ctx->pass->tree)
        return angles_of_position(layer, ctx->pass->tree->rotary_positions[row]);
    return angles_of_position(layer, ctx->locations[row].position);
}

/* Rotate `count` elements of a head, which begin at its dimension `first_dim`, and multiply them by `scale`. Dimensions
 * beyond the rotary ones are only scaled. `out` may be `x`. */
static void apply_rope(const rope_angles *angles, int64_t first_dim, const float *x, int64_t count, float scale,
                       float *out)
{
    int64_t i = 0;
    for (; i < min_i64(count, angles->count - first_dim); i += LANES) {
        const vec_f32 cosine = load(angles->cosine + first_dim + i);
        const vec_f32 sine = load(angles->sine + first_dim + i);
        store(out + i, fmadd(load(x + i), cosine, swap_lane_pairs(load(x + i)) * sine) * scale);
    }
    for (; i < count; i += LANES)
        store(out + i, load(x + i) * scale);
}

#endif
