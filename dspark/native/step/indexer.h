/* The indexer of block-sparse attention, which selects the blocks of positions that each row attends to.
 *
 * It projects a layer's input to a few queries and one raw key. A complete block has a key, which is the mean of its
 * raw keys, normed, and rotated like its first position. A block's score is the sum over the queries of their positive
 * products with that key. A row selects the blocks with the highest scores, and of equal ones the earlier.
 *
 * The cache holds the raw key of every position, so a sequence can be rolled back or cut inside a block. Whichever row
 * completes a block writes its key.
 */
#include "all_reduce.h"

/* The blocks of one piece of work. Their keys stay in the L1 cache while all rows of a batch are scored. */
#define SCORED_BLOCKS 48
/* The queries and the keys whose products are summed in registers at once. */
#define QUERY_TILE 4
#define KEY_TILE 3
_Static_assert(SCORED_BLOCKS % KEY_TILE == 0, "a tile must not write the scores of another piece");

/* Multiply KEY_TILE keys in the format F with the first QUERY_TILE of `query_count` queries. If there are fewer, the
 * last one fills the tile. A product's bits do not depend on its place in the tile. */
INLINE void multiply_keys(const int F, const char *const keys[KEY_TILE], const float *queries, int64_t query_count,
                          int64_t head_dim, float products[QUERY_TILE][KEY_TILE])
{
    floats sums[QUERY_TILE][KEY_TILE] = {{{0}}};
    for (int64_t i = 0; i < head_dim; i += LANES) {
        floats key[KEY_TILE];
        UNROLLED for (int k = 0; k < KEY_TILE; k++)
            key[k] = float_weights(F, keys[k] + i * float_bytes(F), 0, 0);
        UNROLLED for (int q = 0; q < QUERY_TILE; q++) {
            floats query = load(queries + least(q, query_count - 1) * head_dim + i);
            KEEP(query);
            UNROLLED for (int k = 0; k < KEY_TILE; k++)
                sums[q][k] = fused(key[k], query, sums[q][k]);
        }
    }
    UNROLLED for (int q = 0; q < QUERY_TILE; q++) {
        UNROLLED for (int k = 0; k < KEY_TILE; k++)
            products[q][k] = sum_of(sums[q][k]);
    }
}

/* The number of blocks that are complete at a row, including one that it completes. */
INLINE int64_t complete_blocks(const member *me, int64_t row)
{
    return (me->places[row].position + 1) / me->net->sparse.block_positions;
}

/* Whether a row has more complete blocks than it may attend to. */
INLINE int drops_blocks(const member *me, int64_t row)
{
    return complete_blocks(me, row) > me->net->sparse.selected_blocks;
}

/* Return the most complete blocks among those of these rows that drop any, or 0. */
static int64_t blocks_to_score(const member *me, range rows)
{
    int64_t blocks = 0;
    for (int64_t row = rows.begin; row < rows.end; row++)
        if (drops_blocks(me, row))
            blocks = greater(blocks, complete_blocks(me, row));
    return blocks;
}

/* The indexer's keys are never kept in 8 bits, which would select other blocks. */
INLINE int index_format(const member *me) { return me->cache->number_bytes == 4 ? FORMAT_F32 : FORMAT_F16; }

/* Return a key of the layer at hand, in an array with `count` keys for each slot and layer. */
INLINE char *index_key_at(const member *me, char *all_keys, int64_t count, int64_t slot, int64_t number)
{
    const sparse_sizes *sizes = &me->net->sparse;
    const int64_t layer_index = slot * sizes->layers + me->net->layers[me->layer].indexer.number;
    return all_keys + (layer_index * count + number) * sizes->head_dim * float_bytes(index_format(me));
}

INLINE char *raw_key_at(const member *me, int64_t slot, int64_t position)
{
    return index_key_at(me, me->cache->raw_index_keys, me->cache->length, slot, position);
}

INLINE char *block_key_at(const member *me, int64_t slot, int64_t block)
{
    return index_key_at(me, me->cache->block_keys, me->cache->length / me->net->sparse.block_positions, slot, block);
}

/* Keep the raw keys, and compute the queries if any row needs them. */
static void project_index(const member *me)
{
    const indexer *index = &me->net->layers[me->layer].indexer;
    const int64_t key_width = index->k.outputs, query_width = me->selection.needs_queries ? index->q.outputs : 0;
    const int64_t own = share_of(me, key_width + query_width, COLUMNS).begin;
    const activations normed =
        normed_rows(me, own < key_width ? panel_at(&index->k, own) : panel_at(&index->q, own - key_width));
    const int format = index_format(me);
    EACH_TILE(column, row, rows, key_width + query_width, COLUMNS, me->pass->rows, me->net->hidden) {
        const int is_key = column < key_width;
        const int64_t output = is_key ? column : column - key_width;
        tile_sums y;
        panel_product(is_key ? &index->k : &index->q, output, &normed, row, (int)rows, y);
        for (int r = 0; r < rows; r++) {
            const place to = me->places[row + r];
            if (is_key)
                compress(format, (const float *)y[r], COLUMNS, NULL, 0,
                         raw_key_at(me, to.slot, to.position) + output * float_bytes(format));
            else
                memcpy(me->selection.queries + (row + r) * query_width + output, y[r], sizeof y[r]);
        }
    }
}

/* Return the angles of the first position in a row's block, which may belong to an earlier pass. */
INLINE angles angles_of_block(const member *me, const layer *at, int64_t row)
{
    const image_inputs *images = me->pass->images;
    if (images && images->block_cosine)
        return (angles){images->block_cosine + row * at->rotated, images->block_sine + row * at->rotated, at->rotated};
    const int64_t position = me->places[row].position;
    return angles_of_position(at, position - position % me->net->sparse.block_positions);
}

/* Write the key of the block that this row completes. */
static void keep_block_key(const member *me, int64_t row)
{
    const layer *at = me->net->layers + me->layer;
    const sparse_sizes *sizes = &me->net->sparse;
    const int64_t slot = me->places[row].slot, block = complete_blocks(me, row) - 1;
    const int format = index_format(me);
    _Alignas(64) float key[LARGEST_HEAD];
    for (int64_t i = 0; i < sizes->head_dim; i += LANES) {
        floats sum = {0};
        for (int64_t within = 0; within < sizes->block_positions; within++) {
            const char *raw = raw_key_at(me, slot, block * sizes->block_positions + within);
            sum += format == FORMAT_F32 ? load(raw + 4 * i) : from_half(raw + 2 * i);
        }
        store(key + i, sum / (float)sizes->block_positions);
    }
    rms_norm(key, at->indexer.k_norm, sizes->head_dim, (float)me->net->epsilon, key);
    const angles rotation = angles_of_block(me, at, row);
    rotate(&rotation, 0, key, sizes->head_dim, 1, key);
    compress(format, key, sizes->head_dim, NULL, 0, block_key_at(me, slot, block));
}

/* Norm and rotate the queries, and write the keys of the blocks that the pass completes. */
static void finish_index(const member *me)
{
    const layer *at = me->net->layers + me->layer;
    const sparse_sizes *sizes = &me->net->sparse;
    EACH_PASS_ROW(row) {
        if ((me->places[row].position + 1) % sizes->block_positions == 0)
            keep_block_key(me, row);
        const angles rotation = angles_of_row(me, at, row);
        for (int64_t head = 0; me->selection.needs_queries && head < sizes->heads; head++) {
            float *query = me->selection.queries + (row * sizes->heads + head) * sizes->head_dim;
            rms_norm(query, at->indexer.q_norm, sizes->head_dim, (float)me->net->epsilon, query);
            rotate(&rotation, 0, query, sizes->head_dim, 1, query);
        }
    }
}

INLINE float *block_scores_of(const member *me, int64_t row)
{
    return me->selection.scores + (row - me->selection.rows.begin) * me->selection.score_stride;
}

/* Write a row's scores of these blocks. The last block fills the last tile, for which the scores have room. */
INLINE void score_row(const int F, const member *me, int64_t row, range blocks)
{
    const int64_t heads = me->net->sparse.heads, head_dim = me->net->sparse.head_dim;
    const int64_t key_bytes = head_dim * float_bytes(F);
    const char *block_keys = block_key_at(me, me->places[row].slot, 0);
    const float *queries = me->selection.queries + row * heads * head_dim;
    for (int64_t first = blocks.begin; first < blocks.end; first += KEY_TILE) {
        const char *keys[KEY_TILE];
        UNROLLED for (int k = 0; k < KEY_TILE; k++)
            keys[k] = block_keys + least(first + k, blocks.end - 1) * key_bytes;
        for (int64_t offset = 0; offset < KEY_TILE * key_bytes; offset += 64)
            __builtin_prefetch(keys[0] + AHEAD + offset);
        float scores[KEY_TILE] = {0};
        for (int64_t head = 0; head < heads; head += QUERY_TILE) {
            float products[QUERY_TILE][KEY_TILE];
            multiply_keys(F, keys, queries + head * head_dim, heads - head, head_dim, products);
            for (int q = 0; q < least(QUERY_TILE, heads - head); q++) {
                UNROLLED for (int k = 0; k < KEY_TILE; k++)
                    scores[k] += (products[q][k] + fabsf(products[q][k])) / 2; /* max(0, x), without a branch */
            }
        }
        memcpy(block_scores_of(me, row) + first, scores, sizeof scores);
    }
}

static void score_blocks(const member *me)
{
    const range rows = me->selection.rows;
    EACH_OF(first, blocks_to_score(me, rows), SCORED_BLOCKS, ANY_RUN)
        for (int64_t row = rows.begin; row < rows.end; row++) {
            if (!drops_blocks(me, row))
                continue;
            const range blocks = {first, least(first + SCORED_BLOCKS, complete_blocks(me, row))};
            index_format(me) == FORMAT_F32 ? score_row(FORMAT_F32, me, row, blocks)
                                           : score_row(FORMAT_F16, me, row, blocks);
        }
}

/* Scores are never negative, so their bits are ordered as they are. Without the sign, that order includes any NaN. */
#define WITHOUT_SIGN 0x7fffffff

INLINE int32_t score_bits(const float *score)
{
    int32_t bits;
    memcpy(&bits, score, sizeof bits);
    return bits & WITHOUT_SIGN;
}

/* Count the scores whose bits are greater than `bound`, which is not negative. Zeros follow them up to a whole panel.
 */
static int64_t count_above(const float *scores, int64_t count, int32_t bound)
{
    ints counts[2] = {{0}};
    for (int64_t i = 0; i < count; i += COLUMNS)
        BOTH
            counts[h] -= ((ints)load(scores + i + h * LANES) & WITHOUT_SIGN) > bound; /* true is -1 */
    int64_t total = 0;
    for (int lane = 0; lane < LANES; lane++)
        total += counts[0][lane] + counts[1][lane];
    return total;
}

/* Write the numbers of the `wanted` highest of `count` scores in ascending order. Of equal scores, the first win.
 *
 * A bisection finds the lowest bound that at most `wanted` scores exceed. Each of its steps compares whole vectors,
 * which is quicker than a heap or a histogram. */
static void select_highest(float *scores, int64_t count, int64_t wanted, int32_t *selected)
{
    memset(scores + count, 0, (size_t)(up(count, COLUMNS) - count) * 4);
    int32_t low = 0, bound = WITHOUT_SIGN;
    int64_t above_bound = 0;
    while (low < bound && above_bound < wanted) {
        const int32_t middle = low + (bound - low) / 2;
        const int64_t above_middle = count_above(scores, count, middle);
        if (above_middle > wanted) {
            low = middle + 1;
        } else {
            bound = middle;
            above_bound = above_middle;
        }
    }
    int64_t ties_left = wanted - above_bound;
    for (int64_t block = 0, found = 0; found < wanted; block++) {
        const int32_t bits = score_bits(scores + block);
        selected[found] = (int32_t)block; /* written always and kept sometimes, since a branch could not be predicted */
        found += bits > bound;
        if (bits == bound && ties_left) {
            ties_left--;
            found++;
        }
    }
}

static void select_blocks(const member *me)
{
    const range rows = me->selection.rows;
    const int64_t wanted = me->net->sparse.selected_blocks;
    EACH_OF(offset, rows.end - rows.begin, 1, 1) {
        const int64_t row = rows.begin + offset;
        if (drops_blocks(me, row))
            select_highest(block_scores_of(me, row), complete_blocks(me, row), wanted,
                           me->selection.blocks + row * wanted);
    }
}

/* Keep the indexer's keys, and unless `keys_only`, select the blocks of every row that drops any. */
static void run_indexer(member *team, const layer *at, int keys_only)
{
    const sparse_sizes *sizes = &team->net->sparse;
    const int64_t all_rows = team->pass->rows;
    team->selection.needs_queries = !keys_only && blocks_to_score(team, (range){0, all_rows});
    normalise(team, (norming){at->input_norm, all_rows, .readers = {&at->indexer.k, &at->indexer.q}});
    run(team, project_index, for_matrix(team, team->selection.needs_queries ? &at->indexer.q : &at->indexer.k));
    run_light(team, finish_index);
    for (int64_t first = 0; team->selection.needs_queries && first < all_rows; first += SELECTING_ROWS) {
        const int64_t rows = least(SELECTING_ROWS, all_rows - first);
        team->selection.rows = (range){first, first + rows};
        const int64_t blocks = blocks_to_score(team, team->selection.rows);
        if (!blocks)
            continue;
        run(team, score_blocks, members_for(team->threads, 2 * rows * blocks * sizes->head_dim));
        run(team, select_blocks, (int)least(team->threads, rows));
    }
}
