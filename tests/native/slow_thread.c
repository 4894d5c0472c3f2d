/* Slows a thread down evenly from outside, like an efficiency core, on Linux. A timer interrupts the thread in short
 * periods, wherever it is, and the signal's handler spins for a part of each. */
#define _GNU_SOURCE
#include <signal.h>
#include <unistd.h>

#include "threads/spin_wait.h"

static timer_t timer;
static int64_t run_ns, stall_ns;

static void interrupt_after(int64_t delay_ns)
{
    timer_settime(timer, /*flags=*/0, &(struct itimerspec){.it_value.tv_nsec = delay_ns}, NULL);
}

static void stall(int signal_number)
{
    (void)signal_number;
    for (const int64_t until_ns = now_ns() + stall_ns; now_ns() < until_ns;)
        CPU_RELAX();
    interrupt_after(run_ns);
}

/* Let a thread of this process run and stall in turn. Return 0, or -1 on failure. One thread can be slow at a time. */
int slow_down(int thread_id, int run_us, int stall_us)
{
    struct sigevent event = {.sigev_notify = SIGEV_THREAD_ID, .sigev_signo = SIGRTMIN, ._sigev_un._tid = thread_id};
    const struct sigaction action = {.sa_handler = stall, .sa_flags = SA_RESTART};
    if (sigaction(SIGRTMIN, &action, NULL) || timer_create(CLOCK_MONOTONIC, &event, &timer))
        return -1;
    run_ns = 1000LL * run_us;
    stall_ns = 1000LL * stall_us;
    interrupt_after(run_ns);
    return 0;
}

void restore_speed(void) { timer_delete(timer); }
