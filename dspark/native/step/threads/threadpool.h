/* The interface of the process's thread pool, which threadpool.c implements. */
#ifndef DSPARK_STEP_THREADS_THREADPOOL_H
#define DSPARK_STEP_THREADS_THREADPOOL_H

#include "../common.h"
#include "../step.h"

/* Call `work(context)` on up to `openmp->threads` threads, which must divide the work among themselves. */
void dspark_openmp_run(const openmp_threads *openmp, void (*work)(void *), void *context);

/* Reserve the pool for a series of jobs with up to `thread_count` threads. A second caller blocks until the release. */
void dspark_threadpool_acquire(int thread_count);

/* Run one job: call `work(context, thread_index, thread_count)` once for every index, and return when all are done. One
 * thread may run several indices in turn, so they must not wait for each other. */
void dspark_threadpool_dispatch(void (*work)(void *, int, int), void *context, int thread_count);

void dspark_threadpool_release(void);

/* Acquire the pool, dispatch one job, and release the pool. */
EXPORT void dspark_threadpool_run(void (*work)(void *, int, int), void *context, int thread_count);

#endif
