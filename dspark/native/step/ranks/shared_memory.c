/* All-reduce and all-gather between the tensor-parallel processes of one host, through shared memory.
 * dspark/parallel/shared_memory.py maps the memory and calls these functions.
 *
 * Each rank writes only its own mailbox, and reads those of all ranks. To *post* is to fill a buffer of the mailbox and
 * raise its counter. There are two buffers: a rank that begins post n + 2 has seen every rank's post n + 1, so nobody
 * still reads post n. All ranks add in rank order, and so get bit-identical sums.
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

#include "../common.h"
#include "../threads/spin_wait.h"

/* The size of each of a mailbox's two buffers. A longer message is sent in several chunks. */
#define BUFFER_BYTES (128 << 10)
/* A sleeping rank wakes this often to check whether its group has ended. */
#define SLEEP_NS 20000000
/* One iteration of a wait counts at most this much towards the timeout. It is many times the longest sleep. */
#define MAX_ITERATION_NS 1000000000
/* A rank tries to move to a free core at most this often, because each move takes several system calls. */
#define MIGRATION_INTERVAL_NS 2000000

/* The values of `status`. */
enum {
    RUNNING,   /* Nothing has gone wrong. */
    ENDED,     /* Python has closed the group. */
    TIMED_OUT, /* A rank did not post within `timeout_ns`. */
    DIVERGED,  /* Two ranks made different collective calls. */
};

/* The description of a collective call, which must be equal on all ranks. */
typedef struct {
    int64_t step, bytes, is_sum;
} call_signature;

typedef struct {
    _Alignas(128) _Atomic uint32_t posted; /* the number of posts so far, and the futex on which others sleep */
    _Atomic int sleepers;                  /* the number of ranks that sleep on it */
    _Atomic int core;                      /* the CPU on which the owner last ran */
    call_signature calls[2];
    _Alignas(128) float buffers[2][BUFFER_BYTES / 4];
} mailbox;

/* One rank's private handle of the group. step_library.py mirrors it. */
typedef struct {
    mailbox *boxes;
    int64_t rank, size;
    int64_t timeout_ns;     /* the longest time to wait for another rank */
    int64_t step;           /* the caller's step number, which becomes part of each `call_signature` */
    _Atomic int64_t status; /* Another thread may set this to ENDED. */
    int64_t at_fault;       /* the rank that timed out or diverged */
    int64_t moved_ns;       /* the time of the last `migrate_to_free_core` */
} exchange;

#ifdef __linux__
static int current_core(void) { return sched_getcpu(); }
static void wake(mailbox *box) { syscall(SYS_futex, &box->posted, FUTEX_WAKE, INT_MAX, NULL, NULL, 0); }
static void sleep_until_post(mailbox *box, uint32_t post_count)
{
    syscall(SYS_futex, &box->posted, FUTEX_WAIT, post_count, &(struct timespec){0, SLEEP_NS}, NULL, 0);
}

/* Move this rank to a core that no rank uses, and then restore its affinity. Linux wakes a rank on its waker's core,
 * where the two would take turns while another core is idle. */
static void migrate_to_free_core(exchange *group)
{
    cpu_set_t allowed, vacant;
    if (now_ns() - group->moved_ns < MIGRATION_INTERVAL_NS || sched_getaffinity(0, sizeof allowed, &allowed))
        return;
    vacant = allowed;
    for (int64_t rank = 0; rank < group->size; rank++)
        CPU_CLR(group->boxes[rank].core, &vacant);
    if (CPU_COUNT(&vacant) && !sched_setaffinity(0, sizeof vacant, &vacant))
        sched_setaffinity(0, sizeof allowed, &allowed);
    group->boxes[group->rank].core = current_core();
    group->moved_ns = now_ns();
}
#else
static int current_core(void) { return -1; }
static void wake(mailbox *box) { (void)box; }
static void sleep_until_post(mailbox *box, uint32_t post_count)
{
    (void)box, (void)post_count;
    /* Without a futex, a sleeping rank polls every 50 microseconds. */
    nanosleep(&(struct timespec){0, 50000}, NULL);
}
static void migrate_to_free_core(exchange *group) { (void)group; }
#endif

/* Wait until `rank` has made more than `post_count` posts, and return a status. */
static int wait_for_post(exchange *group, int64_t rank, uint32_t post_count)
{
    mailbox *box = group->boxes + rank;
    const int core = current_core();
    /* Of two ranks on one core, only the higher rank moves. Otherwise both could move to the same free core. */
    if (rank < group->rank && box->core == core)
        migrate_to_free_core(group);
    const int64_t start_ns = now_ns();
    /* Spinning on the core that the other rank needs would only delay it. */
    const int64_t spin_ns = core >= 0 && box->core == current_core() ? 0 : SPIN_NS;
    int64_t waited_ns = 0;
    for (int64_t previous_ns = start_ns; box->posted == post_count;) {
        /* After a long iteration, this process was itself stopped, as by Ctrl-Z. That is not the other rank's delay. */
        const int64_t iteration_ns = now_ns() - previous_ns;
        previous_ns += iteration_ns;
        waited_ns += iteration_ns < MAX_ITERATION_NS ? iteration_ns : MAX_ITERATION_NS;
        if (waited_ns < spin_ns) {
            CPU_RELAX();
            continue;
        }
        if (group->status || waited_ns > group->timeout_ns)
            return group->status ? ENDED : TIMED_OUT;
        box->sleepers++;
        sleep_until_post(box, post_count);
        box->sleepers--;
    }
    return RUNNING;
}

/* Post a chunk and wait for those of all ranks. Return the index of their buffer, or -1 with the reason in `status`. */
static int post_and_wait(exchange *group, call_signature signature, const void *chunk, int64_t bytes)
{
    mailbox *own_box = group->boxes + group->rank;
    const uint32_t post_count = own_box->posted;
    const uint32_t buffer_index = post_count % 2;
    if (group->status)
        return -1;
    memcpy(own_box->buffers[buffer_index], chunk, (size_t)bytes);
    own_box->calls[buffer_index] = signature;
    own_box->core = current_core();
    own_box->posted = post_count + 1;
    if (own_box->sleepers)
        wake(own_box);
    for (int64_t rank = 0; rank < group->size; rank++) {
        const int status = rank == group->rank ? RUNNING : wait_for_post(group, rank, post_count);
        if (status || memcmp(group->boxes[rank].calls + buffer_index, &signature, sizeof signature)) {
            group->at_fault = rank;
            group->status = status ? status : DIVERGED;
            return -1;
        }
    }
    return (int)buffer_index;
}

static void add_arrays(float *out, const float *a, const float *b, int64_t count)
{
    typedef float f32x4 __attribute__((vector_size(16), aligned(4), may_alias));
    int64_t i = 0;
    for (; i + 4 <= count; i += 4)
        *(f32x4 *)(out + i) = *(const f32x4 *)(a + i) + *(const f32x4 *)(b + i);
    for (; i < count; i++)
        out[i] = a[i] + b[i];
}

/* Return the size of the shared memory that a group needs. */
EXPORT int64_t dspark_exchange_bytes(int64_t ranks) { return ranks * (int64_t)sizeof(mailbox); }

/* Replace `values` by their sum over all ranks. Return 0, or 1 with the reason in `status`. */
EXPORT int dspark_exchange_sum(exchange *group, float *values, int64_t count)
{
    for (int64_t first = 0; first < count; first += BUFFER_BYTES / 4) {
        const int64_t chunk_size = min_i64(BUFFER_BYTES / 4, count - first);
        const int buffer_index = post_and_wait(group, (call_signature){group->step, .bytes = 4 * count, .is_sum = 1},
                                               values + first, 4 * chunk_size);
        if (buffer_index < 0)
            return 1;
        for (int64_t rank = 1; rank < group->size; rank++)
            add_arrays(values + first, rank == 1 ? group->boxes[0].buffers[buffer_index] : values + first,
                       group->boxes[rank].buffers[buffer_index], chunk_size);
    }
    return 0;
}

/* All-gather `memory` [ranks, bytes] in place, as `rank_group.gather`. Return 0, or 1 with the reason in `status`. */
EXPORT int dspark_exchange_gather(void *context, void *memory, int64_t bytes)
{
    exchange *group = context;
    char *parts = memory;
    for (int64_t first = 0; first < bytes; first += BUFFER_BYTES) {
        const int64_t chunk_size = min_i64(BUFFER_BYTES, bytes - first);
        const int buffer_index = post_and_wait(group, (call_signature){group->step, bytes, .is_sum = 0},
                                               parts + group->rank * bytes + first, chunk_size);
        if (buffer_index < 0)
            return 1;
        for (int64_t rank = 0; rank < group->size; rank++)
            if (rank != group->rank)
                memcpy(parts + rank * bytes + first, group->boxes[rank].buffers[buffer_index], (size_t)chunk_size);
    }
    return 0;
}
