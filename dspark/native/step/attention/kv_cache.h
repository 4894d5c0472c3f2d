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
 * keys hold the signed byte + 128. An int16 cache stores its scales in the low bits of two elements (kv_int16.h).
 *
 * A sliding-window layer may use a ring buffer, which is a whole number of panels. A position then keeps its lane and
 * its place in every sum, so results are bit-identical wherever the ring wraps.
 *
 * Models with block-sparse attention read scattered positions, and so store keys and values row-major instead:
 *
 *   [capacity, head_dim]   | p0d0 p0d1 p0d2 ... | p1d0 p1d1 p1d2 ... | ...
 *
 * A *slot* is one request's part of the cache. A *panel* is PANEL_COLUMNS columns (output features), interleaved with
 * one per SIMD lane.
 */
#ifndef DSPARK_STEP_ATTENTION_KV_CACHE_H
#define DSPARK_STEP_ATTENTION_KV_CACHE_H

#include <string.h>

#include "../common.h"
#include "../matmul/decode_weights.h"
#include "../matmul/gemm_float.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "../step.h"
#include "kv_int16.h"
#include "kv_transform.h"

/* The number of consecutive int8 inputs that one lane of a dot product multiplies. */
#define INT8_GROUP 4

/* The cached keys and values of one KV head, in one layer and one slot. */
typedef struct {
    char *keys, *values;
    float *key_scales, *value_scales; /* [capacity] each for int8, and otherwise NULL */
    int64_t capacity, head_dim;
    int format;    /* FORMAT_F32, FORMAT_F16, FORMAT_KV_INT16 or FORMAT_KV_INT8 */
    int row_major; /* whether keys and values are [capacity, head_dim] instead of panels */
    const decoder_layer *layer;
    const kv_transform *transform; /* NULL if the head has none */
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
        .layer = layer,
        .transform = transform_of(layer, kv_head),
    };
}

/* Return the index at which a position is stored. Only in a ring buffer can the two differ. */
INLINE int64_t ring_index(const kv_head_view *kv, int64_t position)
{
    return position < kv->capacity ? position : position % kv->capacity;
}

/* Advance a `ring_index` by one panel of positions. */
INLINE int64_t next_panel_index(const kv_head_view *kv, int64_t index)
{
    return index + PANEL_COLUMNS < kv->capacity ? index + PANEL_COLUMNS : 0;
}

/* Convert `count` values to fp32, fp16 or int8. For int8, also write their scale to `scales[position]`. */
INLINE void convert_to_kv_format(int format, const float *x, int64_t count, float *scales, int64_t position, char *dst)
{
    if (format == FORMAT_F32) {
        memcpy(dst, x, (size_t)count * sizeof(float));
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
    for (int64_t i = 0; HAS_UNSIGNED_OFFSET(FORMAT_Q8_0, /*INT8=*/1) && i < count; i += 8) {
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
                       count * bytes_per_dim / CACHE_LINE_BYTES, CACHE_LINE_BYTES);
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
    char converted[4 * MAX_HEAD_DIM]; /* enough for fp32, the widest format */
    position = ring_index(kv, position);
    char *panel =
        kv->keys + (position / PANEL_COLUMNS * kv->head_dim + first_dim) * PANEL_COLUMNS * element_size(kv->format);
    const int64_t column = position % PANEL_COLUMNS;
    if (kv->format == FORMAT_KV_INT16) {
        quantize_int16_key(x, count, converted);
        scatter_into_column(/*field_bytes=*/4, converted, count / 2, panel + 4 * column);
        return;
    }
    convert_to_kv_format(kv->format, x, count, kv->key_scales, position, converted);
    if (kv->format == FORMAT_F32) {
        scatter_into_column(/*field_bytes=*/4, converted, count, panel + 4 * column);
    } else if (kv->format == FORMAT_F16) {
        scatter_into_column(/*field_bytes=*/2, converted, count, panel + 2 * column);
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
    char converted[4 * MAX_HEAD_DIM]; /* enough for fp32, the widest format */
    const int element_bytes = element_size(kv->format);
    position = ring_index(kv, position);
    if (kv->format == FORMAT_KV_INT16) {
        quantize_int16_value(x, count, converted);
        interleave_value(/*element_bytes=*/2, kv, position, converted);
        return;
    }
    convert_to_kv_format(kv->format, x, count, kv->value_scales, position, converted);
    if (kv->format == FORMAT_KV_INT8) {
        interleave_value(/*element_bytes=*/1, kv, position, converted);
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

#endif
