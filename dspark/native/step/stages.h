/* The arithmetic of a decoder, stage by stage. In a stage every member of the team computes some of the columns or
 * rows, and reads only what earlier stages wrote.
 *
 * `BOTH` (simd.h) is a loop of `h` over the two vectors of a panel, so y[r][h] holds LANES outputs of a tile's row r.
 */
#include "member.h"

static void norm_rows(const member *me, range rows, float *plain, const activations *out)
{
    const int64_t width = me->net->hidden;
    for (int64_t r = rows.begin; r < rows.end; r++) {
        float *line = plain ? plain + r * width : me->line;
        const float *x = sublayer_input(me, me->norm.chosen ? me->norm.chosen[r] : r);
        if (me->norm.weight)
            rms_norm(x, me->norm.weight, width, (float)me->net->epsilon, line);
        else if (plain)
            memcpy(line, x, (size_t)width * 4);
        activate(out, r, 0, me->norm.weight ? line : x, width);
    }
    keep_common_scales(out, rows.begin, rows.end);
}

static void normalise_many(const member *me)
{
    const activations out = wanted(&me->normed, me->norm.readers);
    EACH_OF(row, me->norm.count, TILE, ANY_RUN)
        norm_rows(me, (range){row, least(row + TILE, me->norm.count)}, me->norm.plain, &out);
}

/* The stage's normed rows. A few are normed by each member for itself, which is quicker than a stage more.
 * `weights`: the first that this member multiplies them with. */
static activations normed_rows(const member *me, const char *weights)
{
    if (me->norm.count > TILE)
        return me->normed;
    trickle coming = trickle_from(weights);
    activations out = wanted(&me->few_normed, me->norm.readers);
    out.meanwhile = &coming;
    norm_rows(me, (range){0, me->norm.count}, me->number ? NULL : me->norm.plain, &out);
    out.meanwhile = NULL;
    return out;
}

/* The RoPE angles of one token, for the first `count` dimensions of a head. */
typedef struct {
    const float *cosine, *sine;
    int64_t count;
} angles;

INLINE angles angles_of_position(const layer *at, int64_t position)
{
    const int64_t offset = position * at->rotated;
    return at->rotated ? (angles){at->cosine + offset, at->sine + offset, at->rotated} : (angles){0};
}

/* Return the angles of a row of the pass. With M-RoPE, they no longer follow from its position after an image. */
INLINE angles angles_of_row(const member *me, const layer *at, int64_t row)
{
    const image_inputs *images = me->pass->images;
    if (images && images->cosine)
        return (angles){images->cosine + row * at->rotated, images->sine + row * at->rotated, at->rotated};
    return angles_of_position(at, me->places[row].position);
}

/* `count` numbers of a head from dimension `first` on, times `scale`, and rotated as far as the layer does that. Pairs
 * are neighbours. */
static void rotate(const angles *by, int64_t first, const float *x, int64_t count, float scale, float *out)
{
    int64_t i = 0;
    for (; i < least(count, by->count - first); i += LANES) {
        const floats cosine = load(by->cosine + first + i), sine = load(by->sine + first + i);
        store(out + i, fused(load(x + i), cosine, neighbours(load(x + i)) * sine) * scale);
    }
    for (; i < count; i += LANES)
        store(out + i, load(x + i) * scale);
}

/* Ask for the lines that get some dimensions of these rows' keys, or values. Keys of a request share theirs. */
INLINE void fetch_kept(const member *me, int keys, range rows, int64_t head, int64_t first, int64_t count)
{
    for (const place *to = me->places + rows.begin; to < me->places + (keys ? rows.begin + 1 : rows.end); to++) {
        const kept_head kept = head_at(me->net, me->cache, me->net->layers + me->layer, to->slot, head);
        if (kept.by_position)
            fetch_to_write(at_position(&kept, keys ? kept.keys : kept.values, to->position, first),
                           count * float_bytes(kept.format) / 64, 64);
        else
            keys ? fetch_key(&kept, to->position, first, count) : fetch_value(&kept, to->position, first, count);
    }
}

/* One of the three matrices whose outputs `project` counts through, and the number that its first output has there. */
typedef struct {
    const matrix *weight;
    const float *head_norm;
    int64_t first;
} projection;

INLINE const projection *projection_at(const projection *const in_order[3], int64_t column)
{
    if (column >= in_order[2]->first)
        return in_order[2];
    return column >= in_order[1]->first ? in_order[1] : in_order[0];
}

/* A whole head of keys, not yet normed, as a value. Keys have their dimensions in pairs, and values do not. */
static void keep_key_as_value(const member *me, const layer *at, place to, int64_t head, const float *key)
{
    const kept_head kept = head_at(me->net, me->cache, at, to.slot, head);
    _Alignas(64) float value[LARGEST_HEAD];
    for (int64_t i = 0, half = at->head_dim / 2; i < half; i++)
        value[i] = key[2 * i], value[half + i] = key[2 * i + 1];
    if (at->v_norm)
        rms_norm(value, at->v_norm, at->head_dim, (float)me->net->epsilon, value);
    keep_value(&kept, to.position, 0, value, at->head_dim);
}

/* Queries, keys and values; context rows have no queries. */
static void project(const member *me)
{
    const network *net = me->net;
    const layer *at = net->layers + me->layer;
    const int64_t hd = at->head_dim, group = net->heads / at->kv_heads, all_rows = me->pass->rows;
    const projection queries = {&at->q, at->q_norm, 0};
    const projection keys = {&at->k, at->k_norm, me->tapped ? 0 : at->q.outputs};
    const projection values = {&at->v, at->v_norm, keys.first + at->k.outputs};
    const int whole_heads = at->q_norm || at->v_norm || !at->v.outputs || me->cache->scales || me->cache->is_int16;
    const int64_t unit = whole_heads ? hd : COLUMNS;
    const float query_scale = (float)at->query_scale / sqrtf((float)hd);
    const projection *const in_order[] = {&queries, &keys, &values};
    const int64_t outputs = values.first + at->v.outputs, own = share_of(me, outputs, unit).begin;
    const projection *which = projection_at(in_order, own);
    const activations normed = normed_rows(me, panel_at(which->weight, own - which->first));
    EACH_TILE(column, row, rows, outputs, unit, all_rows, net->hidden) {
        which = projection_at(in_order, column);
        const int64_t output = column - which->first, head = output / hd, dim = output % hd;
        const int64_t first_query = head / group * all_rows * group + head % group;
        _Alignas(64) float parts[TILE][LARGEST_HEAD];
        if (which == &queries)
            fetch_to_write(me->query + (first_query + row * group) * hd + dim, rows, 4 * group * hd);
        else
            fetch_kept(me, which == &keys, (range){row, row + rows}, head, dim, unit);
        for (int64_t i = 0; i < unit; i += COLUMNS) {
            tile_sums y;
            panel_product(which->weight, output + i, &normed, row, (int)rows, y);
            for (int r = 0; r < rows; r++)
                BOTH
                    store(parts[r] + i + h * LANES, y[r][h]);
        }
        for (int r = 0; r < rows; r++) {
            const place to = me->places[row + r];
            const angles rotation = angles_of_row(me, at, row + r);
            if (which == &keys && !at->v.outputs)
                keep_key_as_value(me, at, to, head, parts[r]);
            if (which->head_norm)
                rms_norm(parts[r], which->head_norm, hd, (float)net->epsilon, parts[r]);
            if (which == &queries) {
                float *query = me->query + (first_query + (row + r) * group) * hd;
                rotate(&rotation, dim, parts[r], unit, query_scale, query + dim);
                continue;
            }
            const kept_head kept = head_at(net, me->cache, at, to.slot, head);
            if (which == &keys) {
                rotate(&rotation, dim, parts[r], unit, 1, parts[r]);
                keep_key(&kept, to.position, dim, parts[r], unit);
            } else {
                keep_value(&kept, to.position, dim, parts[r], unit);
            }
        }
    }
}

static void project_gate(const member *me)
{
    const matrix *gate = &me->net->layers[me->layer].attention_gate;
    const activations normed = normed_rows(me, first_panel(me, gate, COLUMNS));
    multiply(me, gate, &normed, me->pass->rows, NULL, 1, me->projected);
}

/* The positions that a segment's row sees in the layer at hand. */
INLINE range seen_by(const member *me, const segment *s, int64_t row)
{
    const layer *at = me->net->layers + me->layer;
    const int64_t end = s->start + (me->net->whole_block ? s->count : row + 1);
    range seen = {at->window && end > at->window ? end - at->window : 0, end};
    if (me->pass->images && at->bidirectional_images) /* the window still counts back from the row itself */
        seen.end = greater(end, me->pass->images->span_ends[s->first_row + row]);
    return seen;
}

/* Up to BUNDLE queries of a segment and a kv head, from `first` on. They are ordered by position, then by head. */
typedef struct {
    kept_head kept;
    const float *queries;
    int count;
    range seen[BUNDLE];
    float sinks[BUNDLE];
    int64_t rows[BUNDLE], heads[BUNDLE];
} query_bundle;

static void find_queries(const member *me, const segment *s, int64_t kv, range queries, query_bundle *bundle)
{
    const layer *at = me->net->layers + me->layer;
    const int64_t group = me->net->heads / at->kv_heads;
    bundle->kept = head_at(me->net, me->cache, at, s->slot, kv);
    bundle->queries = me->query + ((kv * me->pass->rows + s->first_row) * group + queries.begin) * at->head_dim;
    bundle->count = (int)(queries.end - queries.begin);
    for (int64_t r = 0, row = queries.begin / group, head = queries.begin % group; r < bundle->count; r++) {
        bundle->seen[r] = seen_by(me, s, row);
        bundle->rows[r] = s->first_row + row;
        bundle->heads[r] = kv * group + head;
        bundle->sinks[r] = at->sinks ? at->sinks[bundle->heads[r]] : -INFINITY;
        if (++head == group) {
            head = 0;
            row++;
        }
    }
}

/* Fill out[r] for the bundle's queries that see some of this span, and return which those are. */
static range attend_span(const member *me, const query_bundle *bundle, int64_t span, partial *const *out,
                         trickle *meanwhile)
{
    range seen[BUNDLE], seeing = {0, 0};
    for (int r = 0; r < bundle->count; r++) {
        seen[r] = (range){greater(bundle->seen[r].begin, span * SPAN), least(bundle->seen[r].end, (span + 1) * SPAN)};
        if (bundle->seen[r].end <= span * SPAN)
            seeing.begin++;
        if (bundle->seen[r].begin < (span + 1) * SPAN)
            seeing.end++;
    }
    __typeof__(attend_floats) *const attend = bundle->kept.format == FORMAT_INT16   ? attend_int16
                                              : bundle->kept.format == FORMAT_BYTES ? attend_bytes
                                                                                    : attend_floats;
    if (seeing.begin < seeing.end)
        attend(&bundle->kept, bundle->queries + seeing.begin * bundle->kept.head_dim, (int)(seeing.end - seeing.begin),
               seen + seeing.begin, bundle->sinks + seeing.begin, me->weights, out + seeing.begin, meanwhile);
    return seeing;
}

/* Turn `p`, the partial of all spans that one head of a row sees, into an input of the layer's last product. */
static void finish_query(const member *me, int64_t row, int64_t head, float sink, partial *p,
                         const activations *attended)
{
    const layer *at = me->net->layers + me->layer;
    const int64_t hd = at->head_dim, gated = at->attention_gate.outputs;
    const float *gate = me->projected + row * gated + head * hd;
    finish_partial(p, sink, hd);
    for (int64_t i = 0; gated && i < hd; i += LANES)
        store(p->sums + i, load(p->sums + i) / (exponential(-load(gate + i)) + 1.0f));
    hand_on(me, attended, row, head * hd, p->sums, hd);
}

static void attend_alone(const member *me, const query_bundle *bundle, const activations *attended, trickle *meanwhile)
{
    const int64_t hd = bundle->kept.head_dim;
    const range spans = spans_of((range){bundle->seen[0].begin, bundle->seen[bundle->count - 1].end});
    for (int64_t span = spans.begin; span < spans.end; span++) {
        partial *out[BUNDLE];
        for (int r = 0; r < bundle->count; r++)
            out[r] = partial_at(me->own_partials, bundle->seen[r].begin < span * SPAN ? bundle->count + r : r, hd);
        const range seeing = attend_span(me, bundle, span, out, meanwhile);
        for (int64_t r = seeing.begin; r < seeing.end; r++)
            if (bundle->seen[r].begin < span * SPAN)
                add_partial(partial_at(me->own_partials, r, hd), out[r], hd);
    }
    for (int r = 0; r < bundle->count; r++)
        finish_query(me, bundle->rows[r], bundle->heads[r], bundle->sinks[r], partial_at(me->own_partials, r, hd),
                     attended);
}

/* One of `spans`, whose partials [spans, queries of the bundle] lie from `first` on. Who does the last one adds them
 * up, which is quicker than a stage more. */
static void attend_shared(const member *me, const query_bundle *bundle, range spans, int64_t span, int64_t first,
                          const activations *attended, trickle *meanwhile)
{
    const int64_t hd = bundle->kept.head_dim;
#define PARTIAL(span, r) partial_at(me->partials, first + ((span) - spans.begin) * bundle->count + (r), hd)
    partial *out[BUNDLE];
    for (int r = 0; r < bundle->count; r++)
        out[r] = PARTIAL(span, r);
    attend_span(me, bundle, span, out, meanwhile);
    if (atomic_fetch_add_explicit(me->spans_done + first, 1, memory_order_acq_rel) + 1 < spans.end - spans.begin)
        return;
    atomic_store_explicit(me->spans_done + first, 0, memory_order_relaxed);
    for (int r = 0; r < bundle->count; r++) {
        const range seen = spans_of(bundle->seen[r]);
        partial *sum = memcpy(me->own_partials, PARTIAL(seen.begin, r), (size_t)partial_bytes(hd));
        for (int64_t next = seen.begin + 1; next < seen.end; next++)
            add_partial(sum, PARTIAL(next, r), hd);
        finish_query(me, bundle->rows[r], bundle->heads[r], bundle->sinks[r], sum, attended);
    }
#undef PARTIAL
}

/* A segment's attention has a piece for each kv head, shared span and bundle of queries. They are in that order, so
 * that keys and values come from memory once. */
typedef struct {
    range spans;
    int64_t shared_spans;     /* 1 where a piece has them all */
    int64_t queries, bundles; /* of a kv head */
    int64_t pieces, partials;
} attention_cut;

/* Larger bundles read a long context less often, but each member needs a few pieces for the work to be even. */
#define PIECES_PER_MEMBER 6

static attention_cut cut_attention(const member *me, const segment *s)
{
    const int64_t kv_heads = me->net->layers[me->layer].kv_heads;
    attention_cut cut = {spans_of((range){seen_by(me, s, 0).begin, s->start + s->count}),
                         .queries = me->net->heads / kv_heads * s->count};
    cut.shared_spans = s->count <= DECODED_ROWS ? cut.spans.end - cut.spans.begin : 1;
    const int64_t pieces_per_bundle = me->pass->segment_count * kv_heads * cut.shared_spans;
    cut.bundles = up(cut.queries, TILE) / TILE;
    if (cut.spans.end - cut.spans.begin > 1) {
        const int64_t for_balance = up(PIECES_PER_MEMBER * me->members, pieces_per_bundle) / pieces_per_bundle;
        cut.bundles = greater(up(cut.queries, BUNDLE) / BUNDLE, least(cut.bundles, for_balance));
    }
    const int64_t for_every_member = least(cut.queries, me->members / pieces_per_bundle);
    cut.bundles = greater(cut.bundles, for_every_member);
    cut.pieces = kv_heads * cut.shared_spans * cut.bundles;
    cut.partials = cut.shared_spans > 1 ? kv_heads * cut.shared_spans * cut.queries : 0;
    return cut;
}

static void attend_all(const member *me)
{
    const matrix *next = &me->net->layers[me->layer].out;
    const activations attended = WANTED(&me->attended, next);
    trickle coming = trickle_from(first_panel(me, next, COLUMNS));
    const segment *s = me->pass->segments;
    attention_cut cut = cut_attention(me, s);
    int64_t pieces = cut.pieces, pieces_before = 0, partials_before = 0;
    for (int64_t i = 1; i < me->pass->segment_count; i++)
        pieces += cut_attention(me, s + i).pieces;
    EACH_OF(piece, pieces, 1, 1) {
        for (; piece >= pieces_before + cut.pieces; cut = cut_attention(me, ++s))
            pieces_before += cut.pieces, partials_before += cut.partials;
        for (; piece < pieces_before; pieces_before -= cut.pieces, partials_before -= cut.partials)
            cut = cut_attention(me, --s);
        const int64_t number = (piece - pieces_before) % cut.bundles, above = (piece - pieces_before) / cut.bundles;
        const int64_t kv = above / cut.shared_spans, span = cut.spans.begin + above % cut.shared_spans;
        const range queries = {cut.queries * number / cut.bundles, cut.queries * (number + 1) / cut.bundles};
        const int64_t first = partials_before + (kv * cut.queries + queries.begin) * cut.shared_spans;
        query_bundle bundle;
        find_queries(me, s, kv, queries, &bundle);
        if (cut.shared_spans > 1)
            attend_shared(me, &bundle, cut.spans, span, first, &attended, &coming);
        else
            attend_alone(me, &bundle, &attended, &coming);
    }
    fetch_share(me, next, COLUMNS);
}

INLINE floats sigmoid(floats x) { return 1.0f / (exponential(-x) + 1.0f); }
INLINE floats silu(floats x) { return x / (exponential(-x) + 1.0f); }

/* The tanh form, by (1 + tanh u) / 2 = 1 / (1 + exp -2u). Far below zero it is zero, not a slow subnormal number. */
INLINE floats gelu(floats x)
{
    const floats twice_u = x * fused(x * x, all(0.044715f), all(1.0f)) * 1.59576912f; /* 2 sqrt(2 / pi) */
    return (floats)((ints)x & ~(twice_u < NEGLIGIBLE)) / (exponential(-twice_u) + 1.0f);
}

/* The activated gate times up for this member's blocks, which are then ready for the next product. */
static void expand(const member *me)
{
    const layer *at = me->net->layers + me->layer;
    const activations normed = normed_rows(me, first_panel(me, &at->gate, BLOCK));
    const activations between = WANTED(&me->between, &at->down);
    const int64_t by_gelu = me->net->gelu;
    EACH_TILE(column, row, rows, at->gate.outputs, BLOCK, me->pass->rows, me->net->hidden) {
        _Alignas(64) float block[TILE][BLOCK];
        fetch_tile(&between, row, column, rows);
        for (int i = 0; i < BLOCK; i += COLUMNS) {
            tile_sums gate, value;
            panel_product(&at->gate, column + i, &normed, row, (int)rows, gate);
            panel_product(&at->up, column + i, &normed, row, (int)rows, value);
            for (int r = 0; r < rows; r++)
                BOTH
                    store(block[r] + i + h * LANES, (by_gelu ? gelu(gate[r][h]) : silu(gate[r][h])) * value[r][h]);
        }
        if (ranks_gather(me))
            for (int r = 0; r < rows; r++)
                hand_on(me, &between, row + r, column, block[r], BLOCK);
        else
            activate_tile(&between, row, column, (const float *)block, rows);
    }
    fetch_share(me, &at->down, COLUMNS);
}

/* Return the sum of the widths of the pass's first `count` taps. */
static int64_t taps_width(const member *me, int64_t count)
{
    const network *net = me->net;
    int64_t width = 0;
    for (int64_t i = 0; i < count; i++)
        width += net->stream_count && me->pass->tap_layers[i] >= net->layer_count ? streams_width(net) : net->hidden;
    return width;
}

/* Write a tap in bf16. A layer's tap is the input of whatever follows that layer. The last tap is the residual stream
 * after the last norm, or where there are several, all of them before the last mixer. */
static void tap(const member *me)
{
    const int is_last = me->layer == me->net->layer_count;
    const int64_t first = taps_width(me, me->tap), width = taps_width(me, me->tap + 1) - first;
    const int64_t row_width = taps_width(me, me->pass->tap_count);
    EACH_PASS_ROW(row) {
        const float *x = sublayer_input(me, row);
        if (is_last && me->net->stream_count) {
            x = me->streams.values + row * width;
        } else if (is_last) {
            rms_norm(x, me->net->norm, width, (float)me->net->epsilon, me->line);
            x = me->line;
        }
        for (int64_t i = 0; i < width; i += LANES) {
            const ints bits = (ints)load(x + i), nan = (bits & 0x7fffffff) > 0x7f800000;
            const ints rounded = (bits & ~nan) + 0x7fff + ((bits >> 16) & 1);
            to_shorts(me->pass->taps + row * row_width + first + i, (rounded | ((bits | 0x400000) & nan)) >> 16);
        }
    }
}

/* x += a @ m^T, times the network's scale. In a group `take_parts` adds, and where the product is normed first,
 * `add_normed`. */
static void add_product(const member *me, const matrix *m, const activations *a)
{
    if (me->pass->group)
        multiply(me, m, a, me->pass->rows, NULL, 1, part_of(me, me->pass->group->rank, 0));
    else if (me->output_norm)
        multiply(me, m, a, me->pass->rows, NULL, 1, me->unnormed);
    else
        multiply(me, m, a, me->pass->rows, me->x, (float)me->net->residual_scale, me->x);
}

INLINE void add_to(float *x, const float *part, float scale, int64_t count)
{
    for (int64_t i = 0; i < count; i += LANES)
        store(x + i, fused(load(part + i), all(scale), load(x + i)));
}

/* Put the parts of all ranks where a whole network has its values. */
static void take_parts(const member *me)
{
    const layer *at = me->net->layers + me->layer;
    const activations to = me->cut == HEADS ? WANTED(&me->attended, &at->out) : WANTED(&me->between, &at->down);
    EACH_OF(first, me->pass->rows, TILE, ANY_RUN)
        for (int64_t row = first; row < least(first + TILE, me->pass->rows); row++)
            for (int64_t rank = 0; rank < me->pass->group->size; rank++) {
                const range columns = columns_of(me->pass->group, me->cut, rank);
                const int64_t count = columns.end - columns.begin, in_stream = row * me->net->hidden + columns.begin;
                if (me->cut != STREAM)
                    activate(&to, row, columns.begin, part_of(me, rank, row), count);
                else if (me->output_norm)
                    __builtin_memcpy(me->unnormed + in_stream, part_of(me, rank, row), (size_t)count * 4);
                else
                    add_to(me->x + in_stream, part_of(me, rank, row), (float)me->net->residual_scale, count);
            }
}

static void add_normed(const member *me)
{
    const int64_t width = me->net->hidden;
    EACH_PASS_ROW(row) {
        rms_norm(me->unnormed + row * width, me->output_norm, width, (float)me->net->epsilon, me->line);
        add_to(me->x + row * width, me->line, (float)me->net->residual_scale, width);
    }
}

static void add_attended(const member *me)
{
    const layer *at = me->net->layers + me->layer;
    add_product(me, &at->out, &me->attended);
    if (me->net->stream_count)
        fetch_share(me, &at->feed_forward_mixer.down, COLUMNS);
    else if (me->net->expert_count)
        fetch_share(me, &at->experts.router, COLUMNS);
    else
        fetch_share(me, &at->gate, BLOCK);
}

static void add_expanded(const member *me) { add_product(me, &me->net->layers[me->layer].down, &me->between); }

static void scale_stream(const member *me)
{
    EACH_PASS_ROW(row)
        for (int64_t i = row * me->net->hidden; i < (row + 1) * me->net->hidden; i += LANES)
            store(me->x + i, load(me->x + i) * (float)me->net->layers[me->layer].scalar);
}

/* cap * tanh(x / cap). What is not finite must stay so, or a broken pass would go unnoticed. */
INLINE floats capped(floats x, float cap) { return cap - 2 * cap / (exponential(x * (2 / cap)) + 1.0f) + x * 0.0f; }

/* A NaN counts as infinite, so that it stays. */
INLINE void raise_peak(peak *top, float logit, int64_t token)
{
    logit = logit == logit ? logit : INFINITY;
    if (logit > top->logit || (logit == top->logit && token < top->token))
        *top = (peak){logit, (int32_t)token};
}

/* Logits are compared while they are in registers: afterwards they lie in the caches of all members' cores. */
static void predict(const member *me)
{
    const matrix *head = &me->net->head;
    const int64_t width = up(head->outputs, BLOCK);
    const float scale = (float)me->net->logit_scale, cap = (float)me->net->logit_cap;
    const activations normed = normed_rows(me, first_panel(me, head, COLUMNS));
    EACH_TILE(column, row, rows, head->outputs, COLUMNS, me->pass->logit_count, head->inputs) {
        tile_sums y;
        fetch_to_write(me->pass->logits + row * width + column, rows, 4 * width);
        panel_product(head, column, &normed, row, (int)rows, y);
        for (int r = 0; r < rows; r++) {
            float *logits = me->pass->logits + (row + r) * width;
            peak *top = me->peaks + me->number * me->pass->logit_count + row + r;
            BOTH {
                y[r][h] = cap ? capped(y[r][h] * scale, cap) : y[r][h] * scale;
                store(logits + column + h * LANES, y[r][h]);
            }
            if (me->pass->best && !largest_int((y[r][0] < all(top->logit)) & (y[r][1] < all(top->logit))))
                for (int64_t token = column; token < least(column + COLUMNS, me->net->vocabulary); token++)
                    raise_peak(top, logits[token], token);
        }
    }
}

static void embed(const member *me)
{
    const int64_t width = me->net->hidden;
    EACH_PASS_ROW(row) {
        float *x = me->x + row * width;
        const image_inputs *images = me->pass->images;
        if (images && images->span_ends[row]) {
            __builtin_memcpy(x, images->embeddings + row * width, (size_t)width * 4);
            continue;
        }
        if (me->pass->tokens[row] < 0)
            __builtin_memset(x, 0, (size_t)width * 4);
        else
            read_column(&me->net->embedding, me->pass->tokens[row], x);
        for (int64_t i = 0; i < width; i += LANES)
            store(x + i, load(x + i) * (float)me->net->embedding_scale);
    }
}

static void norm_for_join(const member *me)
{
    const network *net = me->net;
    const activations both = WANTED(&me->between, &net->join);
    const int64_t hidden = net->hidden, streams = greater(1, net->stream_count);
    EACH_PASS_ROW(row)
        for (int64_t stream = 0; stream < streams; stream++) {
            const int64_t joined = row * streams + stream;
            const float *const from[] = {me->x + row * hidden, me->pass->before + joined * hidden};
            const float *const norms[] = {net->join_embedding_norm, net->join_hidden_norm + stream * hidden};
            BOTH {
                rms_norm(from[h], norms[h], hidden, (float)net->epsilon, me->line);
                activate(&both, joined, h * hidden, me->line, hidden);
            }
        }
}

static void join(const member *me)
{
    float *residual = me->net->stream_count ? me->streams.values : me->x;
    multiply(me, &me->net->join, &me->between, joined_rows(me), NULL, 1, residual);
}

static void read_taps(const member *me)
{
    const matrix *m = &me->tapped->taps_to_hidden;
    const activations taps = WANTED(&me->between, m);
    EACH_PASS_ROW(row)
        for (int64_t first = 0; first < m->inputs; first += BLOCK) {
            _Alignas(64) float block[BLOCK];
            for (int i = 0; i < BLOCK; i += LANES)
                store(block + i, (floats)(widened(me->tapped->taps + row * m->inputs + first + i) << 16));
            activate(&taps, row, first, block, BLOCK);
        }
}

static void mix_taps(const member *me)
{
    multiply(me, &me->tapped->taps_to_hidden, &me->between, me->pass->rows, NULL, 1, me->x);
}
