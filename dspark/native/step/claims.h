/* Who does which piece of a stage. Every member has a share of the pieces, which it claims run by run from the front,
 * so that it reads weights in one stream. Then it helps from the back of every share that has some left. No piece is
 * reserved, and no result may depend on who computes it.
 */
#include <stdatomic.h>

#include "int16_attention.h"

/* So many members cost a stage next to nothing, and find each other's shares quickest by looking at all of them. */
#define FEW_MEMBERS 4
/* A further member must have this much to read, or as much work: some microseconds, which outweigh its coming. */
#define SHARE_BYTES (64 << 10)

INLINE int members_for(int threads, int64_t bytes)
{
    return (int)least(threads, greater(FEW_MEMBERS, bytes / SHARE_BYTES));
}

/* Computing four rows takes about as long as reading the weights. */
INLINE int members_of_product(int threads, const matrix *m, int64_t rows)
{
    return members_for(threads, m->outputs * m->column_bytes * (up(rows, 4) / 4));
}

/* A share's word has a stamp, and how many pieces are gone from its back and its front. With the stamp of an earlier
 * stage it counts as untouched, so nobody has to clear it between two stages. */
enum { COUNT_BITS = 28, STAMPS = 255 };

typedef struct {
    _Alignas(64) _Atomic uint64_t word;
} claim;

typedef struct {
    uint64_t stamp;          /* of the stage at hand, from 1 on */
    claim *claims;           /* [threads, 2]: stages take turns, so that an owner can fetch its next line in peace */
    _Atomic uint64_t *spent; /* with more than FEW_MEMBERS, a bit for each share that has nothing left */
} board;

static board take_board(arena *a, int threads)
{
    board b = {STAMPS, .claims = take(a, 2 * threads * (int64_t)sizeof(claim))};
    b.spent = take(a, up(threads, 64) / 8);
    return b;
}

/* By the caller, before each stage. */
static void open_stage(board *b, int threads, int members)
{
    if (b->stamp++ == STAMPS) {
        memset(b->claims, 0, 2 * (size_t)threads * sizeof(claim));
        b->stamp = 1;
    }
    if (members > FEW_MEMBERS)
        memset((void *)b->spent, 0, (size_t)up(members, 64) / 8);
}

INLINE _Atomic uint64_t *word_of(const board *b, int owner, uint64_t stamp)
{
    return &b->claims[2 * owner + (int)(stamp % 2)].word;
}

/* Up to `most` of the `count` pieces of a share; none if all are gone. Runs shrink with what is left: claims are few,
 * because each waits for all stores before it, and yet a slow member never holds much. */
static range claim_run(const board *b, int members, int owner, int helping, int64_t count, int64_t most)
{
    _Atomic uint64_t *const word = word_of(b, owner, b->stamp);
    const uint64_t untouched = b->stamp << 2 * COUNT_BITS, mask = (1 << COUNT_BITS) - 1;
    uint64_t seen = atomic_load_explicit(word, memory_order_relaxed), gone;
    int64_t front, left, run;
    do {
        gone = seen >> 2 * COUNT_BITS == b->stamp ? seen : untouched;
        front = (int64_t)(gone & mask), left = count - front - (int64_t)(gone >> COUNT_BITS & mask);
        run = least(least(left, most), greater(1, helping ? left / (members + 1) : left / 3));
    } while (run && !atomic_compare_exchange_weak_explicit(word, &seen, gone + ((uint64_t)run << helping * COUNT_BITS),
                                                           memory_order_relaxed, memory_order_relaxed));
    if (members > FEW_MEMBERS && run == left && (run || !count))
        atomic_fetch_or_explicit(b->spent + owner / 64, 1ull << owner % 64, memory_order_relaxed);
    front += helping ? left - run : 0;
    return (range){front, front + run};
}

INLINE int owner_at(int members, int number, int ahead)
{
    return number + ahead - (number + ahead < members ? 0 : members);
}

/* How far behind member `number` the next share lies that may have pieces left, from `ahead` on. There is none if that
 * is `members` or more. */
static int next_open(const board *b, int members, int number, int ahead)
{
    for (int skipped = members > FEW_MEMBERS; skipped && ahead < members; ahead += skipped) {
        const int owner = owner_at(members, number, ahead);
        const uint64_t open = ~atomic_load_explicit(b->spent + owner / 64, memory_order_relaxed) >> owner % 64;
        skipped = open ? __builtin_ctzll(open) : 64 - owner % 64;
    }
    return ahead;
}
