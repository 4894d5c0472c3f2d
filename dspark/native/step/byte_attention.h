/* Attention over a KV cache of 8 bits, with products of bytes.
 *
 * Queries and softmax weights are rounded to 8 bits too, with a scale for each BLOCK of dimensions or of positions.
 * Blocks of positions begin at multiples of BLOCK in the text, and a position that a query does not see has the weight
 * zero. So a query's codes, and with them its bits, do not depend on the other queries.
 *
 * Keys lie as [length / COLUMNS, head_dim / BYTE_GROUP, COLUMNS, BYTE_GROUP], and values as
 * [head_dim / COLUMNS, length / BYTE_GROUP, COLUMNS, BYTE_GROUP].
 *
 * On x86, one factor of a product of bytes has no sign. Keys are therefore raised like weights in Q8_0 (panels.h).
 * Values keep their sign, because softmax weights have none.
 */
#include "attention.h"

enum { KEY_SIDE, VALUE_SIDE };

/* Memory that a product prefetches: from `next` on, and `step_bytes` further for each group that it multiplies. */
typedef struct {
    const char *next;
    int64_t step_bytes;
} prefetch_stream;

/* The tiles of a bundle each prefetch a part of what they all read later, so that memory is busy during all of them. */
typedef struct {
    int64_t part_bytes, step_bytes;
} prefetch_split;

/* In bytes and in 16-bit integers alike, one step of a product reads four bytes of each column. */
INLINE prefetch_split split_prefetches(int64_t panel_bytes, int tile_count)
{
    return (prefetch_split){panel_bytes / tile_count, (BYTE_GROUP * COLUMNS + tile_count - 1) / tile_count};
}

INLINE prefetch_stream part_of_prefetches(const char *panel, prefetch_split split, int tile)
{
    return (prefetch_stream){panel + tile * split.part_bytes, split.step_bytes};
}

/* t = the integer sums of one of a block's runs. See `RUNS` in products.h. */
INLINE void sum_byte_run(const int R, const int SIDE, const char *block, const coded *a, int run,
                         prefetch_stream *coming, ints t[][2])
{
    const int groups = BLOCK / BYTE_GROUP / RUNS(FORMAT_Q8, 1);
    EACH_ROW {
        ints start = {0};
        if (SIDE == KEY_SIDE && RAISED(FORMAT_Q8, 1)) {
            start = repeated(a->start[run] + r);
            if (RUNS(FORMAT_Q8, 1) == 1)
                start = JOINED(start, repeated(a->start[1] + r));
        }
        BOTH
            t[r][h] = start;
    }
    UNROLLED for (int i = 0; i < groups; i++) {
        const int group = run * groups + i;
        ints cached[2];
        fetch(coming->next, BYTE_GROUP * COLUMNS);
        coming->next += coming->step_bytes;
        BOTH
            cached[h] = (ints)load(block + (group * COLUMNS + h * LANES) * BYTE_GROUP);
        EACH_ROW {
            const ints x = repeated(a->codes + r * BLOCK + group * BYTE_GROUP);
            BOTH {
                t[r][h] = SIDE == KEY_SIDE ? add_bytes(t[r][h], cached[h], x) : add_bytes(t[r][h], x, cached[h]);
                HOLD(t[r][h]);
            }
        }
    }
    EACH_ROW
        BOTH
            t[r][h] = finish_bytes(t[r][h]);
}

/* y += the products of a panel's blocks with R rows of `coded` queries or softmax weights. */
INLINE void add_byte_rows(const int R, const int SIDE, const char *panel, const char *tile, int64_t blocks,
                          prefetch_stream coming, tile_sums y)
{
    for (int b = 0; b < blocks; b++, panel += BLOCK * COLUMNS) {
        const coded *a = coded_block(tile, b);
        ints t[TILE][2], second[TILE][2];
        sum_byte_run(R, SIDE, panel, a, 0, &coming, t);
        if (RUNS(FORMAT_Q8, 1) == 2)
            sum_byte_run(R, SIDE, panel, a, 1, &coming, second);
        EACH_ROW {
            const floats scale = all(a->scale[r]);
            BOTH {
                const ints sum = RUNS(FORMAT_Q8, 1) == 2 ? t[r][h] + second[r][h] : t[r][h];
                y[r][h] = fused(as_floats(sum), scale, y[r][h]);
            }
            __asm__("" ::: "memory"); /* y stays in memory: the registers are for the sums of integers */
        }
    }
}

INLINE void clear_sums(tile_sums y)
{
    UNROLLED for (int r = 0; r < TILE; r++)
        BOTH {
            floats zero = {0};
            KEEP(zero); /* or the loop becomes a string instruction, which is slow to start */
            y[r][h] = zero;
        }
}

/* Return the softmax weight that gets the code 127 in a block.
 *
 * A sum of 16 bits collects eight products with values of up to 127, so the eight codes may add up to 258. Rounding may
 * add a half to each. */
INLINE float top_weight(const float *block)
{
    floats weights[BLOCK / LANES];
    ints largest = {0};
    UNROLLED for (int i = 0; i < BLOCK / LANES; i++) {
        weights[i] = load(block + i * LANES);
        largest = larger_ints(largest, (ints)weights[i] & 0x7fffffff);
    }
#ifdef SHORT_SUMS
    const four totals = by_sums(weights) * (127 / 253.0f);
    largest = larger_ints(largest, (ints)(floats){totals[0], totals[1], totals[2], totals[3]});
#endif
    return largest_size(largest);
}

/* Round a query's softmax weights into row r of a tile. It takes one step for all blocks at a time, as `encode` does.
 */
static void encode_weights(const float *weights, int64_t blocks, char *tile, int r)
{
    float tops[SPAN / BLOCK];
    for (int b = 0; b < blocks; b++)
        tops[b] = top_weight(weights + b * BLOCK);
    for (int b = 0; b < blocks; b++) {
        coded *to = (coded *)coded_block(tile, b);
        to->scale[r] = tops[b] * (1 / 127.0f);
        write_codes(NARROW, to->codes + r * BLOCK, weights + b * BLOCK, tops[b] > TINY ? 127 / tops[b] : 0);
    }
}

static void add_key_products(int rows, const char *panel, const char *tile, int64_t blocks, prefetch_stream coming,
                             tile_sums y)
{
    BY_ROWS(add_byte_rows, KEY_SIDE, panel, tile, blocks, coming, y)
}

static void add_value_products(int rows, const char *panel, const char *tile, int64_t blocks, prefetch_stream coming,
                               tile_sums y)
{
    BY_ROWS(add_byte_rows, VALUE_SIDE, panel, tile, blocks, coming, y)
}

/* What `attend_floats` does, for keys and values of 8 bits. */
static void attend_bytes(const kept_head *k, const float *queries, int query_count, const range *seen,
                         const float *sinks, float *weights, partial *const *out, trickle *meanwhile)
{
    const tiling tiles = tiles_of(query_count);
    const int64_t base = seen[0].begin - seen[0].begin % BLOCK, base_at = place_of(k, base);
    const int64_t count = seen[query_count - 1].end - base, blocks = up(count, BLOCK) / BLOCK;
    const int64_t stride = stride_of(blocks * BLOCK), head_dim = k->head_dim;
    const char *values = k->values + base_at * COLUMNS;
    tile_sums y;
    /* Each tile's queries, and later its softmax weights. */
    _Static_assert(LARGEST_HEAD <= SPAN, "a tile's queries fit where its weights do");
    _Alignas(64) char codes[BUNDLE_TILES][SPAN / BLOCK * (sizeof(coded) + TILE * BLOCK)];

    EACH_QUERY_TILE(tile, query, rows, tiles) {
        activations rounded = {.inputs = head_dim};
        rounded.codes[form_of(FORMAT_Q8, 1)] = codes[tile];
        for (int r = 0; r < rows; r++)
            activate(&rounded, r, 0, queries + (query + r) * head_dim, head_dim);
    }

    const prefetch_split of_keys = split_prefetches(COLUMNS * head_dim, tiles.count);
    for (int64_t i = 0, at = base_at; i < count; i += COLUMNS, at = at + COLUMNS < k->length ? at + COLUMNS : 0) {
        const char *keys = k->keys + at * head_dim;
        drip(meanwhile, 4);
        fetch((const char *)(k->key_scales + at + 4 * COLUMNS), 4 * COLUMNS);
        fetch((const char *)(k->value_scales + at), 4 * COLUMNS);
        EACH_QUERY_TILE(tile, query, rows, tiles) {
            clear_sums(y);
            add_key_products(rows, keys, codes[tile], head_dim / BLOCK, part_of_prefetches(keys + AHEAD, of_keys, tile),
                             y);
            for (int r = 0; r < rows; r++)
                BOTH
                    store(weights + (query + r) * stride + i + h * LANES,
                          y[r][h] * load(k->key_scales + at + h * LANES));
        }
    }

    const int64_t panel_bytes = blocks * BLOCK * COLUMNS; /* of the values in this span */
    const scale_ring value_scales = {k->value_scales, base_at, k->length};
    const int64_t bytes_per_query = up(panel_bytes / query_count, 64);
    EACH_QUERY_TILE(tile, first, rows, tiles)
        for (int query = first; query < first + rows; query++) {
            const range in_span = {seen[query].begin - base, seen[query].end - base};
            drip(meanwhile, 4);
            for (int64_t i = 0; i < bytes_per_query; i += 64)
                fetch(values + query * bytes_per_query + i, 64);
            soften_for_integers(weights + query * stride, in_span, blocks * BLOCK, sinks[query], value_scales,
                                out[query]);
            encode_weights(weights + query * stride, blocks, codes[tile], query - first);
        }

    const prefetch_split of_values = split_prefetches(panel_bytes, tiles.count);
    const int64_t before_wrap = least(blocks, (k->length - base_at) / BLOCK);
    const char *next_span = k->keys + (base_at + count) * head_dim;
    for (int64_t d = 0; d < head_dim; d += COLUMNS) {
        const char *next_panel = d + COLUMNS < head_dim ? values + (d + COLUMNS) * k->length : next_span;
        drip(meanwhile, 4);
        EACH_QUERY_TILE(tile, query, rows, tiles) {
            const prefetch_stream coming = part_of_prefetches(next_panel, of_values, tile);
            clear_sums(y);
            add_value_products(rows, values + d * k->length, codes[tile], before_wrap, coming, y);
            if (before_wrap < blocks)
                add_value_products(rows, k->values + d * k->length,
                                   (const char *)coded_block(codes[tile], (int)before_wrap), blocks - before_wrap,
                                   coming, y);
            for (int r = 0; r < rows; r++)
                BOTH
                    store(out[query + r]->sums + d + h * LANES, y[r][h]);
        }
    }
}
