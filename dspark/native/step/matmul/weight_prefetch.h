/* Tunes how the quantised matmul kernels prefetch their weights. With few rows they are bound by memory bandwidth, so
 * the distance and the spacing of the prefetches decide their speed. No result depends on this file.
 *
 * ROWS (tokens), LAYOUT (the weights' format) and INT8 (int8 activations) are the kernel's compile-time constants.
 */
#ifndef DSPARK_STEP_MATMUL_WEIGHT_PREFETCH_H
#define DSPARK_STEP_MATMUL_WEIGHT_PREFETCH_H

#include "../common.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../step.h"
#include "weight_layout.h"

/* A third value of INT8, besides 0 and 1: int8 activations without `pace_prefetches`, for weights in the cache. */
#define INT8_CACHED 2

/* Insert NOPs where a kernel has too little work between its prefetches. AMD's Zen 3 reads memory a sixth faster with
 * about 25 instructions per cache line than with 8. It seems to drop prefetches that follow each other too closely. */
INLINE void pace_prefetches(const int ROWS, const int LAYOUT, const int INT8)
{
#if defined(STEP_X86) && LANES == 8
    int pauses = 0;
    if (INT8 == 1 && LAYOUT == FORMAT_Q8_0)
        pauses = 3 - ROWS;
    if (INT8 == 1 && LAYOUT == FORMAT_Q4_0)
        pauses = 2 - ROWS;
    UNROLLED for (int i = 0; i < pauses; i++)
        __asm__ volatile(".rept 8; nop; .endr");
#endif
    (void)ROWS, (void)LAYOUT, (void)INT8;
}

/* Return how many bytes ahead to prefetch. A memory-bound kernel is faster with fewer lines in flight. On Zen 3, one
 * row of Q8_0 takes a tenth less time with half the distance, and three or four rows gain a percent. */
INLINE int prefetch_distance(const int ROWS, const int LAYOUT, const int INT8)
{
#if defined(STEP_X86) && LANES == 8
    if (INT8 && ROWS <= 2)
        return PREFETCH_DISTANCE / 2;
    if (INT8 && ROWS <= 5 && LAYOUT == FORMAT_Q8_0)
        return PREFETCH_DISTANCE / 8 * 5;
#endif
    (void)ROWS, (void)LAYOUT, (void)INT8;
    return PREFETCH_DISTANCE;
}

INLINE int block_cache_lines(const int LAYOUT)
{
    return (block_bytes(LAYOUT) * PANEL_COLUMNS + CACHE_LINE_BYTES - 1) / CACHE_LINE_BYTES;
}

/* Prefetch the first lines of a later page into the L2 cache, which starts the hardware prefetcher there. Otherwise it
 * would begin anew at every page, while the kernel waits. A core of a Skylake Xeon reads 6 % faster with this.
 *
 * The prefetches advance at an eighth of the kernel's speed, so they cover 512 bytes of each page. They are skipped
 * with TILE_ROWS rows, which are compute-bound, and with AVX2, because Zen 3 is faster with fewer prefetches. */
INLINE void prefetch_later_page(const int ROWS, const int LAYOUT, const char *block, int line)
{
#if defined(STEP_X86) && LANES == 16
    enum { PAGE_BYTES = 4096, SLOWDOWN = 8 };
    const uintptr_t offset_in_page = (uintptr_t)block % PAGE_BYTES;
    const uintptr_t later_page = (uintptr_t)block - offset_in_page + 2 * PAGE_BYTES;
    if (ROWS < TILE_ROWS && line < ceil_div(block_cache_lines(LAYOUT), SLOWDOWN))
        prefetch_to_l2((const char *)(later_page + offset_in_page / SLOWDOWN) + line * CACHE_LINE_BYTES);
#endif
    (void)ROWS, (void)LAYOUT, (void)block, (void)line;
}

/* Issue the prefetches for one `group` of inputs in a block. Spreading them out is 1 % faster than bursts. */
INLINE void prefetch_for_group(const int ROWS, const int LAYOUT, const int INT8, const char *block, int group)
{
    const int groups = BLOCK / group_size(INT8);
    const int first_line = group * block_cache_lines(LAYOUT) / groups;
    if (group % 2 == 0)
        prefetch_later_page(ROWS, LAYOUT, block, /*line=*/group / 2);
    UNROLLED for (int i = 0; i <= block_cache_lines(LAYOUT) / groups; i++)
        if (first_line + i < (group + 1) * block_cache_lines(LAYOUT) / groups) {
            prefetch(block + prefetch_distance(ROWS, LAYOUT, INT8) + (first_line + i) * CACHE_LINE_BYTES,
                     CACHE_LINE_BYTES);
            pace_prefetches(ROWS, LAYOUT, INT8);
        }
}

#endif
