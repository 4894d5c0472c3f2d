/* Sum and all-gather between the ranks of one host, through memory that they share.
 *
 * Each rank writes only its own mailbox and reads all. A mailbox has two buffers that take turns: whoever begins
 * exchange n + 2 has seen everybody's n + 1, so nobody still reads n. Every rank adds in rank order and gets the same
 * bits.
 */
#define _GNU_SOURCE
#include <limits.h>
#include <sched.h>
#include <stdatomic.h>
#include <string.h>
#ifdef __linux__
#include <linux/futex.h>
#include <sys/syscall.h>
#include <unistd.h>
#endif

#include "step.h"
#include "waiting.h"

#define BUFFER_BYTES (128 << 10)
/* A sleeper wakes this often to see whether its group has ended. */
#define NAP_NS 20000000
#define MOVE_EVERY_NS 2000000

enum { DONE, ENDED, LATE, DIVERGED };

typedef struct {
    int64_t step, bytes, is_sum;
} call;

typedef struct {
    _Alignas(128) _Atomic uint32_t posted;
    _Atomic int sleepers, core;
    call calls[2];
    _Alignas(128) float buffers[2][BUFFER_BYTES / 4];
} mailbox;

/* One rank's own view; step_library.py repeats it. Another thread may set `status` to ENDED. */
typedef struct {
    mailbox *boxes;
    int64_t rank, size, deadline_ns, step;
    _Atomic int64_t status;
    int64_t at_fault, moved_ns;
} exchange;

#ifdef __linux__
static int own_core(void) { return sched_getcpu(); }
static void wake(mailbox *box) { syscall(SYS_futex, &box->posted, FUTEX_WAKE, INT_MAX, NULL, NULL, 0); }
static void nap(mailbox *box, uint32_t seen)
{
    syscall(SYS_futex, &box->posted, FUTEX_WAIT, seen, &(struct timespec){0, NAP_NS}, NULL, 0);
}

/* Linux wakes a rank on its waker's core, where the two would take turns beside an idle one. Nothing stays pinned. */
static void leave_taken_cores(exchange *e)
{
    cpu_set_t allowed, vacant;
    if (now_ns() - e->moved_ns < MOVE_EVERY_NS || sched_getaffinity(0, sizeof allowed, &allowed))
        return;
    vacant = allowed;
    for (int64_t rank = 0; rank < e->size; rank++)
        CPU_CLR(e->boxes[rank].core, &vacant);
    if (CPU_COUNT(&vacant) && !sched_setaffinity(0, sizeof vacant, &vacant))
        sched_setaffinity(0, sizeof allowed, &allowed);
    e->boxes[e->rank].core = own_core();
    e->moved_ns = now_ns();
}
#else
static int own_core(void) { return -1; }
static void wake(mailbox *box) { (void)box; }
static void nap(mailbox *box, uint32_t seen) { (void)box, (void)seen, nanosleep(&(struct timespec){0, 50000}, NULL); }
static void leave_taken_cores(exchange *e) { (void)e; }
#endif

/* Wait until `rank` has posted more than `before`. */
static int await_post(exchange *e, int64_t rank, uint32_t before)
{
    mailbox *box = e->boxes + rank;
    const int core = own_core();
    if (rank < e->rank && box->core == core)
        leave_taken_cores(e);
    const int64_t began = now_ns(), patience = core >= 0 && box->core == own_core() ? 0 : PATIENCE_NS;
    for (int64_t waited = 0; box->posted == before; waited = now_ns() - began) {
        if (waited < patience) {
            RELAX();
            continue;
        }
        if (e->status || waited > e->deadline_ns)
            return e->status ? ENDED : LATE;
        box->sleepers++;
        nap(box, before);
        box->sleepers--;
    }
    return DONE;
}

/* Post a piece and wait for everybody's. Returns the buffer that holds them, or -1 with the reason in `status`. */
static int meet(exchange *e, call made, const void *piece, int64_t bytes)
{
    mailbox *mine = e->boxes + e->rank;
    const uint32_t before = mine->posted, turn = before % 2;
    if (e->status)
        return -1;
    memcpy(mine->buffers[turn], piece, (size_t)bytes);
    mine->calls[turn] = made;
    mine->core = own_core();
    mine->posted = before + 1;
    if (mine->sleepers)
        wake(mine);
    for (int64_t rank = 0; rank < e->size; rank++) {
        const int status = rank == e->rank ? DONE : await_post(e, rank, before);
        if (status || memcmp(e->boxes[rank].calls + turn, &made, sizeof made)) {
            e->at_fault = rank, e->status = status ? status : DIVERGED;
            return -1;
        }
    }
    return (int)turn;
}

static void add(float *out, const float *a, const float *b, int64_t count)
{
    typedef float four __attribute__((vector_size(16), aligned(4), may_alias));
    int64_t i = 0;
    for (; i + 4 <= count; i += 4)
        *(four *)(out + i) = *(const four *)(a + i) + *(const four *)(b + i);
    for (; i < count; i++)
        out[i] = a[i] + b[i];
}

EXPORT int64_t dspark_exchange_bytes(int64_t ranks) { return ranks * (int64_t)sizeof(mailbox); }

/* Replace `values` by their sum over all ranks. Returns 0, or 1 with the reason in `status`. */
EXPORT int dspark_exchange_sum(exchange *e, float *values, int64_t count)
{
    for (int64_t first = 0; first < count; first += BUFFER_BYTES / 4) {
        const int64_t piece = least(BUFFER_BYTES / 4, count - first);
        const int turn = meet(e, (call){e->step, 4 * count, 1}, values + first, 4 * piece);
        if (turn < 0)
            return 1;
        for (int64_t rank = 1; rank < e->size; rank++)
            add(values + first, rank == 1 ? e->boxes[0].buffers[turn] : values + first, e->boxes[rank].buffers[turn],
                piece);
    }
    return 0;
}

/* The `gather` of a `rank_group`. Returns as the sum does. */
EXPORT int dspark_exchange_gather(void *context, void *memory, int64_t bytes)
{
    exchange *e = context;
    char *parts = memory;
    for (int64_t first = 0; first < bytes; first += BUFFER_BYTES) {
        const int64_t piece = least(BUFFER_BYTES, bytes - first);
        const int turn = meet(e, (call){e->step, bytes, 0}, parts + e->rank * bytes + first, piece);
        if (turn < 0)
            return 1;
        for (int64_t rank = 0; rank < e->size; rank++)
            if (rank != e->rank)
                memcpy(parts + rank * bytes + first, e->boxes[rank].buffers[turn], (size_t)piece);
    }
    return 0;
}
