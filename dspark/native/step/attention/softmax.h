/* The softmax of attention, computed in splits of the sequence as in FlashDecoding.
 *
 * The sequence is cut into *splits* of KV_SPLIT positions. Each split gives a query an `attention_partial`, and these
 * are merged in order, by the online softmax rule. The boundaries are fixed, so a query's result is bit-identical
 * whether one thread computes all its splits or several threads share them.
 */
#ifndef DSPARK_STEP_ATTENTION_SOFTMAX_H
#define DSPARK_STEP_ATTENTION_SOFTMAX_H

#include <math.h>

#include "../common.h"
#include "../simd/simd.h"
#include "../simd/sums.h"
#include "../simd/vector_math.h"

/* At this size, a tile's scores fit in the L1 cache. It affects rounding, so a change needs a new
 * `arithmetic.VERSION`. */
#define KV_SPLIT 512
/* Block-sparse attention reads fewer positions per row, so its splits are shorter to keep several threads busy. */
#define SPARSE_KV_SPLIT 256

/* One query's unnormalised attention over some splits. */
typedef struct {
    float max_score;
    float sum_exp;             /* the sum of exp(score - max_score) */
    _Alignas(64) float sums[]; /* [head_dim]: the sum of exp(score - max_score) * value */
} attention_partial;

INLINE int64_t partial_bytes(int64_t head_dim) { return (int64_t)sizeof(attention_partial) + 4 * head_dim; }
INLINE attention_partial *partial_at(char *partials, int64_t index, int64_t head_dim)
{
    return (attention_partial *)(partials + index * partial_bytes(head_dim));
}

/* Return the splits that overlap a range of positions. */
INLINE range splits_of(range visible) { return (range){visible.begin / KV_SPLIT, ceil_div(visible.end, KV_SPLIT)}; }

/* Set the scores outside `visible` to -INFINITY, up to a multiple of BLOCK. Return max(scores, sink). */
INLINE float mask_scores(float *scores, range visible, float sink)
{
    vec_f32 maxima[BLOCK / LANES];
    for (int64_t i = 0; i < visible.begin; i++)
        scores[i] = -INFINITY;
    for (int64_t i = visible.end; i < round_up(visible.end, BLOCK); i += LANES)
        store(scores + i, broadcast(-INFINITY));
    UNROLLED for (int v = 0; v < BLOCK / LANES; v++)
        maxima[v] = broadcast(sink);
    for (int64_t i = 0; i < visible.end; i += BLOCK) {
        UNROLLED for (int v = 0; v < BLOCK / LANES; v++)
            maxima[v] = vec_max(maxima[v], load(scores + i + v * LANES));
    }
    UNROLLED for (int v = 1; v < BLOCK / LANES; v++)
        maxima[0] = vec_max(maxima[0], maxima[v]);
    return reduce_max(maxima[0]);
}

/* The scales of quantised values. The scale for score i is scales[(first + i) % capacity]. */
typedef struct {
    const float *scales;
    int64_t first, capacity;
} scale_ring;

/* Replace one query's `visible` scores by the weights exp(score - max), and the others up to `count` by zero. Write the
 * maximum and the weights' sum to `out`. `scores` must be padded to whole blocks.
 *
 * `sink` is the logit of the attention sink, or -INFINITY. With FOR_INTEGERS, the weights will be quantised, so a
 * faster exp suffices, and each is multiplied by the scale of its value. */
INLINE void softmax_split(const int FOR_INTEGERS, float *scores, range visible, int64_t count, float sink,
                          scale_ring value_scales, attention_partial *out)
{
    const float max_score = mask_scores(scores, visible, sink);
    eight_sums sum_exp = {{{0}}};
    for (int64_t i = 0, scale_index = value_scales.first; i < visible.end; i += BLOCK) {
        vec_f32 weights[BLOCK / LANES];
        UNROLLED for (int v = 0; v < BLOCK / LANES; v++)
            weights[v] = load(scores + i + v * LANES) - max_score;
        vec_i32 is_above_cutoff[BLOCK / LANES];
        UNROLLED for (int v = 0; v < BLOCK / LANES; v++)
            is_above_cutoff[v] = weights[v] > MIN_EXP_ARGUMENT;
        if (FOR_INTEGERS)
            fast_exp_in_place(BLOCK / LANES, weights);
        else
            exp_in_place(BLOCK / LANES, weights);
        UNROLLED for (int v = 0; v < BLOCK / LANES; v++) {
            vec_f32 weight = (vec_f32)((vec_i32)weights[v] & is_above_cutoff[v]);
            add_to_sums(&sum_exp, v, weight);
            /* The scale is masked too, because a position that is not visible may hold anything. */
            if (FOR_INTEGERS)
                weight *= (vec_f32)((vec_i32)load(value_scales.scales + scale_index + v * LANES) & is_above_cutoff[v]);
            store(scores + i + v * LANES, weight);
        }
        if (FOR_INTEGERS)
            scale_index = scale_index + BLOCK < value_scales.capacity ? scale_index + BLOCK : 0;
    }
    for (int64_t i = round_up(visible.end, BLOCK); i < count; i += LANES)
        store(scores + i, (vec_f32){0});
    out->max_score = max_score;
    out->sum_exp = add_eight_sums(sum_exp)[0];
}

static void softmax_for_floats(float *scores, range visible, int64_t count, float sink, attention_partial *out)
{
    softmax_split(/*FOR_INTEGERS=*/0, scores, visible, count, sink, (scale_ring){0}, out);
}

static void softmax_for_integers(float *scores, range visible, int64_t count, float sink, scale_ring value_scales,
                                 attention_partial *out)
{
    softmax_split(/*FOR_INTEGERS=*/1, scores, visible, count, sink, value_scales, out);
}

/* Merge the partial of the next split into that of the earlier ones, rescaling the one with the lower maximum. */
static void merge_partial(attention_partial *merged, const attention_partial *next, int64_t head_dim)
{
    const int next_is_higher = next->max_score > merged->max_score;
    const float difference = next_is_higher ? merged->max_score - next->max_score : next->max_score - merged->max_score;
    /* Multiplying by zero keeps a NaN, so that a broken pass does not go unnoticed. */
    const float factor = difference > MIN_EXP_ARGUMENT ? scalar_exp(difference) : difference * 0;
    const attention_partial *lower = next_is_higher ? merged : next;
    const attention_partial *higher = next_is_higher ? next : merged;
    for (int64_t i = 0; i < head_dim; i += LANES)
        store(merged->sums + i, fmadd(load(lower->sums + i), broadcast(factor), load(higher->sums + i)));
    merged->sum_exp = lower->sum_exp * factor + higher->sum_exp;
    merged->max_score = higher->max_score;
}

/* Divide the merged partial of all splits by the softmax's denominator. Its `sums` are then attention's output. */
static void normalize_partial(attention_partial *partial, float sink, int64_t head_dim)
{
    const float sink_score = sink - partial->max_score;
    const float sink_weight = sink_score > MIN_EXP_ARGUMENT ? scalar_exp(sink_score) : 0;
    const float inverse_sum = 1 / (partial->sum_exp + sink_weight);
    for (int64_t i = 0; i < head_dim; i += LANES)
        store(partial->sums + i, load(partial->sums + i) * inverse_sum);
}

#endif
