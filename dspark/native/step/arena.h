/* A bump allocator over the scratch memory that Python provides, so that a forward pass never calls malloc. */
#ifndef DSPARK_STEP_ARENA_H
#define DSPARK_STEP_ARENA_H

#include "common.h"

/* With a NULL `base`, an arena only counts bytes. Allocation never fails, so the caller must check `used`. */
typedef struct {
    char *base;
    size_t used;
} arena;

static void *arena_alloc(arena *scratch, int64_t bytes)
{
    void *memory = scratch->base ? scratch->base + scratch->used : NULL;
    /* A spare cache line separates the buffers, so that prefetching past one does not take a line of the next. */
    scratch->used += (size_t)round_up(bytes, CACHE_LINE_BYTES) + CACHE_LINE_BYTES;
    return memory;
}

#define ALLOC_ARRAY(scratch, count, type) ((type *)arena_alloc(scratch, (count) * (int64_t)sizeof(type)))

#endif
