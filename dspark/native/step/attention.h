/* Keys and values, and attention over them.
 *
 * Both lie as panels, so attention is two products: the keys of a head are a matrix whose outputs are positions,
 * [length / COLUMNS, head_dim, COLUMNS], its values one whose inputs are, [head_dim / COLUMNS, length, COLUMNS]. A tile
 * of query rows, of all heads that share them, reads them once.
 */
#include "products.h"

/* What is kept of one kv head of one slot in one layer. */
typedef struct {
    char *keys, *values;
    float *key_scales, *value_scales; /* [length] each; NULL for halves */
    int64_t length, head_dim;
    int format;
} kept_head;

INLINE kept_head head_at(const network *n, const key_values *c, int64_t l, int64_t slot, int64_t kv)
{
    const int format = c->scales ? FORMAT_BYTES : FORMAT_F16;
    const int64_t first = ((slot * n->layer_count + l) * n->kv_heads + kv) * c->length;
    const int64_t offset = first * n->head_dim * float_bytes(format);
    float *scales_at = c->scales ? c->scales + 2 * first : NULL;
    return (kept_head){c->keys + offset, c->values + offset, scales_at, scales_at ? scales_at + c->length : NULL,
                       c->length,        n->head_dim,        format};
}

/* `count` numbers as they are kept: halves, or bytes with the position's scale. */
INLINE void compress(const float *x, int64_t count, float *scales_at, int64_t position, char *to)
{
    if (!scales_at) {
        for (int64_t i = 0; i < count; i += LANES)
            to_half(to + 2 * i, load(x + i));
        return;
    }
    const float top = magnitude(x, count), inverse = top > TINY ? 127 / top : 0;
    scales_at[position] = top / 127;
    for (int64_t i = 0; i < count; i += LANES)
        to_bytes(to + i, nearest(load(x + i) * inverse));
}

/* Keep dimensions `first` to `first + count` of a key; in 8 bits that must be all of them. */
static void keep_key(const kept_head *k, int64_t position, int64_t first, const float *x, int64_t count)
{
    char small[2 * LARGEST_HEAD];
    const int64_t at = (position / COLUMNS * k->head_dim + first) * COLUMNS + position % COLUMNS;
    char *to = k->keys + at * float_bytes(k->format);
    compress(x, count, k->key_scales, position, small);
    if (k->key_scales)
        for (int64_t i = 0; i < count; i++)
            to[i * COLUMNS] = small[i];
    else
        for (int64_t i = 0; i < count; i++)
            memcpy(to + 2 * i * COLUMNS, small + 2 * i, 2);
}

static void keep_value(const kept_head *k, int64_t position, int64_t first, const float *x, int64_t count)
{
    char small[2 * LARGEST_HEAD];
    const int bytes = float_bytes(k->format);
    compress(x, count, k->value_scales, position, small);
    for (int64_t i = 0; i < count; i += COLUMNS)
        memcpy(k->values + ((first + i) * k->length + position * COLUMNS) * bytes, small + i * bytes,
               (size_t)(COLUMNS * bytes));
}

/* Scores this far below the best get no weight: their products would be subnormal numbers, which are slow. */
#define NEGLIGIBLE -60.0f

/* Scores of the first `seen` positions become weights, the rest up to `count` zeros. Returns 1 / their sum. */
static float soften(float *w, int64_t seen, int64_t count, const float *value_scales)
{
    const int64_t vectors_end = up(seen, LANES);
    floats most = all(-INFINITY), total = {0};
    store(w + seen, most);
    for (int64_t i = 0; i < vectors_end; i += LANES)
        most = larger(most, load(w + i));
    const float top = largest_of(most);
    for (int64_t i = 0; i < vectors_end; i += LANES) {
        const floats score = load(w + i) - top;
        const ints counts = score > NEGLIGIBLE;
        const floats weight = (floats)((ints)exponential(score) & counts);
        total += weight;
        store(w + i, value_scales ? (floats)((ints)(weight * load(value_scales + i)) & counts) : weight);
    }
    for (int64_t i = vectors_end; i < count; i += LANES)
        store(w + i, (floats){0});
    return 1 / sum_of(total);
}

/* Attention of up to TILE rows of queries [rows, head_dim]; row r sees seen[r] positions, the last row the most. Later
 * rows' positions add exact zeros to earlier ones. */
static void attend_rows(const kept_head *k, const float *queries, int rows, const int64_t *seen, float *weights,
                        float out[][LARGEST_HEAD])
{
    float_kernel *const times = float_kernels[k->format];
    const int64_t count = seen[rows - 1], stride = stride_of(up(count, COLUMNS)), bytes = float_bytes(k->format);
    float share[TILE];
    tile_sums y;
    for (int64_t i = 0; i < count; i += COLUMNS) {
        times(rows, k->keys + i * k->head_dim * bytes, queries, k->head_dim, k->head_dim, y);
        for (int r = 0; r < rows; r++)
            BOTH
                store(weights + r * stride + i + h * LANES,
                      k->key_scales ? y[r][h] * load(k->key_scales + i + h * LANES) : y[r][h]);
    }
    fetch(k->values, AHEAD / 4);
    for (int r = 0; r < rows; r++)
        share[r] = soften(weights + r * stride, seen[r], count, k->value_scales);
    for (int64_t d = 0; d < k->head_dim; d += COLUMNS) {
        times(rows, k->values + d * k->length * bytes, weights, stride, count, y);
        for (int r = 0; r < rows; r++)
            BOTH
                store(out[r] + d + h * LANES, y[r][h] * share[r]);
    }
}
