/* One team of threads for a process. A job is cut into shares, one for each member, and the caller is member 0. It
 * publishes the job in one word and learns of its end from another, however many members there are.
 *
 * The cores belong to others too: to the endpoint's thread, to the worker, to clients. So nobody waits for a member
 * that has not begun: the caller takes over every share that is still free when its own is done. A pass has some
 * hundred jobs, far too many to sleep between them, so threads look for a moment before they sleep. They also
 * do so after the last job: a drafter's next call, for the next position of its chain, follows within that moment.
 * Between two calls they let others go first. Else a worker's member would keep the endpoint's thread from its core
 * until the reply is there, and the verifier would then wait for that thread.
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

#include "step.h"
#include "waiting.h"

/* How long members look for the next call: a sampled draft, or the way from a pass to its first target row, takes
 * Python some 300 microseconds. */
#define NEXT_CALL_NS 500000

/* A job's word counts the jobs in its upper bits, and has its members in these: more than a system has threads. */
#define MEMBER_MASK ((1u << 22) - 1)

typedef struct seat {
    struct seat *next;
    pthread_t thread;
    int number;
    char before[128];
    _Atomic uint64_t taken; /* the word of the last job in which somebody began its share */
    char behind[128];
} seat;

/* Where threads sleep. Whoever changes what they wait for calls `wake`, which costs one look while nobody is there. */
typedef struct {
    _Alignas(128) _Atomic int used;
    pthread_mutex_t lock;
    pthread_cond_t changed;
} room;
#define EMPTY_ROOM {0, PTHREAD_MUTEX_INITIALIZER, PTHREAD_COND_INITIALIZER}

static struct {
    _Alignas(128) _Atomic uint64_t word;
    void (*work)(void *, int, int); /* these two stay until every share is done */
    void *context;
    _Alignas(128) _Atomic uint64_t done; /* shares of all jobs so far, but the callers' own */
    _Atomic uint64_t awaited;            /* what `done` must be to wake the caller */
    _Alignas(128) uint64_t offered;      /* what it will be */
    uint64_t count;                      /* the word's upper bits, which may wrap around */
} job;

/* Members wait for a job, those beyond `at_work` for a call with more members, and the caller for its job's end. */
static room for_job = EMPTY_ROOM, for_call = EMPTY_ROOM, for_end = EMPTY_ROOM;
static pthread_mutex_t caller = PTHREAD_MUTEX_INITIALIZER; /* held from `begin` to `end` */
static seat *seats, **last_seat = &seats;                  /* from member 1 on */
static _Atomic uint64_t at_work;                           /* members of this call, or of the last */
static _Atomic int resting;                                /* from `rest` to the next `begin` */
static _Atomic int between_calls;                          /* from `end` to the next `begin` */
static int started = 1, callers_core = -1;

/* May return early. Its store and its look are in one order with the waker's: one of the two sees the other. */
static void sleep_while(room *r, _Atomic uint64_t *word, uint64_t value)
{
    pthread_mutex_lock(&r->lock);
    r->used = 1;
    if (*word == value)
        pthread_cond_wait(&r->changed, &r->lock);
    pthread_mutex_unlock(&r->lock);
}

static void wake(room *r)
{
    if (!r->used)
        return;
    pthread_mutex_lock(&r->lock); /* by then the sleepers really wait */
    r->used = 0;
    pthread_mutex_unlock(&r->lock);
    pthread_cond_broadcast(&r->changed);
}

typedef struct {
    int64_t since, looks;
} patience;

/* A pause between two looks. Returns 0 when it is time to sleep. */
static int look_again(patience *p)
{
    if (++p->looks % 64 == 0) {
        const int64_t now = now_ns();
        p->since = p->since ? p->since : now;
        if (resting || now - p->since > (between_calls ? NEXT_CALL_NS : PATIENCE_NS))
            return 0;
        if (between_calls)
            sched_yield();
    }
    RELAX();
    return 1;
}

/* Do a seat's share unless somebody else has begun it. That also holds off a member whose word is of a past job. */
static void try_share(seat *s, uint64_t word)
{
    uint64_t last = s->taken;
    if ((int64_t)(word - last) <= 0 || !atomic_compare_exchange_strong(&s->taken, &last, word))
        return;
    job.work(job.context, s->number, (int)(word & MEMBER_MASK));
    const uint64_t done = ++job.done;
    if (done == job.awaited)
        wake(&for_end);
}

/* It stays awake through its call's smaller jobs, and after waking to find its share gone: the next one is near. */
static void *member(void *own)
{
    const uint64_t number = (uint64_t)((seat *)own)->number;
    patience p = {0};
    for (uint64_t seen = 0;;) {
        const uint64_t word = atomic_load_explicit(&job.word, memory_order_acquire);
        if (word != seen) {
            seen = word;
            if (number < (word & MEMBER_MASK))
                try_share(own, word);
            if (number < at_work)
                p = (patience){0};
        } else if (!look_again(&p)) {
            if (number < at_work)
                sleep_while(&for_job, &job.word, seen);
            for (uint64_t members; number >= (members = at_work);)
                sleep_while(&for_call, &at_work, members);
            p = (patience){0};
        }
    }
    return NULL;
}

#ifndef _WIN32
/* A child of fork has no members: they are started again when they are needed. */
static void forget(void)
{
    started = 1, seats = NULL, last_seat = &seats, job.done = job.offered;
    for_job = for_call = for_end = (room)EMPTY_ROOM;
    pthread_mutex_init(&caller, NULL);
}
#endif

/* Members that there are after trying to have `members`. */
static int recruit(int members)
{
    static int warned;
#ifndef _WIN32
    static int watched;
    if (!watched)
        watched = !pthread_atfork(NULL, NULL, forget);
#endif
    for (; started < members; started++) {
        seat *s = calloc(1, sizeof *s);
        if (s)
            s->number = started, s->taken = job.word;
        if (!s || pthread_create(&s->thread, NULL, member, s)) {
            if (!warned)
                fprintf(stderr, "dspark: the system grants only %d of %d threads: lower --threads\n", started, members);
            warned = 1;
            free(s);
            break;
        }
        pthread_detach(s->thread);
        *last_seat = s, last_seat = &s->next, callers_core = -1;
    }
    return members < started ? members : started;
}

/* Where no core is idle at that instant, Linux wakes a thread beside its waker and leaves both there for milliseconds.
 */
static void keep_off_callers_core(void)
{
#ifdef __linux__
    cpu_set_t others;
    const int core = sched_getcpu();
    if (core == callers_core)
        return;
    callers_core = core;
    if (core < 0 || sched_getaffinity(0, sizeof others, &others) || CPU_COUNT(&others) < 2)
        return;
    CPU_CLR(core, &others);
    for (const seat *s = seats; s; s = s->next)
        pthread_setaffinity_np(s->thread, sizeof others, &others);
#endif
}

void dspark_team_begin(int members)
{
    pthread_mutex_lock(&caller);
    resting = between_calls = 0;
    const uint64_t before = at_work;
    at_work = (uint64_t)recruit(members < 1 ? 1 : members);
    if (at_work > before)
        wake(&for_call);
}

/* Only a caller that has to wait anyway goes through the seats, one for each look. */
static void await_end(uint64_t word)
{
    seat *s = seats;
    patience p = {0};
    for (uint64_t done; (done = job.done) != job.offered;)
        if (p.looks >= 16 && s && (uint64_t)s->number < (word & MEMBER_MASK)) {
            try_share(s, word);
            s = s->next;
        } else if (!look_again(&p)) {
            job.awaited = job.offered;
            sleep_while(&for_end, &job.done, done);
        }
}

void dspark_team_share(void (*work)(void *, int, int), void *context, int members)
{
    members = (int)least(members, (int64_t)at_work);
    if (members < 2) {
        work(context, 0, 1);
        return;
    }
    const uint64_t word = (job.count += MEMBER_MASK + 1) | (uint64_t)members;
    keep_off_callers_core();
    job.offered += (uint64_t)members - 1;
    job.work = work, job.context = context, job.word = word;
    wake(&for_job);
    work(context, 0, members);
    await_end(word);
}

void dspark_team_end(void)
{
    between_calls = 1;
    pthread_mutex_unlock(&caller);
}

/* No job follows soon, so the members sleep at once: a process that the caller is about to wake then finds a free core.
 */
EXPORT void dspark_step_rest(void)
{
    if (pthread_mutex_trylock(&caller))
        return;
    resting = 1;
    pthread_mutex_unlock(&caller);
}

EXPORT void dspark_team_run(void (*work)(void *, int, int), void *context, int members)
{
    dspark_team_begin(members);
    dspark_team_share(work, context, members);
    dspark_team_end();
}

/* Pages of this memory that are yet to be written go to these NUMA nodes in turn, so that threads on all of them read
 * from all. nodes: `bits` bits. Returns 0 where that is refused, or the user has chosen a policy, as with numactl. */
EXPORT int dspark_step_interleave(void *memory, size_t bytes, const unsigned long *nodes, size_t bits)
{
#ifdef __linux__
    const long interleave = 3; /* MPOL_INTERLEAVE, whose header belongs to libnuma */
    int chosen = 0;
    return !syscall(SYS_get_mempolicy, &chosen, NULL, 0L, NULL, 0L) && !chosen &&
           !syscall(SYS_mbind, memory, bytes, interleave, nodes, bits + 1, 0L);
#else
    (void)memory, (void)bytes, (void)nodes, (void)bits;
    return 0;
#endif
}

typedef struct {
    void (*work)(void *);
    void *context;
} errand;

static void run_errand(void *context, int number, int members)
{
    (void)number, (void)members;
    ((errand *)context)->work(((errand *)context)->context);
}

void dspark_crew_run(const crew *c, void (*work)(void *), void *context)
{
    if (c->openmp)
        c->openmp(work, context, (unsigned)c->threads, 0);
    else
        dspark_team_run(run_errand, &(errand){work, context}, (int)c->threads);
}
