/* Lock-free work stealing for the tasks of one parallel stage. stages/tasks.h builds the kernels' loops on it.
 *
 * Each thread has a queue, which is a contiguous range of task numbers. It claims its own tasks from the front, so that
 * it reads weights sequentially. Then it steals from the back of the other queues. Any thread may get any task, so no
 * result may depend on which thread computes it.
 */
#ifndef DSPARK_STEP_THREADS_WORK_STEALING_H
#define DSPARK_STEP_THREADS_WORK_STEALING_H

#include <stdatomic.h>
#include <string.h>

#include "../arena.h"
#include "../common.h"
#include "../step.h"

/* Any stage may use this many threads at almost no overhead. They find work fastest by checking every queue. */
#define FEW_THREADS 4
/* Each further thread must have this much to read. That takes a few microseconds, which outweighs its overhead. */
#define MIN_BYTES_PER_THREAD (64 << 10)

/* Return the thread count for a stage that reads `bytes`, or does as much work. */
INLINE int threads_for_bytes(int max_threads, int64_t bytes)
{
    return (int)min_i64(max_threads, max_i64(FEW_THREADS, bytes / MIN_BYTES_PER_THREAD));
}

/* Return the thread count for a matmul. Computing four rows takes about as long as reading the weights once. */
INLINE int threads_for_matmul_rows(int max_threads, const matrix *weight, int64_t rows)
{
    return threads_for_bytes(max_threads, weight->out_features * weight->column_bytes * ceil_div(rows, 4));
}

/* The state of a queue is one atomic word:
 *
 *   bits 63..56   bits 55..28                  bits 27..0
 *   epoch         tasks stolen from the back   tasks claimed from the front
 *
 * Each stage has a new epoch. A word with an older epoch counts as a full queue, so it need not be cleared. */
enum { COUNT_BITS = 28, LAST_EPOCH = 255 };

typedef struct {
    _Alignas(64) _Atomic uint64_t word;
} queue_state;

typedef struct {
    uint64_t epoch; /* the current stage's epoch, from 1 to LAST_EPOCH */
    /* [threads, 2]: stages alternate between two states, so a thread can prefetch its next one without contention */
    queue_state *states;
    _Atomic uint64_t *empty_bits; /* one bit for each empty queue, used only with more than FEW_THREADS */
} work_queues;

/* Allocate the queues. They start at LAST_EPOCH, so that the first reset clears their memory. */
static work_queues alloc_work_queues(arena *scratch, int max_threads)
{
    work_queues queues = {LAST_EPOCH, .states = arena_alloc(scratch, 2 * max_threads * (int64_t)sizeof(queue_state))};
    queues.empty_bits = arena_alloc(scratch, round_up(max_threads, 64) / 8);
    return queues;
}

/* Begin a new epoch, in which all queues are full. The calling thread does this before each stage. */
static void reset_work_queues(work_queues *queues, int max_threads, int thread_count)
{
    if (queues->epoch++ == LAST_EPOCH) {
        memset(queues->states, 0, 2 * (size_t)max_threads * sizeof(queue_state));
        queues->epoch = 1;
    }
    if (thread_count > FEW_THREADS)
        memset((void *)queues->empty_bits, 0, (size_t)round_up(thread_count, 64) / 8);
}

INLINE _Atomic uint64_t *queue_word(const work_queues *queues, int owner, uint64_t epoch)
{
    return &queues->states[2 * owner + (int)(epoch % 2)].word;
}

/* Claim up to `max_claim` tasks from the queue of `owner`, which began with `task_count`. Return their numbers within
 * that queue, or an empty range if none is left.
 *
 * A claim takes a fraction of what remains. So claims are rare, which matters because an atomic operation waits for all
 * earlier stores, and yet a slow thread never holds much work at the end. */
static range claim_tasks(const work_queues *queues, int thread_count, int owner, int is_stealing, int64_t task_count,
                         int64_t max_claim)
{
    _Atomic uint64_t *const word = queue_word(queues, owner, queues->epoch);
    const uint64_t full_state = queues->epoch << 2 * COUNT_BITS;
    const uint64_t mask = (1 << COUNT_BITS) - 1;
    uint64_t observed = atomic_load_explicit(word, memory_order_relaxed);
    const int counter_shift = is_stealing ? COUNT_BITS : 0;
    uint64_t new_state;
    int64_t claimed_by_owner, remaining, claimed;
    do {
        const uint64_t observed_epoch = observed >> 2 * COUNT_BITS;
        const uint64_t state = observed_epoch == queues->epoch ? observed : full_state;
        const int64_t stolen = (int64_t)(state >> COUNT_BITS & mask);
        claimed_by_owner = (int64_t)(state & mask);
        remaining = task_count - claimed_by_owner - stolen;
        const int64_t fraction = is_stealing ? remaining / (thread_count + 1) : remaining / 3;
        claimed = min_i64(min_i64(remaining, max_claim), max_i64(1, fraction));
        new_state = state + ((uint64_t)claimed << counter_shift);
    } while (claimed && !atomic_compare_exchange_weak_explicit(word, &observed, new_state, memory_order_relaxed,
                                                               memory_order_relaxed));

    /* Mark the queue as empty if this claim took its last task, or if it never had any. */
    if (thread_count > FEW_THREADS && claimed == remaining && (claimed || !task_count))
        atomic_fetch_or_explicit(queues->empty_bits + owner / 64, 1ull << owner % 64, memory_order_relaxed);
    const int64_t first_task = is_stealing ? claimed_by_owner + remaining - claimed : claimed_by_owner;
    return (range){first_task, first_task + claimed};
}

/* Return (thread_index + distance) % thread_count, without a division. */
INLINE int thread_at_distance(int thread_count, int thread_index, int distance)
{
    return thread_index + distance - (thread_index + distance < thread_count ? 0 : thread_count);
}

/* Return the smallest distance from `thread_index`, at least `distance`, at which a queue may still have tasks. A
 * result of `thread_count` or more means that there is none. */
static int next_nonempty_queue(const work_queues *queues, int thread_count, int thread_index, int distance)
{
    if (thread_count <= FEW_THREADS)
        return distance;
    while (distance < thread_count) {
        const int owner = thread_at_distance(thread_count, thread_index, distance);
        const uint64_t nonempty_bits =
            ~atomic_load_explicit(queues->empty_bits + owner / 64, memory_order_relaxed) >> owner % 64;
        if (nonempty_bits & 1)
            break;
        distance += nonempty_bits ? __builtin_ctzll(nonempty_bits) : 64 - owner % 64;
    }
    return distance;
}

#endif
