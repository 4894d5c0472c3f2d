/* Hints that keep memory busy. None of them reads or writes, so an address may lie outside what is mapped. */
#include "simd.h"

INLINE void fetch(const char *from, const int bytes)
{
    UNROLLED for (int i = 0; i < bytes; i += 64)
        __builtin_prefetch(from + i);
}

/* Lines that a product's results go to are in memory, or with another core. Asked for now, they come while it runs.
 * On x86 this is `prfchw`, which a processor with AVX2 either has or ignores. */
INLINE void fetch_to_write(const void *to, int64_t count, int64_t apart)
{
    for (int64_t i = 0; i < count; i++)
        __builtin_prefetch((const char *)to + i * apart, 1);
}

/* The next product's weights, to be fetched bit by bit during work that needs no memory: norms and attention, which
 * grow with the rows. Only a third of them is taken, so that the product still has something to read as it computes. */
typedef struct {
    const char *next, *end;
} trickle;

enum { TRICKLE_RUN = 256, TRICKLE_STRIDE = 768, TRICKLE_REACH = 384 << 10 };

INLINE trickle trickle_from(const char *weights) { return (trickle){weights, weights + TRICKLE_REACH}; }

/* `t` may be NULL. */
INLINE void drip(trickle *t, const int runs)
{
    if (!t || t->next >= t->end)
        return;
    UNROLLED for (int run = 0; run < runs; run++, t->next += TRICKLE_STRIDE) UNROLLED
        for (int i = 0; i < TRICKLE_RUN; i += 64)
            __builtin_prefetch(t->next + i, 0, 2);
}
