/* The pause instruction, time limit and clock of the loops in which threads and ranks spin while they wait. */
#ifndef DSPARK_STEP_THREADS_SPIN_WAIT_H
#define DSPARK_STEP_THREADS_SPIN_WAIT_H

#include <stdatomic.h>
#include <stdint.h>
#include <time.h>

#if defined(__x86_64__) || defined(__i386__)
#define CPU_RELAX() __builtin_ia32_pause()
#elif defined(__aarch64__)
/* ARM's `yield` does not pause on cores without SMT, so this uses `isb`. */
#define CPU_RELAX() __asm__ volatile("isb" ::: "memory")
#else
#define CPU_RELAX() atomic_signal_fence(memory_order_seq_cst)
#endif

/* A thread spins this long before it sleeps, which is about twice the cost of waking it. */
#define SPIN_NS 200000

static inline int64_t now_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

#endif
