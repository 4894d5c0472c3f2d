/* Keys and values, and attention over them.
 *
 * Both lie as panels, so attention is two products: the keys of a head are a matrix whose outputs are positions,
 * [length / COLUMNS, head_dim, COLUMNS], its values one whose inputs are, [head_dim / COLUMNS, length, COLUMNS]. A tile
 * of query rows, of all heads that share them, reads them once.
 *
 * A layer with a window may keep them in a ring, which is a whole number of panels. A position then has the same lane
 * and the same place in every sum, so no bit depends on where the ring wraps.
 *
 * Layers with block-sparse attention keep theirs position by position instead, and sparse_attention.h reads them.
 *
 * A text is cut into spans of SPAN positions. Each span that a query sees gives a partial result, and those are added
 * in their order. So threads can share the spans of one query, and its bits are the same whether they do or not.
 */
#include "products.h"

/* It decides bits, so another size needs another INTERFACE. The scores of a tile fit into the first cache. */
#define SPAN 512
/* The same for block-sparse attention. A row sees fewer positions there, which several threads should still share. */
#define SPARSE_SPAN 256

typedef struct {
    int64_t begin, end;
} range;

/* What is kept of one kv head of one slot in one layer. */
typedef struct {
    char *keys, *values;
    float *key_scales, *value_scales; /* [length] each; NULL unless they are bytes */
    int64_t length, head_dim;
    int format;
    int by_position; /* 1: keys and values lie as [length, head_dim], not in panels */
} kept_head;

INLINE kept_head head_at(const network *net, const key_values *cache, const layer *at, int64_t slot, int64_t kv)
{
    static const int formats[] = {[1] = FORMAT_BYTES, [2] = FORMAT_F16, [4] = FORMAT_F32};
    cache = at->in_ring ? cache->rings : cache;
    const int64_t heads = slot * (at->in_ring ? net->ring_heads : net->kept_heads) + at->heads_before + kv;
    const int64_t first = heads * cache->length, before = at->numbers_before + kv * at->head_dim;
    const int64_t numbers = slot * (at->in_ring ? net->ring_numbers : net->kept_numbers) + before;
    const int64_t offset = numbers * cache->length * cache->number_bytes;
    float *scales_at = cache->scales ? cache->scales + 2 * first : NULL;
    return (kept_head){
        .keys = cache->keys + offset,
        .values = cache->values + offset,
        .key_scales = scales_at,
        .value_scales = scales_at ? scales_at + cache->length : NULL,
        .length = cache->length,
        .head_dim = at->head_dim,
        .format = formats[cache->number_bytes],
        .by_position = net->sparse.layers > 0,
    };
}

/* Only a ring is shorter than its text. */
INLINE int64_t place_of(const kept_head *k, int64_t position)
{
    return position < k->length ? position : position % k->length;
}

/* `count` numbers as they are kept: floats, halves, or bytes with the position's scale. */
INLINE void compress(int format, const float *x, int64_t count, float *scales_at, int64_t position, char *to)
{
    if (format == FORMAT_F32) {
        memcpy(to, x, (size_t)count * 4);
    } else if (format == FORMAT_F16) {
        for (int64_t i = 0; i < count; i += LANES)
            to_half(to + 2 * i, load(x + i));
    } else {
        const float top = magnitude(x, count), inverse = top > TINY ? 127 / top : 0;
        scales_at[position] = top / 127;
        for (int64_t i = 0; i < count; i += LANES)
            to_bytes(to + i, nearest(load(x + i) * inverse));
    }
}

/* `count` numbers of that many bytes into one column of a panel. */
INLINE void into_column(const size_t bytes, const char *from, int64_t count, char *to)
{
    for (int64_t i = 0; i < count; i++)
        memcpy(to + bytes * i * COLUMNS, from + bytes * i, bytes);
}

/* Where a dimension of a position lies among keys or values that are kept `by_position`. */
INLINE char *at_position(const kept_head *k, char *rows, int64_t position, int64_t dim)
{
    return rows + (position * k->head_dim + dim) * float_bytes(k->format);
}

/* Ask for the lines that `keep_key` is going to write: there are more of its stores than can wait for memory. */
INLINE void fetch_key(const kept_head *k, int64_t position, int64_t first, int64_t count)
{
    const int64_t bytes = COLUMNS * float_bytes(k->format);
    position = place_of(k, position);
    fetch_to_write(k->keys + (position / COLUMNS * k->head_dim + first) * bytes, count * bytes / 64, 64);
}

/* The same for `keep_value`. */
INLINE void fetch_value(const kept_head *k, int64_t position, int64_t first, int64_t count)
{
    const int64_t bytes = float_bytes(k->format);
    position = place_of(k, position);
    fetch_to_write(k->values + (first * k->length + position * COLUMNS) * bytes, count / COLUMNS,
                   COLUMNS * k->length * bytes);
}

/* Keep dimensions `first` to `first + count` of a key; in 8 bits that must be all of them. */
static void keep_key(const kept_head *k, int64_t position, int64_t first, const float *x, int64_t count)
{
    if (k->by_position) {
        compress(k->format, x, count, k->key_scales, position, at_position(k, k->keys, position, first));
        return;
    }
    char small[4 * LARGEST_HEAD];
    position = place_of(k, position);
    const int64_t at = (position / COLUMNS * k->head_dim + first) * COLUMNS + position % COLUMNS;
    char *to = k->keys + at * float_bytes(k->format);
    compress(k->format, x, count, k->key_scales, position, small);
    if (k->format == FORMAT_F32)
        into_column(4, small, count, to);
    else if (k->format == FORMAT_F16)
        into_column(2, small, count, to);
    else
        into_column(1, small, count, to);
}

static void keep_value(const kept_head *k, int64_t position, int64_t first, const float *x, int64_t count)
{
    if (k->by_position) {
        compress(k->format, x, count, k->value_scales, position, at_position(k, k->values, position, first));
        return;
    }
    char small[4 * LARGEST_HEAD];
    const int bytes = float_bytes(k->format);
    position = place_of(k, position);
    compress(k->format, x, count, k->value_scales, position, small);
    for (int64_t i = 0; i < count; i += COLUMNS) {
        char *to = k->values + ((first + i) * k->length + position * COLUMNS) * bytes;
        /* In pieces of a fixed size: else it becomes a string instruction, which waits for the cold line. */
        UNROLLED for (int piece = 0; piece < 4; piece++)
            if (piece < bytes)
                memcpy(to + piece * COLUMNS, small + i * bytes + piece * COLUMNS, COLUMNS);
    }
}

/* Scores this far below the best get no weight: their products would be subnormal numbers, which are slow. */
#define NEGLIGIBLE -60.0f

/* What a query has of some spans: its values times their weights, which are exp(score - top), and the weights' sum. */
typedef struct {
    float top, total;
    _Alignas(64) float sums[]; /* [head_dim] */
} partial;

INLINE int64_t partial_bytes(int64_t head_dim) { return (int64_t)sizeof(partial) + 4 * head_dim; }
INLINE partial *partial_at(char *all, int64_t index, int64_t head_dim)
{
    return (partial *)(all + index * partial_bytes(head_dim));
}

INLINE range spans_of(range seen) { return (range){seen.begin / SPAN, up(seen.end, SPAN) / SPAN}; }

/* Scores of the positions `seen` become weights, the others up to `count` zeros. `out` gets their top and total. sink:
 * a score without a value, or -INFINITY. base: the place of w[0] in the head. */
static void soften(float *w, range seen, int64_t count, const kept_head *k, int64_t base, float sink, partial *out)
{
    const int64_t vectors_end = up(seen.end, LANES);
    floats most = all(-INFINITY), total = {0};
    for (int64_t i = 0; i < seen.begin; i++)
        w[i] = -INFINITY;
    store(w + seen.end, most);
    for (int64_t i = 0; i < vectors_end; i += LANES)
        most = larger(most, load(w + i));
    const float top = largest_of(larger(all(sink), most));
    const float *const scales = k->value_scales;
    const int64_t length = k->length;
    for (int64_t i = 0, at = base; i < vectors_end; i += LANES, at = at + LANES < length ? at + LANES : 0) {
        const floats score = load(w + i) - top;
        const ints counts = score > NEGLIGIBLE;
        const floats weight = (floats)((ints)exponential(score) & counts);
        total += weight;
        store(w + i, scales ? (floats)((ints)(weight * load(scales + at)) & counts) : weight);
    }
    for (int64_t i = vectors_end; i < count; i += LANES)
        store(w + i, (floats){0});
    out->top = top, out->total = sum_of(total);
}

/* The partial of the next span joins that of those before it. A top that is not finite spoils the result, as it must.
 */
static void add_partial(partial *to, const partial *next, int64_t head_dim)
{
    const int rises = next->top > to->top;
    const float below = rises ? to->top - next->top : next->top - to->top;
    const float factor = below > NEGLIGIBLE ? exponential(all(below))[0] : below * 0;
    const partial *lower = rises ? to : next, *higher = rises ? next : to;
    for (int64_t i = 0; i < head_dim; i += LANES)
        store(to->sums + i, fused(load(lower->sums + i), all(factor), load(higher->sums + i)));
    to->total = lower->total * factor + higher->total, to->top = higher->top;
}

/* The partial of all spans becomes the query's result, in its `sums`. */
static void finish_partial(partial *p, float sink, int64_t head_dim)
{
    const float share = 1 / (p->total + (sink - p->top > NEGLIGIBLE ? exponential(all(sink - p->top))[0] : 0));
    for (int64_t i = 0; i < head_dim; i += LANES)
        store(p->sums + i, load(p->sums + i) * share);
}

/* What `float_kernels` do, but the sums go on from y: over the values behind the wrap of a ring. */
static void add_values(int format, int rows, const char *panel, const float *x, int64_t stride, int64_t inputs,
                       tile_sums y)
{
    if (format == FORMAT_F32)
        BY_ROWS(float_rows, FORMAT_F32, 1, panel, x, stride, inputs, y)
    else if (format == FORMAT_F16)
        BY_ROWS(float_rows, FORMAT_F16, 1, panel, x, stride, inputs, y)
    else
        BY_ROWS(float_rows, FORMAT_BYTES, 1, panel, x, stride, inputs, y)
}

/* Partials of up to TILE queries [rows, head_dim] in one span. Row r sees the positions seen[r], which neither begin
 * nor end before those of the row before. What only other rows see adds exact zeros, and because scores are counted
 * from the start of a panel, a position has the same lane in every tile: so a row's bits do not depend on the others.
 */
static void attend_rows(const kept_head *k, const float *queries, int rows, const range *seen, const float *sinks,
                        float *weights, partial *const *out, trickle *meanwhile)
{
    float_kernel *const times = float_kernels[k->format];
    const int64_t first = seen[0].begin, base = first - first % COLUMNS, count = seen[rows - 1].end - base;
    const int64_t stride = stride_of(up(count, COLUMNS)), bytes = float_bytes(k->format);
    const int64_t base_at = place_of(k, base), first_at = base_at + first - base, inputs = base + count - first;
    const int64_t before_wrap = least(inputs, k->length - first_at);
    const char *values = k->values + first_at * COLUMNS * bytes;
    tile_sums y;
    for (int64_t i = 0, at = base_at; i < count; i += COLUMNS, at = at + COLUMNS < k->length ? at + COLUMNS : 0) {
        drip(meanwhile, 4);
        times(rows, k->keys + at * k->head_dim * bytes, queries, k->head_dim, k->head_dim, y);
        for (int r = 0; r < rows; r++)
            BOTH
                store(weights + r * stride + i + h * LANES,
                      k->key_scales ? y[r][h] * load(k->key_scales + at + h * LANES) : y[r][h]);
    }
    fetch(values, AHEAD / 4);
    for (int r = 0; r < rows; r++) {
        drip(meanwhile, 4);
        soften(weights + r * stride, (range){seen[r].begin - base, seen[r].end - base}, count, k, base_at, sinks[r],
               out[r]);
    }
    for (int64_t d = 0; d < k->head_dim; d += COLUMNS) {
        drip(meanwhile, 4);
        times(rows, values + d * k->length * bytes, weights + first - base, stride, before_wrap, y);
        if (before_wrap < inputs)
            add_values(k->format, rows, k->values + d * k->length * bytes, weights + first - base + before_wrap, stride,
                       inputs - before_wrap, y);
        for (int r = 0; r < rows; r++)
            BOTH
                store(out[r]->sums + d + h * LANES, y[r][h]);
    }
}
