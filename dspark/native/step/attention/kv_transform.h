/* The transform that keeps outlier channels from spoiling an int8 KV cache, in which one scale covers a whole head.
 *
 *   stored key   = H (key / channel_scales - centre)
 *   query        = H (query * channel_scales)
 *   stored value = H value
 *
 * H is a normalised Walsh-Hadamard transform, which is orthogonal and its own inverse. Attention adds query . centre
 * back to its scores in fp32, and applies H to its output. So in exact arithmetic, nothing changes.
 *
 * A *centre* is the keys' bias after RoPE, averaged over a BLOCK of positions. It depends only on the position in the
 * sequence, and so takes no space in the cache. kv_transforms.py chooses the heads that have a transform, and computes
 * the centres of the first split. RoPE by a later split's first position turns those into the centres of that split.
 *
 * A *split* is KV_SPLIT consecutive positions of the sequence.
 */
#ifndef DSPARK_STEP_ATTENTION_KV_TRANSFORM_H
#define DSPARK_STEP_ATTENTION_KV_TRANSFORM_H

#include <string.h>

#include "../common.h"
#include "../simd/simd.h"
#include "../simd/sums.h"
#include "../simd/vector_math.h"
#include "../simd/walsh_hadamard.h"
#include "../step.h"
#include "softmax.h"

_Static_assert(KV_SPLIT == 512, "kv_transforms.py computes the centres of one split");

/* Return the transform of a KV head, or NULL if it has none. */
INLINE const kv_transform *transform_of(const decoder_layer *layer, int64_t kv_head)
{
    return layer->kv_transforms && layer->kv_transforms[kv_head].channel_scales ? layer->kv_transforms + kv_head : NULL;
}

/* Apply H to a head in place, in blocks of the largest power of two that divides its size. */
static void mix_channels(float *x, int64_t head_dim)
{
    walsh_hadamard(x, head_dim, /*block_size=*/head_dim & -head_dim);
}

/* Apply RoPE in place, by the first position of the split that holds `position`. A `direction` of -1 transposes it. */
INLINE void rope_by_split(const decoder_layer *layer, int64_t position, float direction, float *x)
{
    const int64_t offset = (position - position % KV_SPLIT) * layer->rotary_dim;
    for (int64_t i = 0; i < layer->rotary_dim; i += LANES) {
        const vec_f32 sine = load(layer->sine + offset + i) * direction;
        store(x + i, fmadd(load(x + i), load(layer->cosine + offset + i), swap_lane_pairs(load(x + i)) * sine));
    }
}

/* Return the centre of a position's block, before `rope_by_split`. */
INLINE const float *centre_at(const kv_transform *transform, int64_t position, int64_t head_dim)
{
    return transform->centres + position % KV_SPLIT / BLOCK * head_dim;
}

/* Transform a key in place, after its RoPE. */
static void transform_key(const decoder_layer *layer, const kv_transform *transform, int64_t position, float *key)
{
    const int64_t head_dim = layer->head_dim;
    for (int64_t i = 0; i < head_dim; i += LANES)
        store(key + i, load(key + i) / load(transform->channel_scales + i));
    if (transform->centres) {
        _Alignas(64) float centre[MAX_HEAD_DIM];
        memcpy(centre, centre_at(transform, position, head_dim), (size_t)head_dim * sizeof(float));
        rope_by_split(layer, position, /*direction=*/1, centre);
        add_scaled(key, centre, /*scale=*/-1, head_dim);
    }
    mix_channels(key, head_dim);
}

/* Transform a query in place, after its RoPE. */
static void transform_query(const kv_transform *transform, float *query, int64_t head_dim)
{
    for (int64_t i = 0; i < head_dim; i += LANES)
        store(query + i, load(query + i) * load(transform->channel_scales + i));
    mix_channels(query, head_dim);
}

/* Add query . centre to a transformed query's scores, which begin at position `base` and stay within one split. Undoing
 * H and RoPE for the one query is less work than applying them to all centres. */
static void add_centre_scores(const decoder_layer *layer, const kv_transform *transform, const float *query,
                              int64_t base, int64_t block_count, float *scores)
{
    const int64_t head_dim = layer->head_dim;
    _Alignas(64) float unmixed[MAX_HEAD_DIM];
    memcpy(unmixed, query, (size_t)head_dim * sizeof(float));
    mix_channels(unmixed, head_dim);
    rope_by_split(layer, base, /*direction=*/-1, unmixed);
    const float *centre = centre_at(transform, base, head_dim);
    for (; block_count > 0; block_count--, centre += head_dim, scores += BLOCK) {
        const float score = long_dot(unmixed, centre, head_dim);
        UNROLLED for (int i = 0; i < BLOCK; i += LANES)
            store(scores + i, load(scores + i) + score);
    }
}

#endif
