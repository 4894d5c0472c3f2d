/* The memory layouts of the KV cache, and the functions that store a key or a value in it.
 *
 * Each KV head of each slot has one array of keys and one of values. Both are stored as panels, like packed weights, so
 * that attention is two matmuls without horizontal sums. For Q @ K^T, a panel's columns are positions. For P @ V, they
 * are the head's dimensions. Inputs that one dot product instruction multiplies are adjacent, in groups of G:
 *
 *   keys    [capacity / C, head_dim / G, C, G]      C = PANEL_COLUMNS
 *   values  [head_dim / C, capacity / G, C, G]      G = 1 for fp32 and fp16, 2 for int16, and 4 for int8
 *
 * This is how the first panel begins, where p3d1 is dimension 1 of position 3, and each box is one column:
 *
 *   format  box       keys, for C positions                          then, for the same positions
 *   fp32    4 bytes   | p0d0                | p1d0         | ...     | p0d1         | ...
 *   fp16    2 bytes   | p0d0                | p1d0         | ...     | p0d1         | ...
 *   int16   4 bytes   | p0d0 p0d1           | p1d0 p1d1    | ...     | p0d2 p0d3    | ...
 *   int8    4 bytes   | p0d0 p0d1 p0d2 p0d3 | p1d0 .. p1d3 | ...     | p0d4 .. p0d7 | ...
 *
 *   format  box       values, for C dimensions                       then, for the same dimensions
 *   fp32    4 bytes   | p0d0                | p0d1         | ...     | p1d0         | ...
 *   fp16    2 bytes   | p0d0                | p0d1         | ...     | p1d0         | ...
 *   int16   4 bytes   | p0d0 p1d0           | p0d1 p1d1    | ...     | p2d0 p3d0    | ...
 *   int8    4 bytes   | p0d0 p1d0 p2d0 p3d0 | p0d1 .. p3d1 | ...     | p4d0 .. p7d0 | ...
 *
 * An int8 cache has an fp32 scale for each key and each value, in separate arrays. With UNSIGNED_WEIGHTS, its panels of
 * keys hold quant + 128. An int16 cache hides its scales in the quants, as kv_int16.h shows.
 *
 * A sliding-window layer may use a ring buffer, which is a whole number of panels. A position then keeps its lane and
 * its place in every sum, so no bit depends on where the ring wraps.
 *
 * Models with block-sparse attention read scattered positions, and so store keys and values row-major instead:
 *
 *   [capacity, head_dim]   | p0d0 p0d1 p0d2 ... | p1d0 p1d1 p1d2 ... | ...
 */
#include "int16_codes.h"

/* At this size, a tile's scores fit in the L1 cache. It affects the bits, so a change needs a new
 * `arithmetic.VERSION`. */
#define KV_SPLIT 512
/* Block-sparse attention reads fewer positions per row, so its splits are shorter to keep several threads busy. */
#define SPARSE_KV_SPLIT 256

#define MAX_QUERY_TILES 4
#define MAX_QUERY_BATCH (MAX_QUERY_TILES * TILE_ROWS)

/* The number of consecutive int8 inputs that one lane of a dot product multiplies. */
#define INT8_GROUP 4

/* The half-open interval [begin, end). */
typedef struct {
    int64_t begin, end;
} range;

/* The cached keys and values of one KV head, in one layer and one slot. */
typedef struct {
    char *keys, *values;
    float *key_scales, *value_scales; /* [capacity] each for int8, and otherwise NULL */
    int64_t capacity, head_dim;
    int format;    /* FORMAT_F32, FORMAT_F16, FORMAT_KV_INT16 or FORMAT_KV_INT8 */
    int row_major; /* whether keys and values are [capacity, head_dim] instead of panels */
} kv_head_view;

/* Locate a KV head in the cache. */
INLINE kv_head_view view_kv_head(const network *net, const kv_cache *cache, const decoder_layer *layer, int64_t slot,
                                 int64_t kv_head)
{
    static const int format_by_size[] = {[1] = FORMAT_KV_INT8, [2] = FORMAT_F16, [4] = FORMAT_F32};
    cache = layer->in_ring ? cache->rings : cache;
    const int64_t head_index =
        slot * (layer->in_ring ? net->ring_kv_heads : net->full_kv_heads) + layer->kv_head_offset + kv_head;
    const int64_t positions_before = head_index * cache->capacity;
    const int64_t elements_in_slot = layer->kv_element_offset + kv_head * layer->head_dim;
    const int64_t elements_before =
        slot * (layer->in_ring ? net->ring_kv_elements : net->full_kv_elements) + elements_in_slot;
    const int64_t offset_bytes = elements_before * cache->capacity * cache->element_bytes;
    float *scales = cache->scales ? cache->scales + 2 * positions_before : NULL;
    return (kv_head_view){
        .keys = cache->keys + offset_bytes,
        .values = cache->values + offset_bytes,
        .key_scales = scales,
        .value_scales = scales ? scales + cache->capacity : NULL,
        .capacity = cache->capacity,
        .head_dim = layer->head_dim,
        .format = cache->is_int16 ? FORMAT_KV_INT16 : format_by_size[cache->element_bytes],
        .row_major = net->sparse.layers > 0,
    };
}

/* Return the index at which a position is stored. Only in a ring buffer can the two differ. */
INLINE int64_t ring_index(const kv_head_view *kv, int64_t position)
{
    return position < kv->capacity ? position : position % kv->capacity;
}

/* Convert `count` values to fp32, fp16 or int8. For int8, also write their scale to `scales[position]`. */
INLINE void convert_to_kv_format(int format, const float *x, int64_t count, float *scales, int64_t position, char *dst)
{
    if (format == FORMAT_F32) {
        memcpy(dst, x, (size_t)count * 4);
    } else if (format == FORMAT_F16) {
        for (int64_t i = 0; i < count; i += LANES)
            store_f16(dst + 2 * i, load(x + i));
    } else {
        const float amax = abs_max(x, count);
        const float inverse_scale = amax > MIN_INVERTIBLE ? 127 / amax : 0;
        scales[position] = amax / 127;
        for (int64_t i = 0; i < count; i += LANES)
            store_i8(dst + i, round_to_i32(load(x + i) * inverse_scale));
    }
}

/* Copy `count` consecutive fields into one column of a panel. */
INLINE void scatter_into_column(const size_t field_bytes, const char *src, int64_t count, char *dst)
{
    for (int64_t i = 0; i < count; i++)
        memcpy(dst + field_bytes * i * PANEL_COLUMNS, src + field_bytes * i, field_bytes);
}

/* Add 128 to each int8 quant, if this instruction set needs unsigned weights. */
INLINE void make_keys_unsigned(char *quants, int64_t count)
{
    for (int64_t i = 0; HAS_UNSIGNED_OFFSET(FORMAT_Q8_0, 1) && i < count; i += 8) {
        uint64_t word;
        memcpy(&word, quants + i, sizeof word);
        word ^= 0x8080808080808080u;
        memcpy(quants + i, &word, sizeof word);
    }
}

/* Return the address of one element in a row-major cache. */
INLINE char *row_major_address(const kv_head_view *kv, char *keys_or_values, int64_t position, int64_t dim)
{
    return keys_or_values + (position * kv->head_dim + dim) * element_size(kv->format);
}

/* Prefetch the cache lines that `store_key` will write. Its scattered stores would otherwise fill the store buffer. */
INLINE void prefetch_key_for_write(const kv_head_view *kv, int64_t position, int64_t first_dim, int64_t count)
{
    const int64_t bytes_per_dim = PANEL_COLUMNS * element_size(kv->format);
    position = ring_index(kv, position);
    prefetch_for_write(kv->keys + (position / PANEL_COLUMNS * kv->head_dim + first_dim) * bytes_per_dim,
                       count * bytes_per_dim / 64, 64);
}

/* Prefetch the cache lines that `store_value` will write. */
INLINE void prefetch_value_for_write(const kv_head_view *kv, int64_t position, int64_t first_dim, int64_t count)
{
    const int64_t element_bytes = element_size(kv->format);
    position = ring_index(kv, position);
    prefetch_for_write(kv->values + (first_dim * kv->capacity + position * PANEL_COLUMNS) * element_bytes,
                       count / PANEL_COLUMNS, PANEL_COLUMNS * kv->capacity * element_bytes);
}

/* Store `count` dimensions of a key, from `first_dim` on. The integer formats need the whole head, for its scale. */
static void store_key(const kv_head_view *kv, int64_t position, int64_t first_dim, const float *x, int64_t count)
{
    if (kv->row_major) {
        convert_to_kv_format(kv->format, x, count, kv->key_scales, position,
                             row_major_address(kv, kv->keys, position, first_dim));
        return;
    }
    char converted[4 * MAX_HEAD_DIM];
    position = ring_index(kv, position);
    char *panel =
        kv->keys + (position / PANEL_COLUMNS * kv->head_dim + first_dim) * PANEL_COLUMNS * element_size(kv->format);
    const int64_t column = position % PANEL_COLUMNS;
    if (kv->format == FORMAT_KV_INT16) {
        quantize_int16_key(x, count, converted);
        scatter_into_column(4, converted, count / 2, panel + 4 * column);
        return;
    }
    convert_to_kv_format(kv->format, x, count, kv->key_scales, position, converted);
    if (kv->format == FORMAT_F32) {
        scatter_into_column(4, converted, count, panel + 4 * column);
    } else if (kv->format == FORMAT_F16) {
        scatter_into_column(2, converted, count, panel + 2 * column);
    } else {
        make_keys_unsigned(converted, count);
        scatter_into_column(INT8_GROUP, converted, count / INT8_GROUP, panel + INT8_GROUP * column);
    }
}

/* Store the int8 or int16 quants of a value. Consecutive positions share the four bytes of a lane. */
INLINE void interleave_value(const size_t element_bytes, const kv_head_view *kv, int64_t index, const char *quants)
{
    const int64_t index_in_group = index % (4 / element_bytes);
    char *group = kv->values + ((index - index_in_group) * PANEL_COLUMNS + index_in_group) * element_bytes;
    for (int64_t i = 0; i < kv->head_dim; i += PANEL_COLUMNS, group += kv->capacity * PANEL_COLUMNS * element_bytes)
        UNROLLED
        for (int column = 0; column < PANEL_COLUMNS; column++)
            memcpy(group + 4 * column, quants + (i + column) * element_bytes, element_bytes);
}

/* Store `count` dimensions of a value, from `first_dim` on. The integer formats need the whole head here too. */
static void store_value(const kv_head_view *kv, int64_t position, int64_t first_dim, const float *x, int64_t count)
{
    if (kv->row_major) {
        convert_to_kv_format(kv->format, x, count, kv->value_scales, position,
                             row_major_address(kv, kv->values, position, first_dim));
        return;
    }
    char converted[4 * MAX_HEAD_DIM];
    const int element_bytes = element_size(kv->format);
    position = ring_index(kv, position);
    if (kv->format == FORMAT_KV_INT16) {
        quantize_int16_value(x, count, converted);
        interleave_value(2, kv, position, converted);
        return;
    }
    convert_to_kv_format(kv->format, x, count, kv->value_scales, position, converted);
    if (kv->format == FORMAT_KV_INT8) {
        interleave_value(1, kv, position, converted);
        return;
    }
    for (int64_t i = 0; i < count; i += PANEL_COLUMNS) {
        char *dst = kv->values + ((first_dim + i) * kv->capacity + position * PANEL_COLUMNS) * element_bytes;
        /* A copy of variable size would become a string instruction, which waits for the cold cache line. */
        UNROLLED for (int piece = 0; piece < 4; piece++)
            if (piece < element_bytes)
                memcpy(dst + piece * PANEL_COLUMNS, converted + i * element_bytes + piece * PANEL_COLUMNS,
                       PANEL_COLUMNS);
    }
}

/* Callers treat exp(x) as zero below this, because products with it would be subnormal numbers, which are slow. */
#define MIN_EXP_ARGUMENT -60.0f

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
INLINE range splits_of(range visible)
{
    return (range){visible.begin / KV_SPLIT, round_up(visible.end, KV_SPLIT) / KV_SPLIT};
}

/* Set the scores outside `visible` to -INFINITY, up to a multiple of BLOCK. Return the maximum of the scores and
 * `sink`. */
INLINE float mask_scores(float *scores, range visible, float sink)
{
    vec_f32 maxima[BLOCK / LANES];
    for (int64_t i = 0; i < visible.begin; i++)
        scores[i] = -INFINITY;
    for (int64_t i = visible.end; i < round_up(visible.end, BLOCK); i += LANES)
        store(scores + i, broadcast(-INFINITY));
    UNROLLED for (int v = 0; v < BLOCK / LANES; v++)
        maxima[v] = broadcast(sink);
    for (int64_t i = 0; i < visible.end; i += BLOCK) UNROLLED
        for (int v = 0; v < BLOCK / LANES; v++)
            maxima[v] = vec_max(maxima[v], load(scores + i + v * LANES));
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
    vec_f32 sum_exp = {0};
    for (int64_t i = 0, scale_index = value_scales.first; i < visible.end; i += BLOCK) {
        vec_f32 weights[BLOCK / LANES];
        UNROLLED for (int v = 0; v < BLOCK / LANES; v++)
            weights[v] = load(scores + i + v * LANES) - max_score;
        vec_i32 is_counted[BLOCK / LANES];
        UNROLLED for (int v = 0; v < BLOCK / LANES; v++)
            is_counted[v] = weights[v] > MIN_EXP_ARGUMENT;
        if (FOR_INTEGERS)
            fast_exp_in_place(BLOCK / LANES, weights);
        else
            exp_in_place(BLOCK / LANES, weights);
        UNROLLED for (int v = 0; v < BLOCK / LANES; v++) {
            vec_f32 weight = (vec_f32)((vec_i32)weights[v] & is_counted[v]);
            sum_exp += weight;
            /* The scale is masked too, because a position that is not visible may hold anything. */
            if (FOR_INTEGERS)
                weight *= (vec_f32)((vec_i32)load(value_scales.scales + scale_index + v * LANES) & is_counted[v]);
            store(scores + i + v * LANES, weight);
        }
        if (FOR_INTEGERS)
            scale_index = scale_index + BLOCK < value_scales.capacity ? scale_index + BLOCK : 0;
    }
    for (int64_t i = round_up(visible.end, BLOCK); i < count; i += LANES)
        store(scores + i, (vec_f32){0});
    out->max_score = max_score;
    out->sum_exp = reduce_sum(sum_exp);
}

static void softmax_for_floats(float *scores, range visible, int64_t count, float sink, attention_partial *out)
{
    softmax_split(0, scores, visible, count, sink, (scale_ring){0}, out);
}

static void softmax_for_integers(float *scores, range visible, int64_t count, float sink, scale_ring value_scales,
                                 attention_partial *out)
{
    softmax_split(1, scores, visible, count, sink, value_scales, out);
}

/* Merge the partial of the next split into that of the earlier ones, rescaling the one with the lower maximum. */
static void merge_partial(attention_partial *merged, const attention_partial *next, int64_t head_dim)
{
    const int next_is_higher = next->max_score > merged->max_score;
    const float difference = next_is_higher ? merged->max_score - next->max_score : next->max_score - merged->max_score;
    /* Multiplying by zero keeps a NaN, so that a broken pass does not go unnoticed. */
    const float factor = difference > MIN_EXP_ARGUMENT ? vec_exp(broadcast(difference))[0] : difference * 0;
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
    const float inverse_sum =
        1 / (partial->sum_exp +
             (sink - partial->max_score > MIN_EXP_ARGUMENT ? vec_exp(broadcast(sink - partial->max_score))[0] : 0));
    for (int64_t i = 0; i < head_dim; i += LANES)
        store(partial->sums + i, load(partial->sums + i) * inverse_sum);
}

/* Compute y += x @ panel^T. This continues a sum over the values after a ring buffer wraps. */
static void accumulate_values(int format, int row_count, const char *panel, const float *x, int64_t stride,
                              int64_t position_count, output_tile y)
{
    if (format == FORMAT_F32)
        DISPATCH_ROWS(row_count, gemm_float, FORMAT_F32, 1, panel, x, stride, position_count, y)
    else
        DISPATCH_ROWS(row_count, gemm_float, FORMAT_F16, 1, panel, x, stride, position_count, y)
}

typedef struct {
    int count;
    int first[MAX_QUERY_TILES + 1]; /* the first query of each tile, followed by the number of queries */
} query_tiles;

/* Make tiles of even sizes, because a last tile of one query would take as long as one of four. */
INLINE query_tiles split_into_tiles(int query_count)
{
    query_tiles tiles = {.count = (query_count + TILE_ROWS - 1) / TILE_ROWS};
    for (int tile = 1; tile < tiles.count; tile++)
        tiles.first[tile] = query_count * tile / tiles.count;
    tiles.first[tiles.count] = query_count;
    return tiles;
}

/* Loop over `tiles`. This declares the tile's index, its first query, and the number of its queries. */
#define EACH_QUERY_TILE(tile, first_query, row_count, tiles)                                                           \
    for (int tile = 0, first_query = 0, row_count;                                                                     \
         tile < (tiles).count && (row_count = (tiles).first[tile + 1] - first_query, 1);                               \
         first_query += row_count, tile++)

/* Write one split's partial to `out` for each of up to MAX_QUERY_BATCH `queries` [query_count, head_dim], which are
 * already scaled. `scores` is scratch memory.
 *
 * Query q attends to the positions visible[q], and these ranges never move backwards from one query to the next. A
 * masked position adds an exact zero. Scores are counted from `base`, the start of a panel, so a position always has
 * the same lane. A query's bits therefore do not depend on the rest of the batch. */
static void attend_floats(const kv_head_view *kv, const float *queries, int query_count, const range *visible,
                          const float *sinks, float *scores, attention_partial *const *out,
                          weight_prefetcher *prefetcher)
{
    float_kernel *const gemm = float_kernels[kv->format];
    const query_tiles tiles = split_into_tiles(query_count);
    const int64_t first_position = visible[0].begin;
    const int64_t base = first_position - first_position % PANEL_COLUMNS;
    const int64_t score_count = visible[query_count - 1].end - base;
    const int64_t stride = padded_stride(round_up(score_count, BLOCK));
    const int64_t element_bytes = element_size(kv->format);
    const int64_t base_index = ring_index(kv, base);
    const int64_t first_index = base_index + first_position - base;
    const int64_t value_count = base + score_count - first_position;
    const int64_t before_wrap = min_i64(value_count, kv->capacity - first_index);
    const char *values = kv->values + first_index * PANEL_COLUMNS * element_bytes;
    output_tile y;
    /* Compute the scores Q @ K^T, one panel of positions at a time. */
    for (int64_t i = 0, index = base_index; i < score_count;
         i += PANEL_COLUMNS, index = index + PANEL_COLUMNS < kv->capacity ? index + PANEL_COLUMNS : 0) {
        prefetch_next(prefetcher, 4);
        EACH_QUERY_TILE(tile, query, row_count, tiles) {
            gemm(row_count, kv->keys + index * kv->head_dim * element_bytes, queries + query * kv->head_dim,
                 kv->head_dim, kv->head_dim, y);
            for (int r = 0; r < row_count; r++)
                EACH_VECTOR(v)
                    store(scores + (query + r) * stride + i + v * LANES, y[r][v]);
        }
    }

    /* Turn the scores into softmax weights, in place. */
    prefetch(values, PREFETCH_DISTANCE / 4);
    for (int query = 0; query < query_count; query++) {
        const range visible_from_base = {visible[query].begin - base, visible[query].end - base};
        prefetch_next(prefetcher, 4);
        softmax_for_floats(scores + query * stride, visible_from_base, score_count, sinks[query], out[query]);
    }

    /* Multiply the weights with V, one panel of dimensions at a time. */
    for (int64_t dim = 0; dim < kv->head_dim; dim += PANEL_COLUMNS) {
        prefetch_next(prefetcher, 4);
        EACH_QUERY_TILE(tile, query, row_count, tiles) {
            const float *tile_weights = scores + query * stride + first_position - base;
            gemm(row_count, values + dim * kv->capacity * element_bytes, tile_weights, stride, before_wrap, y);
            if (before_wrap < value_count)
                accumulate_values(kv->format, row_count, kv->values + dim * kv->capacity * element_bytes,
                                  tile_weights + before_wrap, stride, value_count - before_wrap, y);
            for (int r = 0; r < row_count; r++)
                EACH_VECTOR(v)
                    store(out[query + r]->sums + dim + v * LANES, y[r][v]);
        }
    }
}
