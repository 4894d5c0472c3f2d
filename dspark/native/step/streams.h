/* Several residual streams in place of one, as in Qwen4.
 *
 * Before each sublayer, a *mixer* norms the streams and makes one input of them: a low-rank product gives a gate for
 * every number, and the gated streams are averaged. The mixer also says how much of the sublayer's output each stream
 * gets. There are no other norms of the residual.
 *
 * The sublayers' stages are those of any decoder. They read `streams.mixed` without a norm, and add their output to
 * `x`, which holds zeros until then. `add_to_streams` moves it from there into the streams.
 *
 * A mixer takes two stages of the team. Its first matrix has few outputs, so it is packed as one matrix for each
 * stream. That gives more members work, and each of them quantises only the streams that it multiplies.
 */
#include "ngrams.h"

/* Like `dot`, with enough independent sums for a long vector. `count` is a multiple of BLOCK. */
INLINE float long_dot(const float *x, const float *y, int64_t count)
{
    floats sums[BLOCK / LANES] = {{0}};
    for (int64_t first = 0; first < count; first += BLOCK) UNROLLED
        for (int i = 0; i < BLOCK; i += LANES)
            sums[i / LANES] = fused(load(x + first + i), load(y + first + i), sums[i / LANES]);
    UNROLLED for (int i = 1; i < BLOCK / LANES; i++)
        sums[0] += sums[i];
    return sum_of(sums[0]);
}

/* The number of one stream of one row among all streams of the pass. */
INLINE int64_t stream_index(const member *me, int64_t row, int64_t stream)
{
    return row * me->net->stream_count + stream;
}

INLINE float *stream_at(const member *me, int64_t row, int64_t stream)
{
    return me->streams.values + stream_index(me, row, stream) * me->net->hidden;
}

/* Make a row whose streams have changed ready for the next mixer and sublayer. */
static void finish_streams(const member *me, int64_t row)
{
    const int64_t hidden = me->net->hidden;
    for (int64_t stream = 0; stream < me->net->stream_count; stream++) {
        const float *values = stream_at(me, row, stream);
        const float mean_square = long_dot(values, values, hidden) / (float)hidden;
        me->streams.norm_scales[stream_index(me, row, stream)] = 1 / sqrtf(mean_square + (float)me->net->epsilon);
    }
    memset(me->x + row * hidden, 0, (size_t)hidden * 4);
}

static void finish_all_streams(const member *me)
{
    EACH_PASS_ROW(row)
        finish_streams(me, row);
}

/* Every stream begins as the embedding. */
static void copy_into_streams(const member *me)
{
    const int64_t hidden = me->net->hidden;
    EACH_PASS_ROW(row)
        for (int64_t stream = 0; stream < me->net->stream_count; stream++)
            memcpy(stream_at(me, row, stream), me->x + row * hidden, (size_t)hidden * 4);
}

/* Add a sublayer's output to each stream, with the weight that its mixer gave. */
static void add_to_streams(const member *me)
{
    const int64_t count = me->net->stream_count, hidden = me->net->hidden;
    EACH_PASS_ROW(row) {
        for (int64_t stream = 0; stream < count; stream++) {
            float score = 0;
            for (int64_t source = 0; source < count; source++)
                score += me->streams.inject_scores[stream_index(me, row, source) * count + stream];
            const float weight = 2 / (1 + exp_of(-score / (float)count));
            add_to(stream_at(me, row, stream), me->x + row * hidden, weight, hidden);
        }
        finish_streams(me, row);
    }
}

/* Put one normed stream of these rows into `out`, from its first row on. */
static void encode_stream(const member *me, int64_t stream, range rows, const activations *out)
{
    const int64_t hidden = me->net->hidden;
    const float *weight = me->mixer->norm + stream * hidden;
    for (int64_t row = rows.begin; row < rows.end; row++) {
        const float *values = stream_at(me, row, stream);
        const float scale = me->streams.norm_scales[stream_index(me, row, stream)];
        for (int64_t i = 0; i < hidden; i += LANES)
            store(me->line + i, load(values + i) * scale * load(weight + i));
        activate(out, row - rows.begin, 0, me->line, hidden);
    }
    keep_common_scales(out, 0, rows.end - rows.begin);
}

/* Compute what the stream `source` contributes to the score of each stream's weight in `add_to_streams`. */
static void score_injection(const member *me, int64_t source, range rows)
{
    const int64_t count = me->net->stream_count, hidden = me->net->hidden;
    for (int64_t row = rows.begin; row < rows.end; row++)
        for (int64_t stream = 0; stream < count; stream++) {
            const int64_t index = stream_index(me, row, source);
            const float *weights = me->mixer->inject + (source * count + stream) * hidden;
            const float score = long_dot(stream_at(me, row, source), weights, hidden);
            me->streams.inject_scores[index * count + stream] = score * me->streams.norm_scales[index];
        }
}

/* The mixer's first product, for each stream alone. */
static void project_streams_down(const member *me)
{
    const matrix *down = &me->mixer->down;
    const int64_t rank = me->mixer->up.inputs;
    activations normed = WANTED(&me->gathered, down);
    int64_t held_stream = -1, held_row = -1;
    EACH_TILE(column, row, rows, down->outputs, COLUMNS, me->pass->rows, down->inputs) {
        const int64_t stream = column / rank;
        if (stream != held_stream || at_.first_row != held_row) {
            trickle coming = trickle_from(panel_at(down, column));
            normed.meanwhile = &coming;
            encode_stream(me, stream, (range){at_.first_row, at_.end_row}, &normed);
            normed.meanwhile = NULL;
            held_stream = stream;
            held_row = at_.first_row;
        }
        float *out = me->streams.low_rank + row * down->outputs + column;
        tile_sums y;
        fetch_to_write(out, rows, 4 * down->outputs);
        panel_product(down, column, &normed, row - held_row, (int)rows, y);
        for (int r = 0; r < rows; r++)
            BOTH
                store(out + r * down->outputs + h * LANES, y[r][h]);
        if (me->mixer->inject && column == stream * rank)
            score_injection(me, stream, (range){row, row + rows});
    }
    fetch_share(me, &me->mixer->up, me->net->stream_count * BLOCK);
}

/* Put the input of the mixer's second product for these rows into `out`, from its first row on. */
static void encode_low_rank(const member *me, range rows, const activations *out)
{
    const int64_t count = me->net->stream_count, rank = me->mixer->up.inputs;
    for (int64_t row = rows.begin; row < rows.end; row++) {
        for (int64_t i = 0; i < rank; i += LANES) {
            floats sum = {0};
            for (int64_t stream = 0; stream < count; stream++)
                sum += load(me->streams.low_rank + stream_index(me, row, stream) * rank + i);
            store(me->line + i, silu(sum / (float)count));
        }
        activate(out, row - rows.begin, 0, me->line, rank);
    }
    keep_common_scales(out, 0, rows.end - rows.begin);
}

/* The mixer's second product, which gives the gates, and the mean of the gated streams. A piece is one BLOCK of every
 * stream, and the matrix has its outputs in that order. */
static void mix_streams(const member *me)
{
    const matrix *up = &me->mixer->up;
    const int64_t count = me->net->stream_count, hidden = me->net->hidden;
    const float share = 1 / (float)count;
    const activations low_rank = WANTED(&me->gathered, up);
    int64_t held_row = -1;
    EACH_TILE(column, row, rows, up->outputs, count * BLOCK, me->pass->rows, hidden) {
        if (at_.first_row != held_row) {
            encode_low_rank(me, (range){at_.first_row, at_.end_row}, &low_rank);
            held_row = at_.first_row;
        }
        const int64_t first = column / count;
        float *mixed = me->streams.mixed + row * hidden + first;
        for (int64_t stream = 0; stream < count; stream++) {
            for (int r = 0; r < rows; r++)
                fetch((const char *)(stream_at(me, row + r, stream) + first), 4 * BLOCK);
            for (int i = 0; i < BLOCK; i += COLUMNS) {
                tile_sums gates;
                panel_product(up, column + stream * BLOCK + i, &low_rank, row - held_row, (int)rows, gates);
                for (int r = 0; r < rows; r++) {
                    const float scale = me->streams.norm_scales[stream_index(me, row + r, stream)] * share;
                    BOTH {
                        const int64_t at = first + i + h * LANES;
                        const floats normed = load(stream_at(me, row + r, stream) + at) * scale *
                                              load(me->mixer->norm + stream * hidden + at);
                        const floats gated = normed / (exponential(-gates[r][h]) + 1.0f);
                        float *sum = mixed + r * hidden + i + h * LANES;
                        store(sum, stream ? load(sum) + gated : gated);
                    }
                }
            }
        }
    }
}

static void run_mixer(member *team, const mixer *m)
{
    team->mixer = m;
    run(team, project_streams_down, for_matrix(team, &m->down));
    run(team, mix_streams, for_matrix(team, &m->up));
}

/* Make the input of the layer with this number, or after the last layer that of the LM head. */
static void mix_for_layer(member *team, int64_t number)
{
    const network *net = team->net;
    if (net->ngrams.key.outputs && net->ngrams.layer == number) {
        run_ngram_layer(team);
        run_light(team, finish_all_streams);
    }
    run_mixer(team, number < net->layer_count ? &net->layers[number].attention_mixer : &net->last_mixer);
}

/* What pass.h and all_reduce.h call. */

/* An MTP head's `join` has filled the streams already. */
static void start_streams(member *team)
{
    if (!team->net->join.outputs)
        run_light(team, copy_into_streams);
    run_light(team, finish_all_streams);
    mix_for_layer(team, 0);
}

static void mix_after_attention(member *team, const layer *at)
{
    run_light(team, add_to_streams);
    run_mixer(team, &at->feed_forward_mixer);
}

static void mix_after_feed_forward(member *team)
{
    run_light(team, add_to_streams);
    mix_for_layer(team, team->layer + 1);
}
