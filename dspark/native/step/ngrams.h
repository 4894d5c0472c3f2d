/* The n-gram layer, which adds embeddings of the last few tokens to every residual stream.
 *
 * Python hashes the tokens and reads the table, so the pass begins with each row's embedding. That gives a key for each
 * stream and one value. A stream takes as much of the value as it resembles its key. A dilated convolution over what it
 * took at earlier positions is added too, and a slot keeps the inputs of that convolution in a ring.
 *
 * In this layer a row of `projected` holds the keys and then the convolution's inputs, and `unnormed` holds the values.
 */
#include "running.h"

static void encode_ngram_embeddings(const member *me)
{
    const ngram_layer *ngrams = &me->net->ngrams;
    const int64_t width = ngrams->key.inputs;
    const activations embeddings = WANTED(&me->between, &ngrams->key, &ngrams->value);
    EACH_PASS_ROW(row)
        activate(&embeddings, row, 0, me->pass->ngram_embeddings + row * width, width);
}

static void project_ngram_keys(const member *me)
{
    multiply(me, &me->net->ngrams.key, &me->between, me->pass->rows, NULL, 1, me->projected);
    fetch_share(me, &me->net->ngrams.value, COLUMNS);
}

static void project_ngram_values(const member *me)
{
    multiply(me, &me->net->ngrams.value, &me->between, me->pass->rows, NULL, 1, me->unnormed);
}

/* Return the sigmoid of the signed square root of `similarity`. */
INLINE float ngram_gate(float similarity)
{
    const float root = similarity ? copysignf(sqrtf(no_less(fabsf(similarity), 1e-6f)), similarity) : 0;
    return 1 / (1 + exp_of(-root));
}

/* Add the gated value to each stream, and replace the stream's key by that value, normed. */
static void add_gated_ngrams(const member *me)
{
    const ngram_layer *ngrams = &me->net->ngrams;
    const int64_t hidden = me->net->hidden, width = streams_width(me->net);
    const float epsilon = (float)me->net->epsilon;
    EACH_PASS_ROW(row)
        for (int64_t first = 0; first < width; first += hidden) {
            float *stream = me->streams.values + row * width + first;
            float *key = me->projected + row * width + first;
            const float *value = me->unnormed + row * hidden;
            rms_norm(key, ngrams->key_norm + first, hidden, epsilon, key);
            rms_norm(stream, ngrams->query_norm + first, hidden, epsilon, me->line);
            const float gate = ngram_gate(dot(key, me->line, hidden) / sqrtf((float)hidden));
            for (int64_t i = 0; i < hidden; i += LANES)
                store(me->line + i, load(value + i) * gate);
            add_to(stream, me->line, 1, hidden);
            rms_norm(me->line, ngrams->convolution_norm + first, hidden, epsilon, key);
        }
}

INLINE float *kept_ngram_input(const member *me, int64_t slot, int64_t position)
{
    const int64_t ring_rows = me->cache->ngram_ring_rows;
    return me->cache->ngram_inputs + (slot * ring_rows + position % ring_rows) * streams_width(me->net);
}

/* Return the convolution's input at a position of the segment or before it, or NULL before the start of the text. */
INLINE const float *ngram_input(const member *me, const segment *s, int64_t position)
{
    if (position < s->start)
        return position < 0 ? NULL : kept_ngram_input(me, s->slot, position);
    return me->projected + (s->first_row + position - s->start) * streams_width(me->net);
}

static void add_convolved_ngrams(const member *me)
{
    const ngram_layer *ngrams = &me->net->ngrams;
    const int64_t width = streams_width(me->net);
    EACH_PASS_ROW(row) {
        const segment *s = segment_of(me, row);
        float *streams = me->streams.values + row * width;
        const float *window[LARGEST_CONVOLUTION];
        for (int64_t t = 0; t < ngrams->taps; t++)
            window[t] = ngram_input(me, s, me->places[row].position - (ngrams->taps - 1 - t) * ngrams->dilation);
        for (int64_t i = 0; i < width; i += LANES) {
            floats sum = {0};
            for (int64_t t = 0; t < ngrams->taps; t++)
                if (window[t])
                    sum = fused(load(window[t] + i), load(ngrams->convolution + t * width + i), sum);
            store(streams + i, load(streams + i) + silu(sum));
        }
    }
}

/* Keep the inputs that a later segment may need. It starts at `firm` or after it. */
static void keep_ngram_inputs(const member *me)
{
    const int64_t width = streams_width(me->net);
    const int64_t reach = (me->net->ngrams.taps - 1) * me->net->ngrams.dilation;
    EACH_PASS_ROW(row) {
        const place at = me->places[row];
        if (at.position >= segment_of(me, row)->firm - reach)
            memcpy(kept_ngram_input(me, at.slot, at.position), me->projected + row * width, (size_t)width * 4);
    }
}

static void run_ngram_layer(member *team)
{
    run_light(team, encode_ngram_embeddings);
    run(team, project_ngram_keys, for_matrix(team, &team->net->ngrams.key));
    run(team, project_ngram_values, for_matrix(team, &team->net->ngrams.value));
    run_light(team, add_gated_ngrams);
    run_light(team, add_convolved_ngrams);
    run_light(team, keep_ngram_inputs);
}
