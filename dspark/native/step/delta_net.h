/* The stages of a layer with the gated delta rule; `DeltaNet` in dspark/models/config.py says what it computes, and
 * dspark/models/rollback.py why a state stays behind its text.
 *
 * A head's state lies as panels, [value_dim / COLUMNS, key_dim, COLUMNS]. Its columns do not depend on each other, so a
 * panel stays in the first cache while a run of rows goes through it, one after the other. That is little beside the
 * products of a prompt's rows, and a prompt, a draft and a replayed row all get the same bits.
 */
#include "own_inputs.h"

static void project_delta(const member *me)
{
    const delta_layer *d = &me->net->layers[me->layer].delta;
    const delta_columns at = columns_in(d);
    const projection in_order[] = {{&d->qkv, NULL, 0}, {&d->b, NULL, at.b}, {&d->a, NULL, at.a}, {&d->z, NULL, at.z}};
#define PROJECTION_AT(column) (in_order + ((column) >= at.b) + ((column) >= at.a) + ((column) >= at.z))
    const int64_t own = share_of(me, at.width, COLUMNS).begin;
    const activations normed = normed_rows(me, panel_at(PROJECTION_AT(own)->weight, own - PROJECTION_AT(own)->first));
    EACH_TILE(column, row, rows, at.width, COLUMNS, me->pass->rows, me->net->hidden) {
        const projection *which = PROJECTION_AT(column);
        float *out = me->projected + row * at.width + column;
        tile_sums y;
        fetch_to_write(out, rows, 4 * at.width);
        panel_product(which->weight, column - which->first, &normed, row, (int)rows, y);
        for (int r = 0; r < rows; r++)
            BOTH
                store(out + r * at.width + h * LANES, y[r][h]);
    }
#undef PROJECTION_AT
}

/* A position's inputs: those of the convolution, and a number for each value head in `b` and `a`. */
typedef struct {
    float *channels, *b, *a;
} delta_inputs;

INLINE delta_inputs kept_inputs(const member *me, int64_t slot, int64_t position)
{
    const delta_layer *d = &me->net->layers[me->layer].delta;
    const int64_t row = (slot * me->cache->kept_rows + position % me->cache->kept_rows) * me->net->delta.layers;
    float *first = me->cache->inputs + (row + d->number) * (d->qkv.outputs + 2 * d->b.outputs);
    return (delta_inputs){first, first + d->qkv.outputs, first + d->qkv.outputs + d->b.outputs};
}

INLINE delta_inputs inputs_at(const member *me, const segment *s, int64_t position)
{
    if (position < s->start)
        return kept_inputs(me, s->slot, position);
    const delta_columns at = columns_in(&me->net->layers[me->layer].delta);
    float *first = me->projected + (s->first_row + position - s->start) * at.width;
    return (delta_inputs){first, first + at.b, first + at.a};
}

/* `count` channels from `first` on. window: the channels of the last positions, the oldest first; NULL before a text.
 */
static void convolve(const delta_layer *d, const float *const *window, int64_t taps, int64_t first, int64_t count,
                     float *out)
{
    for (int64_t i = first; i < first + count; i += LANES) {
        floats sum = {0};
        for (int64_t t = 0; t < taps; t++)
            if (window[t])
                sum = fused(load(window[t] + i), load(d->convolution + t * d->qkv.outputs + i), sum);
        store(out + i - first, silu(sum));
    }
}

INLINE float dot(const float *x, const float *y, int64_t count)
{
    floats sum = {0};
    for (int64_t i = 0; i < count; i += LANES)
        sum = fused(load(x + i), load(y + i), sum);
    return sum_of(sum);
}

INLINE void set_length(float *x, int64_t count, float length)
{
    const float scale = length / sqrtf(dot(x, x, count) + 1e-6f);
    for (int64_t i = 0; i < count; i += LANES)
        store(x + i, load(x + i) * scale);
}

/* What one head needs of one row. overlap: query times key. What the query reads takes the place of the value. */
typedef struct {
    float *query, *key, *value;
    float decay, rate, overlap;
} delta_row;

static delta_row row_of_head(const member *me, const segment *s, int64_t position, int64_t head, float *room)
{
    const delta_sizes *n = &me->net->delta;
    const delta_layer *d = &me->net->layers[me->layer].delta;
    const int64_t key_head = n->tiled ? head % n->key_heads : head / (n->value_heads / n->key_heads);
    const int64_t keys = n->key_heads * n->key_dim;
    const float *window[LARGEST_CONVOLUTION];
    for (int64_t t = 0, from = position - n->taps + 1; t < n->taps; t++, from++)
        window[t] = from < 0 ? NULL : inputs_at(me, s, from).channels;
    delta_row row = {.query = room, .key = room + n->key_dim, .value = room + 2 * n->key_dim};
    convolve(d, window, n->taps, key_head * n->key_dim, n->key_dim, row.query);
    convolve(d, window, n->taps, keys + key_head * n->key_dim, n->key_dim, row.key);
    convolve(d, window, n->taps, 2 * keys + head * n->value_dim, n->value_dim, row.value);
    set_length(row.query, n->key_dim, 1 / sqrtf((float)n->key_dim));
    set_length(row.key, n->key_dim, 1);
    const delta_inputs own = inputs_at(me, s, position);
    const float a = own.a[head] + d->dt[head], exponent = d->decay[head] * (a > 20 ? a : log1pf(expf(a)));
    row.decay = exponent < NEGLIGIBLE ? 0 : expf(exponent);
    row.rate = 1 / (1 + expf(-own.b[head]));
    row.overlap = dot(row.query, row.key, n->key_dim);
    return row;
}

/* One row through the panel `from`, whose first column is that of `value`. The panel behind the row goes to `to`, which
 * may be the same, unless that is NULL. */
static void apply_rule(const delta_row *row, int64_t key_dim, const float *from, float *to, float *value)
{
    const float *query = row->query, *key = row->key;
    const floats decay = all(row->decay);
    floats recalled[2][2] = {{{0}}}, read[2][2] = {{{0}}}, change[2];
    for (int64_t i = 0; i < key_dim;
         i += 2) /* even and odd apart: enough sums to keep both multipliers busy */
        UNROLLED
        for (int odd = 0; odd < 2; odd++) {
            fetch((const char *)(from + (i + odd) * COLUMNS) + AHEAD, 4 * COLUMNS);
            BOTH {
                const floats state = load(from + (i + odd) * COLUMNS + h * LANES);
                recalled[odd][h] = fused(state, all(key[i + odd]), recalled[odd][h]);
                read[odd][h] = fused(state, all(query[i + odd]), read[odd][h]);
            }
        }
    BOTH {
        change[h] = fused(recalled[0][h] + recalled[1][h], -decay, load(value + h * LANES)) * row->rate;
        store(value + h * LANES, fused(change[h], all(row->overlap), (read[0][h] + read[1][h]) * decay));
    }
    for (int64_t i = 0; to && i < key_dim; i++) {
        const floats part = all(key[i]);
        BOTH
            store(to + i * COLUMNS + h * LANES, fused(change[h], part, load(from + i * COLUMNS + h * LANES) * decay));
    }
}

/* What a head has read for a row of the pass, normed and gated, becomes an input of the layer's last product. */
static void finish_head(const member *me, int64_t row, int64_t head, float *read)
{
    const layer *at = me->net->layers + me->layer;
    const delta_columns columns = columns_in(&at->delta);
    const int64_t width = me->net->delta.value_dim, sigmoid_gate = me->net->delta.sigmoid_gate;
    const float *gate = me->projected + row * columns.width + columns.z + head * width;
    const activations attended = WANTED(&me->attended, &at->out);
    rms_norm(read, at->delta.norm, width, (float)me->net->epsilon, read);
    for (int64_t i = 0; i < width; i += LANES)
        store(read + i, load(read + i) * (sigmoid_gate ? sigmoid(load(gate + i)) : silu(load(gate + i))));
    activate(&attended, row, head * width, read, width);
}

/* The replayed and the new rows of a segment through one value head. The slot's state takes in the firm ones, and the
 * others go through the member's own copy: so the state is read once and written once, with any number of drafts. */
static void recur(const member *me, const segment *s, int64_t head)
{
    const delta_sizes *n = &me->net->delta;
    const int64_t numbers = n->key_dim * n->value_dim, end = s->start + s->count;
    const int64_t in_cache = (s->slot * n->layers + me->net->layers[me->layer].delta.number) * n->value_heads + head;
    float *const kept = me->cache->states + in_cache * numbers;
    if (!s->settled)
        memset(kept, 0, (size_t)numbers * 4);
    for (int64_t first = s->settled; first < end; first += DELTA_ROWS) {
        const int64_t count = least(DELTA_ROWS, end - first);
        delta_row rows[DELTA_ROWS];
        for (int64_t r = 0; r < count; r++)
            rows[r] = row_of_head(me, s, first + r, head, me->delta_rows + r * (2 * n->key_dim + n->value_dim));
        for (int64_t column = 0; column < n->value_dim; column += COLUMNS)
            for (int64_t r = 0, position = first; r < count; r++, position++) {
                float *const own = me->delta_state + column * n->key_dim, *const slots = kept + column * n->key_dim;
                float *to = position < s->firm ? slots : position + 1 < end ? own : NULL;
                apply_rule(rows + r, n->key_dim, position <= s->firm ? slots : own, to, rows[r].value + column);
            }
        for (int64_t r = greater(0, s->start - first); r < count; r++)
            finish_head(me, s->first_row + first + r - s->start, head, rows[r].value);
    }
}

static void recur_all(const member *me)
{
    const int64_t heads = me->net->delta.value_heads;
    EACH_OF(i, me->pass->segment_count * heads, 1, 1)
        recur(me, me->pass->segments + i / heads, i % heads);
    fetch_share(me, &me->net->layers[me->layer].out, COLUMNS);
}

/* The inputs that the next pass may need take the places of older ones, which `recur_all` was the last to read. */
static void keep_inputs(const member *me)
{
    const delta_layer *d = &me->net->layers[me->layer].delta;
    const range channels = share_of(me, d->qkv.outputs, BLOCK), heads = share_of(me, d->b.outputs, d->b.outputs);
    for (const segment *s = me->pass->segments; s < me->pass->segments + me->pass->segment_count; s++)
        for (int64_t at = greater(s->start, s->firm - me->net->delta.taps + 1); at < s->start + s->count; at++) {
            const delta_inputs from = inputs_at(me, s, at), to = kept_inputs(me, s->slot, at);
            copy_range(to.channels, from.channels, channels);
            copy_range(to.b, from.b, heads);
            copy_range(to.a, from.a, heads);
        }
}

static void keep_inputs_and_add(const member *me)
{
    keep_inputs(me);
    add_attended(me);
}
