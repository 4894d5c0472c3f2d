/* Thread 0 begins a stage and stalls in its first task. Then only the last thread comes, and then thread 0 goes on.
 * Arguments: threads, outputs, chunks of one row. Prints how many tasks thread 0 did, and how many were not done
 * exactly once. */
#include <stdio.h>
#include <stdlib.h>

#include "stages/tasks.h"

int main(int count, char **arguments)
{
    const int thread_count = atoi(arguments[count - 3]), outputs = atoi(arguments[count - 2]);
    const int chunks = atoi(arguments[count - 1]);
    static _Alignas(64) char scratch[1 << 16];
    memset(scratch, 1, sizeof scratch); /* it looks like the first epoch */
    work_queues queues = alloc_work_queues(&(arena){.base = scratch}, thread_count);
    int max_stalled_tasks = 0, wrong = 0;
    for (int stage = 0; stage < 3 * LAST_EPOCH; stage++) {
        const int present = stage % LAST_EPOCH ? 2 : thread_count; /* the others meet their own epoch again */
        int *done = calloc((size_t)(outputs * chunks), sizeof *done), stalled_tasks = 0;
        reset_work_queues(&queues, thread_count, present);
        const thread_context slow = {.queues = queues, .thread_count = present};
        const thread_context other = {.queues = queues, .thread_count = present, .thread_index = present - 1};
        task_iterator first = MATMUL_TASKS(outputs, /*task_width=*/1, chunks, /*in_features=*/BLOCK);
        first.rows_per_chunk = 1;
        task_iterator second = first;
        int more = next_task(&slow, &first);
        while (next_task(&other, &second))
            done[second.first_row * outputs + second.column]++;
        for (; more; more = next_task(&slow, &first), stalled_tasks++)
            done[first.first_row * outputs + first.column]++;
        for (int i = 0; i < outputs * chunks; i++)
            wrong += done[i] != 1;
        max_stalled_tasks =
            present == thread_count && stalled_tasks > max_stalled_tasks ? stalled_tasks : max_stalled_tasks;
        free(done);
    }
    printf("%d %d\n", max_stalled_tasks, wrong);
}
