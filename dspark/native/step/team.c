/* One team of threads for a process. A job is cut into shares, one for each member, and the caller is member 0.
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

#include "step.h"
#include "waiting.h"

#define MOST_MEMBERS 64
/* How long members look for the next call: a sampled draft, or the way from a pass to its first target row, takes
 * Python some 300 microseconds. */
#define NEXT_CALL_NS 500000

enum { IDLE, OFFERED, TAKEN };

typedef struct {
    _Alignas(128) _Atomic int state; /* of its share */
    _Atomic int sleepers;            /* the member, waiting for a share; the caller, waiting for its end */
    void (*work)(void *, int, int);
    void *context;
    int members;
    pthread_mutex_t lock;
    pthread_cond_t changed;
    pthread_t thread;
} seat;

static pthread_mutex_t caller = PTHREAD_MUTEX_INITIALIZER; /* held from `begin` to `end` */
static seat seats[MOST_MEMBERS];
static _Atomic int resting;       /* from `rest` to the next `begin` */
static _Atomic int between_calls; /* from `end` to the next `begin` */
static int started = 1, at_work, callers_core = -1;

/* May return early: a member that wakes to find its share gone should look for the next one, not sleep again. */
static void await_state(seat *s, int wanted)
{
    for (int64_t since = 0, looks = 1;; looks++) {
        if (atomic_load_explicit(&s->state, memory_order_acquire) == wanted)
            return;
        if (looks % 64 == 0) {
            const int64_t now = now_ns();
            since = since ? since : now;
            if (resting || now - since > (between_calls ? NEXT_CALL_NS : PATIENCE_NS))
                break;
            if (between_calls)
                sched_yield();
        }
        RELAX();
    }
    pthread_mutex_lock(&s->lock);
    atomic_fetch_add(&s->sleepers, 1);
    if (atomic_load(&s->state) != wanted)
        pthread_cond_wait(&s->changed, &s->lock);
    atomic_fetch_sub(&s->sleepers, 1);
    pthread_mutex_unlock(&s->lock);
}

/* This store and the look at `sleepers` are in one order with those of `await_state`: one of the two sees the other. */
static void announce(seat *s, int state)
{
    atomic_store(&s->state, state);
    if (atomic_load(&s->sleepers) == 0)
        return;
    pthread_mutex_lock(&s->lock); /* by then the sleeper really waits */
    pthread_mutex_unlock(&s->lock);
    pthread_cond_broadcast(&s->changed);
}

/* Do a seat's share unless somebody else has taken it. */
static void try_share(seat *s)
{
    int expected = OFFERED;
    if (atomic_load(&s->state) != OFFERED || !atomic_compare_exchange_strong(&s->state, &expected, TAKEN))
        return;
    s->work(s->context, (int)(s - seats), s->members);
    announce(s, IDLE);
}

static void *member(void *own)
{
    for (;;) {
        await_state(own, OFFERED);
        try_share(own);
    }
    return NULL;
}

/* A child of fork has no members: they are started again when they are needed. */
static void forget(void)
{
    started = 1;
    pthread_mutex_init(&caller, NULL);
}

/* Members that there are after trying to have `members`. */
static int recruit(int members)
{
    static int watched;
    if (!watched)
        watched = !pthread_atfork(NULL, NULL, forget);
    for (; started < members; started++) {
        seat *s = seats + started;
        *s = (seat){.lock = PTHREAD_MUTEX_INITIALIZER, .changed = PTHREAD_COND_INITIALIZER};
        if (pthread_create(&s->thread, NULL, member, s))
            break;
        pthread_detach(s->thread);
        callers_core = -1;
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
    for (int i = 1; i < started; i++)
        pthread_setaffinity_np(seats[i].thread, sizeof others, &others);
#endif
}

void dspark_team_begin(int members)
{
    pthread_mutex_lock(&caller);
    resting = between_calls = 0;
    at_work = recruit(members < 1 ? 1 : members > MOST_MEMBERS ? MOST_MEMBERS : members);
}

void dspark_team_share(void (*work)(void *, int, int), void *context)
{
    seat *const end = seats + at_work;
    if (at_work > 1)
        keep_off_callers_core();
    for (seat *s = seats + 1; s < end; s++) {
        s->work = work, s->context = context, s->members = at_work;
        announce(s, OFFERED);
    }
    work(context, 0, at_work);
    for (seat *s = seats + 1; s < end; s++)
        try_share(s);
    for (seat *s = seats + 1; s < end; s++)
        while (atomic_load(&s->state) != IDLE)
            await_state(s, IDLE);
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
    dspark_team_share(work, context);
    dspark_team_end();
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
