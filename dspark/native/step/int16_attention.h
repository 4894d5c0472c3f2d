/* Attention over a KV cache of 16-bit integers, whose products x86 processors compute faster than those of fp32.
 *
 * Queries and softmax weights are rounded to 16 bits too. Every unit is so coarse that a sum of 32 bits cannot overflow
 * over a whole head or span. So a sum is exact and is scaled only once, and a position that a query does not see adds
 * zero to it. A query's codes depend on nothing but its own scores, and so its bits do not depend on the other queries.
 *
 * Keys lie as [length / COLUMNS, head_dim / 2, COLUMNS, 2], and values as [head_dim / COLUMNS, length / 2, COLUMNS, 2].
 * int16_codes.h says how they are rounded.
 */
#include "byte_attention.h"

/* One instruction multiplies two neighbouring inputs of a panel, which therefore lie together. */
#define PAIR_BYTES (2 * 2 * COLUMNS)
/* The codes of a tile lie as [inputs / BLOCK, TILE, BLOCK], so that one register addresses all its rows. */
#define TILE_BLOCK_CODES (TILE * BLOCK)
/* The largest sum of a query's softmax weights in a span, in codes. Rounding may add a half to each. */
#define MAX_WEIGHT_TOTAL 520000
_Static_assert((MAX_WEIGHT_TOTAL + SPAN) * (int64_t)(MAX_VALUE_CODE + 8) < INT32_MAX, "a sum of values must fit");

typedef ints integer_sums[TILE][2];

static const integer_sums zero_sums;

/* sums = start + the products of a panel's blocks with R rows of a tile's codes. */
INLINE void add_int16_rows(const int R, const char *panel, const int16_t *codes, int64_t blocks, prefetch_stream coming,
                           const integer_sums start, integer_sums sums)
{
    integer_sums in_registers;
    EACH_ROW
        BOTH
            in_registers[r][h] = start[r][h];
    for (; blocks > 0; blocks--, codes += TILE_BLOCK_CODES - BLOCK)
        _Pragma("GCC unroll 4") for (int pair = 0; pair < BLOCK / 2; pair++, panel += PAIR_BYTES, codes += 2)
        {
            ints cached[2];
            fetch(coming.next, PAIR_BYTES);
            coming.next += coming.step_bytes;
            BOTH
                cached[h] = (ints)load(panel + h * PAIR_BYTES / 2);
            EACH_ROW {
                const ints x = repeated(codes + r * BLOCK);
                BOTH {
                    in_registers[r][h] = add_pairs(in_registers[r][h], cached[h], x);
                    HOLD(in_registers[r][h]);
                }
            }
        }
    EACH_ROW
        BOTH
            sums[r][h] = in_registers[r][h];
}

static void add_int16_products(int rows, const char *panel, const int16_t *codes, int64_t blocks,
                               prefetch_stream coming, const integer_sums start, integer_sums sums)
{
    BY_ROWS(add_int16_rows, panel, codes, blocks, coming, start, sums)
}

/* Round x to multiples of `unit`, into one row of a tile's codes. */
static void encode_int16_row(const float *x, int64_t blocks, float unit, int16_t *row)
{
    const float inverse = unit > TINY ? 1 / unit : 0;
    for (; blocks > 0; blocks--, x += BLOCK, row += TILE_BLOCK_CODES) UNROLLED
        for (int i = 0; i < BLOCK; i += LANES)
            to_shorts(row + i, nearest(load(x + i) * inverse));
}

/* Return the unit to which a query's softmax weights in a span are rounded. It is NaN if any of them is not finite. */
static float unit_of_weights(const float *weights, int64_t blocks)
{
    floats totals[BLOCK / LANES] = {{0}};
    floats largest[BLOCK / LANES] = {{0}};
    for (; blocks > 0; blocks--, weights += BLOCK) UNROLLED
        for (int v = 0; v < BLOCK / LANES; v++) {
            totals[v] += load(weights + v * LANES);
            largest[v] = larger(largest[v], load(weights + v * LANES));
        }
    UNROLLED for (int v = 1; v < BLOCK / LANES; v++) {
        totals[0] += totals[v];
        largest[0] = larger(largest[0], largest[v]);
    }
    return no_less(sum_of(totals[0]) * (1.0f / MAX_WEIGHT_TOTAL), largest_of(largest[0]) * (1.0f / INT16_MAX));
}

/* Read the units of the values at COLUMNS positions, whose first pair begins at `pairs` in the head's first panel. */
INLINE void read_value_units(const char *pairs, float *units)
{
    _Alignas(64) uint16_t first_codes[COLUMNS], second_codes[COLUMNS];
    UNROLLED for (int pair = 0; pair < COLUMNS / 2; pair++) {
        memcpy(first_codes + 2 * pair, pairs + pair * PAIR_BYTES, 4);
        memcpy(second_codes + 2 * pair, pairs + pair * PAIR_BYTES + 4, 4);
    }
    BOTH
        store(units + h * LANES, units_in(widened(first_codes + h * LANES), widened(second_codes + h * LANES)));
}

/* What `attend_floats` does, for keys and values in 16-bit integers. */
static void attend_int16(const kept_head *k, const float *queries, int query_count, const range *seen,
                         const float *sinks, float *weights, partial *const *out, trickle *meanwhile)
{
    const tiling tiles = tiles_of(query_count);
    const int64_t base = seen[0].begin - seen[0].begin % BLOCK, base_at = place_of(k, base);
    const int64_t count = seen[query_count - 1].end - base, blocks = up(count, BLOCK) / BLOCK;
    const int64_t stride = stride_of(blocks * BLOCK), head_dim = k->head_dim;
    const int64_t position_bytes = 2 * COLUMNS; /* in a panel of values */
    integer_sums sums;
    /* The codes and the units of the queries, and later those of their softmax weights. */
    _Alignas(64) int16_t codes[BUNDLE_TILES][SPAN * TILE];
    _Static_assert(LARGEST_HEAD <= SPAN, "a tile's queries fit where its weights do");
    float units[BUNDLE];
    _Alignas(64) float value_units[SPAN];

    EACH_QUERY_TILE(tile, first, rows, tiles)
        for (int query = first; query < first + rows; query++) {
            const float *x = queries + query * head_dim;
            units[query] = euclidean_norm(x, head_dim) * (1.0f / MAX_NORM_IN_CODES);
            encode_int16_row(x, head_dim / BLOCK, units[query], codes[tile] + (query - first) * BLOCK);
        }

    const prefetch_split of_keys = split_prefetches(2 * COLUMNS * head_dim, tiles.count);
    for (int64_t i = 0, at = base_at; i < count; i += COLUMNS, at = at + COLUMNS < k->length ? at + COLUMNS : 0) {
        const char *keys = k->keys + 2 * at * head_dim;
        floats key_units[2];
        drip(meanwhile, 4);
        fetch(k->values + at * position_bytes, COLUMNS * position_bytes); /* for their units */
        BOTH {
            const ints first_pair = (ints)load(keys + h * PAIR_BYTES / 2);
            key_units[h] = units_in(first_pair, first_pair >> 16);
        }
        EACH_QUERY_TILE(tile, query, rows, tiles) {
            add_int16_products(rows, keys, codes[tile], head_dim / BLOCK,
                               part_of_prefetches(keys + AHEAD, of_keys, tile), zero_sums, sums);
            for (int r = 0; r < rows; r++)
                BOTH
                    store(weights + (query + r) * stride + i + h * LANES,
                          as_floats(sums[r][h]) * key_units[h] * units[query + r]);
        }
    }

    for (int64_t i = 0, at = base_at; i < blocks * BLOCK;
         i += COLUMNS, at = at + COLUMNS < k->length ? at + COLUMNS : 0)
        read_value_units(k->values + at * position_bytes, value_units + i);
    const scale_ring value_scales = {value_units, 0, SPAN};
    EACH_QUERY_TILE(tile, first, rows, tiles)
        for (int query = first; query < first + rows; query++) {
            const range in_span = {seen[query].begin - base, seen[query].end - base};
            float *own_weights = weights + query * stride;
            drip(meanwhile, 4);
            soften_for_integers(own_weights, in_span, blocks * BLOCK, sinks[query], value_scales, out[query]);
            units[query] = unit_of_weights(own_weights, blocks);
            encode_int16_row(own_weights, blocks, units[query], codes[tile] + (query - first) * BLOCK);
        }

    const prefetch_split of_values = split_prefetches(blocks * BLOCK * position_bytes, tiles.count);
    const int64_t before_wrap = least(blocks, (k->length - base_at) / BLOCK);
    const char *next_span = k->keys + 2 * (base_at + count) * head_dim;
    for (int64_t d = 0; d < head_dim; d += COLUMNS) {
        const char *panel = k->values + 2 * d * k->length;
        const char *values = panel + base_at * position_bytes;
        const char *next_values = d + COLUMNS < head_dim ? values + k->length * position_bytes : next_span;
        drip(meanwhile, 4);
        EACH_QUERY_TILE(tile, query, rows, tiles) {
            const prefetch_stream coming = part_of_prefetches(next_values, of_values, tile);
            add_int16_products(rows, values, codes[tile], before_wrap, coming, zero_sums, sums);
            if (before_wrap < blocks)
                add_int16_products(rows, panel, codes[tile] + before_wrap * TILE_BLOCK_CODES, blocks - before_wrap,
                                   coming, sums, sums);
            for (int r = 0; r < rows; r++)
                BOTH
                    store(out[query + r]->sums + d + h * LANES, as_floats(sums[r][h]) * units[query + r]);
        }
    }
}
