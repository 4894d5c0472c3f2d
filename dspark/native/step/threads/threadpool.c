/* The process's fork-join thread pool. A *job* is one parallel call of a function. It has one *share* for each thread
 * index, and the calling thread runs share 0. The caller publishes a job in one atomic word and learns of its end from
 * one counter, however many threads there are.
 *
 * The HTTP server, the drafter and clients compete for the same cores, so a worker thread may be descheduled. Nobody
 * waits for a worker that has not started: after its own share, the caller runs every share that is still unclaimed.
 *
 * A forward pass has hundreds of jobs, too many to sleep between them, so idle threads spin first. They also spin after
 * the pool's release, because the next call from Python usually follows soon. In that phase they call sched_yield.
 * Otherwise a drafter's spinning threads would delay the HTTP thread, and with it the verifier.
 */
#define _GNU_SOURCE
#include <pthread.h>
#include <sched.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#ifdef __linux__
#include <sys/syscall.h>
#include <unistd.h>
#endif

#include "../common.h"
#include "../step.h"
#include "spin_wait.h"
#include "threadpool.h"

/* Workers spin this long for the next call. Python takes about 300 microseconds to sample a draft token, or to get from
 * a pass to the first softmax. */
#define SPIN_BETWEEN_CALLS_NS 500000

/* A job's id holds its thread count in these low bits, and a sequence number above them. */
#define THREAD_COUNT_MASK ((1u << 22) - 1)

/* A worker thread, in a linked list. */
typedef struct worker_thread {
    struct worker_thread *next;
    pthread_t thread;
    int thread_index;
    /* The padding keeps `claimed_job` on a cache line of its own, also where a line has 128 bytes. */
    char padding_before[128];
    _Atomic uint64_t claimed_job; /* the id of the last job in which any thread claimed this worker's share */
    char padding_after[128];
} worker_thread;

/* A condition variable with a flag, so that `wake_all` costs only one load while nobody sleeps. */
typedef struct {
    _Alignas(128) _Atomic int has_sleepers;
    pthread_mutex_t lock;
    pthread_cond_t changed;
} wait_queue;
#define WAIT_QUEUE_INIT {0, PTHREAD_MUTEX_INITIALIZER, PTHREAD_COND_INITIALIZER}

/* The current job. `published_shares` and `finished_shares` are totals over all jobs, without the caller's share 0. */
static struct {
    _Alignas(128) _Atomic uint64_t id; /* Storing a new id publishes the job. */
    void (*work)(void *, int, int);    /* This and `context` stay valid until every share is finished. */
    void *context;
    _Alignas(128) _Atomic uint64_t finished_shares;
    _Atomic uint64_t wake_caller_at; /* the value of `finished_shares` that a sleeping caller waits for */
    _Alignas(128) uint64_t published_shares;
    uint64_t sequence; /* the upper bits of the id, which may wrap around */
} job;

static wait_queue idle_workers = WAIT_QUEUE_INIT;   /* They wait for the next job. */
static wait_queue unused_workers = WAIT_QUEUE_INIT; /* They wait for a caller that wants more threads. */
static wait_queue waiting_caller = WAIT_QUEUE_INIT; /* It waits for the end of its job. */

static pthread_mutex_t pool_lock = PTHREAD_MUTEX_INITIALIZER; /* held from acquire to release */

static worker_thread *workers; /* the list of the threads with the indices 1, 2 and so on */
static worker_thread **workers_tail = &workers;
static _Atomic uint64_t active_threads; /* the thread count of the latest acquire */
static _Atomic int parked;              /* set from `dspark_threadpool_park` to the next acquire */
static _Atomic int between_calls;       /* set from a release to the next acquire */
static int started_threads = 1;         /* including the caller */
static int callers_core = -1;

/* Sleep if `*word` still equals `value`. This may return early. No wake-up is lost, because the atomics are
 * sequentially consistent: either the sleeper sees the new value, or the waker sees `has_sleepers`. */
static void sleep_while(wait_queue *queue, _Atomic uint64_t *word, uint64_t value)
{
    pthread_mutex_lock(&queue->lock);
    queue->has_sleepers = 1;
    if (*word == value)
        pthread_cond_wait(&queue->changed, &queue->lock);
    pthread_mutex_unlock(&queue->lock);
}

static void wake_all(wait_queue *queue)
{
    if (!queue->has_sleepers)
        return;
    /* Once this thread has the lock, every sleeper is inside pthread_cond_wait. */
    pthread_mutex_lock(&queue->lock);
    queue->has_sleepers = 0;
    pthread_mutex_unlock(&queue->lock);
    pthread_cond_broadcast(&queue->changed);
}

typedef struct {
    int64_t start_ns;
    int64_t iterations;
} spin_state;

/* Pause for one iteration of a spin loop. Return 0 when it is time to sleep instead. */
static int keep_spinning(spin_state *spin)
{
    /* Reading the clock is slow compared with a poll, so only every 64th iteration does it. */
    if (++spin->iterations % 64 == 0) {
        const int64_t now = now_ns();
        spin->start_ns = spin->start_ns ? spin->start_ns : now;
        if (parked || now - spin->start_ns > (between_calls ? SPIN_BETWEEN_CALLS_NS : SPIN_NS))
            return 0;
        if (between_calls)
            sched_yield();
    }
    CPU_RELAX();
    return 1;
}

/* Run a worker's share of a job, unless another thread has claimed it. A stale `job_id` also does nothing. */
static void try_run_share(worker_thread *worker, uint64_t job_id)
{
    uint64_t last_claimed = worker->claimed_job;
    if ((int64_t)(job_id - last_claimed) <= 0 ||
        !atomic_compare_exchange_strong(&worker->claimed_job, &last_claimed, job_id))
        return;
    job.work(job.context, worker->thread_index, (int)(job_id & THREAD_COUNT_MASK));
    const uint64_t finished = ++job.finished_shares;
    if (finished == job.wake_caller_at)
        wake_all(&waiting_caller);
}

/* Run a worker thread. Every new job restarts an active worker's spin time, even if the job has no share left for it,
 * because the next job is then near. */
static void *worker_main(void *worker)
{
    const uint64_t thread_index = (uint64_t)((worker_thread *)worker)->thread_index;
    spin_state spin = {0};
    for (uint64_t last_job_id = 0;;) {
        const uint64_t job_id = atomic_load_explicit(&job.id, memory_order_acquire);
        if (job_id != last_job_id) {
            last_job_id = job_id;
            if (thread_index < (job_id & THREAD_COUNT_MASK))
                try_run_share(worker, job_id);
            if (thread_index < active_threads)
                spin = (spin_state){0};
        } else if (!keep_spinning(&spin)) {
            if (thread_index < active_threads)
                sleep_while(&idle_workers, &job.id, last_job_id);
            for (uint64_t thread_count; thread_index >= (thread_count = active_threads);)
                sleep_while(&unused_workers, &active_threads, thread_count);
            spin = (spin_state){0};
        }
    }
    return NULL;
}

#ifndef _WIN32
/* Reset the pool in the child of a fork, which inherits no threads. They are started again on demand. */
static void reset_after_fork(void)
{
    started_threads = 1;
    workers = NULL;
    workers_tail = &workers;
    job.finished_shares = job.published_shares;
    idle_workers = unused_workers = waiting_caller = (wait_queue)WAIT_QUEUE_INIT;
    pthread_mutex_init(&pool_lock, NULL);
}
#endif

/* Start workers until there are `thread_count` threads with the caller. Return how many of those are available. */
static int start_workers(int thread_count)
{
    static int warned;
#ifndef _WIN32
    static int has_fork_handler;
    if (!has_fork_handler)
        has_fork_handler = !pthread_atfork(NULL, NULL, reset_after_fork);
#endif
    for (; started_threads < thread_count; started_threads++) {
        worker_thread *worker = calloc(1, sizeof *worker);
        if (worker) {
            worker->thread_index = started_threads;
            worker->claimed_job = job.id;
        }
        if (!worker || pthread_create(&worker->thread, NULL, worker_main, worker)) {
            if (!warned)
                fprintf(stderr, "dspark: the system grants only %d of %d threads: lower --threads\n", started_threads,
                        thread_count);
            warned = 1;
            free(worker);
            break;
        }
        pthread_detach(worker->thread);
        *workers_tail = worker;
        workers_tail = &worker->next;
        callers_core = -1;
    }
    return thread_count < started_threads ? thread_count : started_threads;
}

/* Remove the caller's core from the workers' affinity. If no core is idle at a wake-up, Linux puts the woken thread on
 * its waker's core, and leaves both there for milliseconds. */
static void keep_off_callers_core(void)
{
#ifdef __linux__
    cpu_set_t other_cores;
    const int core = sched_getcpu();
    if (core == callers_core)
        return;
    callers_core = core;
    if (core < 0 || sched_getaffinity(0, sizeof other_cores, &other_cores) || CPU_COUNT(&other_cores) < 2)
        return;
    CPU_CLR(core, &other_cores);
    for (const worker_thread *worker = workers; worker; worker = worker->next)
        pthread_setaffinity_np(worker->thread, sizeof other_cores, &other_cores);
#endif
}

void dspark_threadpool_acquire(int thread_count)
{
    pthread_mutex_lock(&pool_lock);
    parked = between_calls = 0;
    const uint64_t previously_active = active_threads;
    active_threads = (uint64_t)start_workers(thread_count < 1 ? 1 : thread_count);
    if (active_threads > previously_active)
        wake_all(&unused_workers);
}

/* Wait until all shares are finished. After a short spin, go through the workers and run their unclaimed shares. */
static void wait_for_job(uint64_t job_id)
{
    worker_thread *worker = workers;
    spin_state spin = {0};
    for (uint64_t finished; (finished = job.finished_shares) != job.published_shares;)
        if (spin.iterations >= 16 && worker && (uint64_t)worker->thread_index < (job_id & THREAD_COUNT_MASK)) {
            try_run_share(worker, job_id);
            worker = worker->next;
        } else if (!keep_spinning(&spin)) {
            job.wake_caller_at = job.published_shares;
            sleep_while(&waiting_caller, &job.finished_shares, finished);
        }
}

void dspark_threadpool_dispatch(void (*work)(void *, int, int), void *context, int thread_count)
{
    thread_count = (int)min_i64(thread_count, (int64_t)active_threads);
    if (thread_count < 2) {
        work(context, /*thread_index=*/0, /*thread_count=*/1);
        return;
    }
    job.sequence += THREAD_COUNT_MASK + 1;
    const uint64_t job_id = job.sequence | (uint64_t)thread_count;
    keep_off_callers_core();
    job.published_shares += (uint64_t)thread_count - 1;
    job.work = work;
    job.context = context;
    job.id = job_id;
    wake_all(&idle_workers);
    work(context, /*thread_index=*/0, thread_count);
    wait_for_job(job_id);
}

void dspark_threadpool_release(void)
{
    between_calls = 1;
    pthread_mutex_unlock(&pool_lock);
}

/* Make the workers sleep at once, as no job follows soon. A process that the caller wakes then finds a free core. */
EXPORT void dspark_threadpool_park(void)
{
    if (pthread_mutex_trylock(&pool_lock))
        return;
    parked = 1;
    pthread_mutex_unlock(&pool_lock);
}

EXPORT void dspark_threadpool_run(void (*work)(void *, int, int), void *context, int thread_count)
{
    dspark_threadpool_acquire(thread_count);
    dspark_threadpool_dispatch(work, context, thread_count);
    dspark_threadpool_release();
}

/* Interleave the untouched pages of `memory` over the NUMA nodes in `node_mask`, so that every thread reads from all of
 * them. Return 0 if the system refuses, or if the user has set a policy, for example with numactl. */
EXPORT int dspark_step_interleave(void *memory, size_t bytes, const unsigned long *node_mask, size_t mask_bits)
{
#ifdef __linux__
    /* This is MPOL_INTERLEAVE, whose header belongs to libnuma. */
    const long interleave = 3;
    int current_policy = 0;
    return !syscall(SYS_get_mempolicy, &current_policy, NULL, 0L, NULL, 0L) && !current_policy &&
           !syscall(SYS_mbind, memory, bytes, interleave, node_mask, mask_bits + 1, 0L);
#else
    (void)memory, (void)bytes, (void)node_mask, (void)mask_bits;
    return 0;
#endif
}

/* An adapter that runs an OpenMP-style function, which takes no thread index, on this pool. */
typedef struct {
    void (*work)(void *);
    void *context;
} unindexed_job;

static void run_unindexed_job(void *context, int thread_index, int thread_count)
{
    (void)thread_index, (void)thread_count;
    ((unindexed_job *)context)->work(((unindexed_job *)context)->context);
}

void dspark_openmp_run(const openmp_threads *openmp, void (*work)(void *), void *context)
{
    if (openmp->gomp_parallel)
        openmp->gomp_parallel(work, context, (unsigned)openmp->threads, /*flags=*/0);
    else
        dspark_threadpool_run(run_unindexed_job, &(unindexed_job){work, context}, (int)openmp->threads);
}
