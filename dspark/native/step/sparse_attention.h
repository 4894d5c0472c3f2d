/* Attention over the blocks that the indexer has selected for each row, and over the incomplete block that it ends.
 *
 * Every row selects other blocks, so panels of many positions would mostly be read in vain. In a network with an
 * indexer, keys and values therefore lie position by position, [length, head_dim], and a block is one run of memory.
 * All heads of a row that share a kv head read it together.
 *
 * A row's positions are listed in ascending order, and that list is cut into spans of SPARSE_SPAN entries. As in
 * attention.h, each span gives a partial result, and those are added in their order. The list depends only on the row's
 * text, so its bits are the same in any batch and with any number of threads.
 *
 * F, the format of the KV cache, is a constant where a function is inlined.
 */
#include "indexer.h"

/* The positions whose values stay in the L1 cache while all queries and dimensions go through them. */
#define VALUE_RUN 32
/* How many positions ahead keys are prefetched. The processor cannot guess where the next block lies. */
#define KEYS_AHEAD 12

/* The positions of one span. The last one is repeated after them, so that tiles and fetches need not stop short. */
typedef struct {
    int64_t count;
    int32_t positions[SPARSE_SPAN + 2 * VALUE_RUN];
} position_list;

/* The number of positions that a row attends to. */
INLINE int64_t attended_count(const member *me, int64_t row)
{
    const sparse_sizes *sizes = &me->net->sparse;
    const int64_t dropped_blocks = greater(0, complete_blocks(me, row) - sizes->selected_blocks);
    return me->places[row].position + 1 - dropped_blocks * sizes->block_positions;
}

INLINE int64_t span_count(const member *me, int64_t row)
{
    return up(attended_count(me, row), SPARSE_SPAN) / SPARSE_SPAN;
}

static void list_positions(const member *me, int64_t row, int64_t span, position_list *list)
{
    const sparse_sizes *sizes = &me->net->sparse;
    const int32_t *selected = me->selection.blocks + row * sizes->selected_blocks;
    const int is_sparse = drops_blocks(me, row);
    list->count = least(SPARSE_SPAN, attended_count(me, row) - span * SPARSE_SPAN);
    int64_t entry = span * SPARSE_SPAN / sizes->block_positions; /* which counts the row's blocks */
    for (int64_t i = 0; i < list->count; entry++) {
        int64_t block = entry;
        if (is_sparse)
            block = entry < sizes->selected_blocks ? selected[entry] : complete_blocks(me, row);
        for (int64_t within = 0; within < sizes->block_positions; within++)
            list->positions[i++] = (int32_t)(block * sizes->block_positions + within);
    }
    for (int64_t i = list->count; i < list->count + 2 * VALUE_RUN; i++)
        list->positions[i] = list->positions[list->count - 1];
}

/* Prefetch the keys or the values of `count` positions. */
INLINE void fetch_positions(const char *rows, int64_t row_bytes, const int32_t *positions, int64_t count)
{
    for (int64_t i = 0; i < count; i++)
        for (int64_t offset = 0; offset < row_bytes; offset += 64)
            __builtin_prefetch(rows + positions[i] * row_bytes + offset);
}

/* Write scores [queries, stride] of all listed positions. */
INLINE void score_positions(const int F, const kept_head *kept, const position_list *list, const float *queries,
                            int64_t query_count, float *scores, int64_t stride)
{
    const int64_t head_dim = kept->head_dim, row_bytes = head_dim * float_bytes(F);
    fetch_positions(kept->keys, row_bytes, list->positions, KEYS_AHEAD);
    for (int64_t first = 0; first < list->count; first += KEY_TILE) {
        const char *keys[KEY_TILE];
        UNROLLED for (int k = 0; k < KEY_TILE; k++)
            keys[k] = kept->keys + list->positions[first + k] * row_bytes;
        fetch_positions(kept->keys, row_bytes, list->positions + first + KEYS_AHEAD, KEY_TILE);
        for (int64_t first_query = 0; first_query < query_count; first_query += QUERY_TILE) {
            float products[QUERY_TILE][KEY_TILE];
            multiply_keys(F, keys, queries + first_query * head_dim, query_count - first_query, head_dim, products);
            UNROLLED for (int q = 0; q < QUERY_TILE; q++) {
                float *row = scores + least(first_query + q, query_count - 1) * stride;
                UNROLLED for (int k = 0; k < KEY_TILE; k++)
                    row[first + k] = products[q][k];
            }
        }
    }
}

/* Write the sums of the listed values, times weights [queries, stride], into a partial for each query. */
INLINE void sum_values(const int F, const kept_head *kept, const position_list *list, const float *weights,
                       int64_t stride, int64_t query_count, char *partials)
{
    const int64_t head_dim = kept->head_dim, row_bytes = head_dim * float_bytes(F);
    const int64_t steps_per_run = up(query_count, QUERY_TILE) / QUERY_TILE * (head_dim / COLUMNS);
    const int64_t fetches_per_step = up(VALUE_RUN, steps_per_run) / steps_per_run;
    for (int64_t first = 0; first < list->count; first += VALUE_RUN) {
        const int64_t count = least(VALUE_RUN, list->count - first);
        const char *values[VALUE_RUN];
        for (int64_t i = 0; i < count; i++)
            values[i] = kept->values + list->positions[first + i] * row_bytes;
        int64_t fetched = 0;
        for (int64_t first_query = 0; first_query < query_count; first_query += QUERY_TILE) {
            const float *weight_rows[QUERY_TILE];
            float *outputs[QUERY_TILE];
            UNROLLED for (int q = 0; q < QUERY_TILE; q++) {
                const int64_t query = least(first_query + q, query_count - 1);
                weight_rows[q] = weights + query * stride + first;
                outputs[q] = partial_at(partials, query, head_dim)->sums;
            }
            for (int64_t dim = 0; dim < head_dim; dim += COLUMNS) {
                const int64_t fetches = least(fetches_per_step, VALUE_RUN - fetched);
                fetch_positions(kept->values, row_bytes, list->positions + first + VALUE_RUN + fetched, fetches);
                fetched += fetches;
                floats sums[QUERY_TILE][2];
                UNROLLED for (int q = 0; q < QUERY_TILE; q++)
                    BOTH
                        sums[q][h] = first ? load(outputs[q] + dim + h * LANES) : (floats){0};
                for (int64_t i = 0; i < count; i++) {
                    floats value[2];
                    BOTH
                        value[h] = float_weights(F, values[i] + dim * float_bytes(F), 0, h);
                    UNROLLED for (int q = 0; q < QUERY_TILE; q++)
                        BOTH
                            sums[q][h] = fused(value[h], all(weight_rows[q][i]), sums[q][h]);
                }
                UNROLLED for (int q = 0; q < QUERY_TILE; q++)
                    BOTH
                        store(outputs[q] + dim + h * LANES, sums[q][h]);
            }
        }
    }
}

/* Multiply each number of a row by the scale of its position, if the KV cache has 8 bits. */
static void apply_scales(float *row, const float *position_scales, const position_list *list)
{
    for (int64_t i = 0; position_scales && i < list->count; i++)
        row[i] *= position_scales[list->positions[i]];
}

/* Calls a function whose first argument is the format as a constant. */
#define BY_FORMAT(format, function, ...)                                                                               \
    ((format) == FORMAT_F32   ? function(FORMAT_F32, __VA_ARGS__)                                                      \
     : (format) == FORMAT_F16 ? function(FORMAT_F16, __VA_ARGS__)                                                      \
                              : function(FORMAT_BYTES, __VA_ARGS__))

/* The number of query heads that share a kv head. */
INLINE int64_t group_heads(const member *me) { return me->net->heads / me->net->layers[me->layer].kv_heads; }

/* Write the partials of one span, for all heads of a row that share this kv head. */
static void attend_listed(const member *me, int64_t row, int64_t kv, int64_t span, char *partials)
{
    const kept_head kept = head_at(me->net, me->cache, me->net->layers + me->layer, me->places[row].slot, kv);
    const int64_t heads = group_heads(me), stride = stride_of(SPARSE_SPAN);
    const float *queries = me->query + (kv * me->pass->rows + row) * heads * kept.head_dim;
    position_list list;
    list_positions(me, row, span, &list);
    BY_FORMAT(kept.format, score_positions, &kept, &list, queries, heads, me->weights, stride);
    for (int64_t head = 0; head < heads; head++) {
        const range to_fetch = nth_share((int)head, (int)heads, VALUE_RUN, 1);
        fetch_positions(kept.values, kept.head_dim * float_bytes(kept.format), list.positions + to_fetch.begin,
                        to_fetch.end - to_fetch.begin);
        float *weights = me->weights + head * stride;
        apply_scales(weights, kept.key_scales, &list);
        soften_floats(weights, (range){0, list.count}, list.count, -INFINITY,
                      partial_at(partials, head, kept.head_dim));
        apply_scales(weights, kept.value_scales, &list);
    }
    BY_FORMAT(kept.format, sum_values, &kept, &list, me->weights, stride, heads, partials);
}

/* Add the partials of the next span, one for each head of a group, to those of the earlier spans. */
static void add_group_partials(const member *me, char *sums, char *next)
{
    const int64_t head_dim = me->net->layers[me->layer].head_dim;
    for (int64_t head = 0; head < group_heads(me); head++)
        add_partial(partial_at(sums, head, head_dim), partial_at(next, head, head_dim), head_dim);
}

static void finish_group(const member *me, int64_t row, int64_t kv, char *sums)
{
    const layer *at = me->net->layers + me->layer;
    const activations attended = WANTED(&me->attended, &at->out);
    const int64_t heads = group_heads(me);
    for (int64_t head = 0; head < heads; head++)
        finish_query(me, row, kv * heads + head, -INFINITY, partial_at(sums, head, at->head_dim), &attended);
}

/* The stage for many rows: a piece is one row and kv head. */
static void attend_selected_by_rows(const member *me)
{
    const layer *at = me->net->layers + me->layer;
    const int64_t rows = me->pass->rows;
    char *sums = me->own_partials, *next = sums + group_heads(me) * partial_bytes(at->head_dim);
    EACH_OF(piece, at->kv_heads * rows, 1, 4) {
        const int64_t kv = piece / rows, row = piece % rows;
        attend_listed(me, row, kv, 0, sums);
        for (int64_t span = 1; span < span_count(me, row); span++) {
            attend_listed(me, row, kv, span, next);
            add_group_partials(me, sums, next);
        }
        finish_group(me, row, kv, sums);
    }
}

/* The stage for a few rows: a piece is one span, and whoever does the last of a row and kv head adds them up. The rows
 * of a span follow each other, because drafts select mostly the same blocks. */
static void attend_selected_by_spans(const member *me)
{
    const layer *at = me->net->layers + me->layer;
    const int64_t rows = me->pass->rows, group_bytes = group_heads(me) * partial_bytes(at->head_dim);
    int64_t max_spans = 0;
    for (int64_t row = 0; row < rows; row++)
        max_spans = greater(max_spans, span_count(me, row));
    EACH_OF(piece, at->kv_heads * max_spans * rows, 1, 1) {
        const int64_t kv = piece / rows / max_spans, span = piece / rows % max_spans, row = piece % rows;
        const int64_t spans = span_count(me, row);
        if (span >= spans)
            continue;
        char *partials = me->partials + (kv * rows + row) * max_spans * group_bytes;
        _Atomic int *spans_done = me->spans_done + kv * rows + row;
        attend_listed(me, row, kv, span, partials + span * group_bytes);
        if (atomic_fetch_add_explicit(spans_done, 1, memory_order_acq_rel) + 1 < spans)
            continue;
        atomic_store_explicit(spans_done, 0, memory_order_relaxed);
        for (int64_t next = 1; next < spans; next++)
            add_group_partials(me, partials, partials + next * group_bytes);
        finish_group(me, row, kv, partials);
    }
    fetch_share(me, &at->out, COLUMNS);
}

static void attend_selected(const member *me)
{
    me->pass->rows <= DECODED_ROWS ? attend_selected_by_spans(me) : attend_selected_by_rows(me);
}
