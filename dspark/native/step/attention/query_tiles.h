/* Divides a batch of queries into tiles for the attention kernels.
 *
 * Queries that use the same KV head, whether from grouped heads or from several tokens, form a *query batch*. All its
 * tiles are multiplied with a panel of keys or values while that is in the L1 cache, so the batch reads the KV cache
 * only once.
 *
 * A *tile* is up to TILE_ROWS queries that are multiplied at once. A *panel* is PANEL_COLUMNS positions of the keys or
 * dimensions of the values, with one per SIMD lane.
 */
#ifndef DSPARK_STEP_ATTENTION_QUERY_TILES_H
#define DSPARK_STEP_ATTENTION_QUERY_TILES_H

#include "../common.h"
#include "../simd/simd.h"
#include "kv_cache.h"

#define MAX_QUERY_TILES 4
#define MAX_QUERY_BATCH (MAX_QUERY_TILES * TILE_ROWS)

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

/* A cursor with which a kernel prefetches. It advances by `step_bytes` in each step of the kernel's inner loop. */
typedef struct {
    const char *next;
    int64_t step_bytes;
} prefetch_stream;

/* Each tile prefetches its own part of a later panel, so that the memory bus is busy during all tiles. */
typedef struct {
    int64_t part_bytes, step_bytes;
} prefetch_plan;

/* Divide a panel's prefetches among the tiles. A kernel's step reads four bytes per column, in int8 and in int16. */
INLINE prefetch_plan plan_prefetches(int64_t panel_bytes, int tile_count)
{
    return (prefetch_plan){panel_bytes / tile_count, (INT8_GROUP * PANEL_COLUMNS + tile_count - 1) / tile_count};
}

INLINE prefetch_stream prefetch_stream_of_tile(const char *panel, prefetch_plan plan, int tile)
{
    return (prefetch_stream){panel + tile * plan.part_bytes, plan.step_bytes};
}

#endif
