/* Keys and values, and attention over them.
 *
 * Both lie as panels, so attention is two products: the keys of a head are a matrix whose outputs are positions,
 * [length / COLUMNS, head_dim, COLUMNS], its values one whose inputs are, [head_dim / COLUMNS, length, COLUMNS]. A
 * *bundle* of queries, from all heads that share them, reads them once. This file multiplies keys and values that are
 * floats or halves, byte_attention.h those that are bytes, and int16_attention.h those that are 16-bit integers.
 *
 * A layer with a window may keep them in a ring, which is a whole number of panels. A position then has the same lane
 * and the same place in every sum, so no bit depends on where the ring wraps.
 *
 * Layers with block-sparse attention keep theirs position by position instead, and sparse_attention.h reads them.
 *
 * A text is cut into spans of SPAN positions. Each span that a query sees gives a partial result, and those are added
 * in their order. So threads can share the spans of one query, and its bits are the same whether they do or not.
 */
#include "int16_codes.h"

/* It decides bits, so another size needs another `arithmetic.VERSION`. The scores of a tile fit into the L1 cache. */
#define SPAN 512
/* The same for block-sparse attention. A row sees fewer positions there, which several threads should still share. */
#define SPARSE_SPAN 256
/* The most queries that share one reading of a span. They take turns, tile by tile, while a panel is in the L1 cache.
 */
#define BUNDLE_TILES 4
#define BUNDLE (BUNDLE_TILES * TILE)
/* One instruction multiplies this many neighbouring inputs of a panel of bytes, which therefore lie together. */
#define BYTE_GROUP 4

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
        .format = cache->is_int16 ? FORMAT_INT16 : formats[cache->number_bytes],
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

/* Add 128 to each byte where the instructions multiply weights without a sign. */
INLINE void raise_bytes(char *codes, int64_t count)
{
    for (int64_t i = 0; RAISED(FORMAT_Q8, 1) && i < count; i += 8) {
        uint64_t eight;
        memcpy(&eight, codes + i, sizeof eight);
        eight ^= 0x8080808080808080u;
        memcpy(codes + i, &eight, sizeof eight);
    }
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

/* Keep dimensions `first` to `first + count` of a key. In integers that must be all of them. */
static void keep_key(const kept_head *k, int64_t position, int64_t first, const float *x, int64_t count)
{
    if (k->by_position) {
        compress(k->format, x, count, k->key_scales, position, at_position(k, k->keys, position, first));
        return;
    }
    char small[4 * LARGEST_HEAD];
    position = place_of(k, position);
    char *panel = k->keys + (position / COLUMNS * k->head_dim + first) * COLUMNS * float_bytes(k->format);
    const int64_t column = position % COLUMNS;
    if (k->format == FORMAT_INT16) {
        encode_int16_key(x, count, small);
        into_column(4, small, count / 2, panel + 4 * column);
        return;
    }
    compress(k->format, x, count, k->key_scales, position, small);
    if (k->format == FORMAT_F32) {
        into_column(4, small, count, panel + 4 * column);
    } else if (k->format == FORMAT_F16) {
        into_column(2, small, count, panel + 2 * column);
    } else {
        raise_bytes(small, count);
        into_column(BYTE_GROUP, small, count / BYTE_GROUP, panel + BYTE_GROUP * column);
    }
}

/* Write a value's integer codes, of that many bytes each. Neighbouring positions share the four bytes of a lane. */
INLINE void interleave_value(const size_t bytes, const kept_head *k, int64_t place, const char *codes)
{
    const int64_t in_lane = place % (4 / bytes);
    char *group = k->values + ((place - in_lane) * COLUMNS + in_lane) * bytes;
    for (int64_t i = 0; i < k->head_dim; i += COLUMNS, group += k->length * COLUMNS * bytes) UNROLLED
        for (int column = 0; column < COLUMNS; column++)
            memcpy(group + 4 * column, codes + (i + column) * bytes, bytes);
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
    if (k->format == FORMAT_INT16) {
        encode_int16_value(x, count, small);
        interleave_value(2, k, position, small);
        return;
    }
    compress(k->format, x, count, k->value_scales, position, small);
    if (k->format == FORMAT_BYTES) {
        interleave_value(1, k, position, small);
        return;
    }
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

/* Give the positions outside `seen` the score -INFINITY, up to the end of their last block. Return the best score, or
 * `sink` if that is higher. */
INLINE float mask_scores(float *scores, range seen, float sink)
{
    floats best[BLOCK / LANES];
    for (int64_t i = 0; i < seen.begin; i++)
        scores[i] = -INFINITY;
    for (int64_t i = seen.end; i < up(seen.end, BLOCK); i += LANES)
        store(scores + i, all(-INFINITY));
    UNROLLED for (int v = 0; v < BLOCK / LANES; v++)
        best[v] = all(sink);
    for (int64_t i = 0; i < seen.end; i += BLOCK) UNROLLED
        for (int v = 0; v < BLOCK / LANES; v++)
            best[v] = larger(best[v], load(scores + i + v * LANES));
    UNROLLED for (int v = 1; v < BLOCK / LANES; v++)
        best[0] = larger(best[0], best[v]);
    return largest_of(best[0]);
}

/* The scales of values in integers: those of a run of positions begin at `first`, and wrap around at `length`. */
typedef struct {
    const float *scales;
    int64_t first, length;
} scale_ring;

/* Turn the scores of the positions `seen` into softmax weights, and the others up to `count` into zeros. `out` gets
 * their top and total. `w` has room for whole blocks.
 *
 * sink: a score without a value, or -INFINITY. With FOR_INTEGERS, the weights will be rounded, and are multiplied by
 * the scales `of_values`. */
INLINE void soften(const int FOR_INTEGERS, float *w, range seen, int64_t count, float sink, scale_ring of_values,
                   partial *out)
{
    const float top = mask_scores(w, seen, sink);
    floats total = {0};
    for (int64_t i = 0, at = of_values.first; i < seen.end; i += BLOCK) {
        floats weights[BLOCK / LANES];
        UNROLLED for (int v = 0; v < BLOCK / LANES; v++)
            weights[v] = load(w + i + v * LANES) - top;
        ints is_counted[BLOCK / LANES];
        UNROLLED for (int v = 0; v < BLOCK / LANES; v++)
            is_counted[v] = weights[v] > NEGLIGIBLE;
        if (FOR_INTEGERS)
            exponentiate_roughly(BLOCK / LANES, weights);
        else
            exponentiate(BLOCK / LANES, weights);
        UNROLLED for (int v = 0; v < BLOCK / LANES; v++) {
            floats weight = (floats)((ints)weights[v] & is_counted[v]);
            total += weight;
            if (FOR_INTEGERS) /* the scale of a position that is not seen may be anything */
                weight *= (floats)((ints)load(of_values.scales + at + v * LANES) & is_counted[v]);
            store(w + i + v * LANES, weight);
        }
        if (FOR_INTEGERS)
            at = at + BLOCK < of_values.length ? at + BLOCK : 0;
    }
    for (int64_t i = up(seen.end, BLOCK); i < count; i += LANES)
        store(w + i, (floats){0});
    out->top = top;
    out->total = sum_of(total);
}

static void soften_floats(float *w, range seen, int64_t count, float sink, partial *out)
{
    soften(0, w, seen, count, sink, (scale_ring){0}, out);
}

static void soften_for_integers(float *w, range seen, int64_t count, float sink, scale_ring of_values, partial *out)
{
    soften(1, w, seen, count, sink, of_values, out);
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
    to->total = lower->total * factor + higher->total;
    to->top = higher->top;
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
    else
        BY_ROWS(float_rows, FORMAT_F16, 1, panel, x, stride, inputs, y)
}

/* A bundle's queries in tiles of even sizes: a last tile of one query would take as long as one of four. */
typedef struct {
    int count;
    int first[BUNDLE_TILES + 1]; /* query of each tile, and then the number of queries */
} tiling;

INLINE tiling tiles_of(int queries)
{
    tiling tiles = {.count = (queries + TILE - 1) / TILE};
    for (int tile = 1; tile < tiles.count; tile++)
        tiles.first[tile] = queries * tile / tiles.count;
    tiles.first[tiles.count] = queries;
    return tiles;
}

/* Runs its body for each tile. It declares the tile's number, its first query, and the number of its queries. */
#define EACH_QUERY_TILE(tile, query, rows, tiles)                                                                      \
    for (int tile = 0, query = 0, rows; tile < (tiles).count && (rows = (tiles).first[tile + 1] - query, 1);           \
         query += rows, tile++)

/* Write the partials of up to BUNDLE queries [query_count, head_dim] in one span.
 *
 * Query q sees the positions seen[q], which neither begin nor end before those of the query before. What only other
 * queries see adds exact zeros, and because scores are counted from the start of a panel, a position has the same lane
 * in every bundle: so a query's bits do not depend on the others.
 */
static void attend_floats(const kept_head *k, const float *queries, int query_count, const range *seen,
                          const float *sinks, float *weights, partial *const *out, trickle *meanwhile)
{
    float_kernel *const times = float_kernels[k->format];
    const tiling tiles = tiles_of(query_count);
    const int64_t first = seen[0].begin, base = first - first % COLUMNS, count = seen[query_count - 1].end - base;
    const int64_t stride = stride_of(up(count, BLOCK)), bytes = float_bytes(k->format);
    const int64_t base_at = place_of(k, base), first_at = base_at + first - base, inputs = base + count - first;
    const int64_t before_wrap = least(inputs, k->length - first_at);
    const char *values = k->values + first_at * COLUMNS * bytes;
    tile_sums y;
    for (int64_t i = 0, at = base_at; i < count; i += COLUMNS, at = at + COLUMNS < k->length ? at + COLUMNS : 0) {
        drip(meanwhile, 4);
        EACH_QUERY_TILE(tile, query, rows, tiles) {
            times(rows, k->keys + at * k->head_dim * bytes, queries + query * k->head_dim, k->head_dim, k->head_dim, y);
            for (int r = 0; r < rows; r++)
                BOTH
                    store(weights + (query + r) * stride + i + h * LANES, y[r][h]);
        }
    }
    fetch(values, AHEAD / 4);
    for (int query = 0; query < query_count; query++) {
        const range in_span = {seen[query].begin - base, seen[query].end - base};
        drip(meanwhile, 4);
        soften_floats(weights + query * stride, in_span, count, sinks[query], out[query]);
    }
    for (int64_t d = 0; d < k->head_dim; d += COLUMNS) {
        drip(meanwhile, 4);
        EACH_QUERY_TILE(tile, query, rows, tiles) {
            const float *tile_weights = weights + query * stride + first - base;
            times(rows, values + d * k->length * bytes, tile_weights, stride, before_wrap, y);
            if (before_wrap < inputs)
                add_values(k->format, rows, k->values + d * k->length * bytes, tile_weights + before_wrap, stride,
                           inputs - before_wrap, y);
            for (int r = 0; r < rows; r++)
                BOTH
                    store(out[query + r]->sums + d + h * LANES, y[r][h]);
        }
    }
}
