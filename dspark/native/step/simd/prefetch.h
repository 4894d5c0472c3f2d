/* Software prefetching, in cache lines of 64 bytes. A prefetch never faults, so callers may run past their arrays. */
#ifndef DSPARK_STEP_SIMD_PREFETCH_H
#define DSPARK_STEP_SIMD_PREFETCH_H

#include "../common.h"
#include "simd.h"

INLINE void prefetch(const char *src, const int bytes)
{
    UNROLLED for (int i = 0; i < bytes; i += CACHE_LINE_BYTES)
        __builtin_prefetch(src + i);
}

/* Prefetch one cache line that is needed later, without displacing anything from the L1 cache. */
INLINE void prefetch_to_l2(const char *src) { __builtin_prefetch(src, /*for_write=*/0, /*locality=*/2); }

/* Prefetch `count` cache lines for writing. A matmul's output lines are in memory or in another core's cache, and
 * arrive while it computes. On x86 this is PREFETCHW, which every CPU with AVX2 either has or ignores. */
INLINE void prefetch_for_write(const void *dst, int64_t count, int64_t stride_bytes)
{
    for (int64_t i = 0; i < count; i++)
        __builtin_prefetch((const char *)dst + i * stride_bytes, /*for_write=*/1);
}

/* A cursor that prefetches the next matmul's weights into the L2 cache during compute-bound work, such as norms and
 * attention. It fetches a *burst* of 256 out of every 768 bytes, so that the matmul still keeps the memory bus busy. */
typedef struct {
    const char *next, *end;
} weight_prefetcher;

enum { PREFETCH_BURST_BYTES = 256, PREFETCH_STRIDE_BYTES = 768, PREFETCH_WINDOW_BYTES = 384 << 10 };

INLINE weight_prefetcher start_prefetcher(const char *weights)
{
    return (weight_prefetcher){weights, weights + PREFETCH_WINDOW_BYTES};
}

/* Prefetch the next few bursts. `prefetcher` may be NULL. */
INLINE void prefetch_next(weight_prefetcher *prefetcher, const int bursts)
{
    if (!prefetcher || prefetcher->next >= prefetcher->end)
        return;
    UNROLLED for (int burst = 0; burst < bursts; burst++, prefetcher->next += PREFETCH_STRIDE_BYTES) {
        UNROLLED for (int i = 0; i < PREFETCH_BURST_BYTES; i += CACHE_LINE_BYTES)
            prefetch_to_l2(prefetcher->next + i);
    }
}

/* Kernels prefetch this many bytes ahead, because the hardware prefetcher stops at every 4 KiB page boundary. */
#define PREFETCH_DISTANCE 4096

#endif
