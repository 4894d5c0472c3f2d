/* A reproducible softmax that turns the target's logits into "tickets": integer probabilities that sum to 2**60.
 *
 * It makes three passes over the vocabulary, each of which may run on several threads:
 *
 * 1. Find the largest logit.
 * 2. Compute the "weights" exp((logit - max_logit) / temperature) and their sum, in float64.
 * 3. Normalise the weights and round them down to tickets. The argmax absorbs the rounding error.
 *
 * The result is bit-identical to the numpy reference (exponential.py, processors.py and tickets.py in
 * dspark/sampling/), on any machine and with any number of threads. Two things ensure that:
 *
 * - step/scalar_math.h builds exp() from basic IEEE 754 operations, because libm's differs between machines.
 * - Weights are added in the order of numpy's pairwise sum, which depends only on their number.
 *   dspark/sampling/collectives.py follows the same tree across tensor-parallel ranks.
 *
 * The conventions of rows.h apply. dspark/native/kernels.py calls the exported functions. */

#include "rows.h"
#include "step/scalar_math.h"

/* --- exponentials --------------------------------------------------------------------------------------- */

/* Replace each value, which must be <= 0, by its exponential. Returns 0. */
MULTIVERSIONED static int64_t exp_in_place(double *values, int64_t length)
{
    for (int64_t i = 0; i < length; i++)
        values[i] = exponential(values[i]);
    return 0;
}

EXPORT int64_t dspark_exponentials(double *values, int64_t length) { return exp_in_place(values, length); }

/* --- weights -------------------------------------------------------------------------------------------- */

enum {
    CHUNK_SIZE = 2048, /* the most weights that are computed at once, so that they are summed from the L1 cache */
    LEAF_SIZE = 128,   /* the most values that numpy's pairwise sum adds without splitting them */
    LANES = 8          /* the number of accumulators that it uses within such a leaf */
};

/* Return the index at which numpy's pairwise sum splits a vector. */
static inline int64_t left_half(int64_t length) { return length / 2 - length / 2 % LANES; }

/* Sum up to LEAF_SIZE values in numpy's order. */
MULTIVERSIONED static double leaf_sum(const double *values, int64_t length)
{
    double lanes[LANES];
    double sum = 0.0;
    int64_t i = 0;
    if (length >= LANES) {
        for (int lane = 0; lane < LANES; lane++)
            lanes[lane] = values[lane];
        for (i = LANES; i + LANES <= length; i += LANES)
            for (int lane = 0; lane < LANES; lane++)
                lanes[lane] += values[i + lane];
        sum = ((lanes[0] + lanes[1]) + (lanes[2] + lanes[3])) + ((lanes[4] + lanes[5]) + (lanes[6] + lanes[7]));
    }
    for (; i < length; i++)
        sum += values[i];
    return sum;
}

static double pairwise_sum(const double *values, int64_t length)
{
    if (length <= LEAF_SIZE)
        return leaf_sum(values, length);
    const int64_t left = left_half(length);
    const double sum = pairwise_sum(values, left);
    return sum + pairwise_sum(values + left, length - left);
}

typedef struct {
    double max_logit;
    double temperature;
} SoftmaxParams;

/* Compute the weights of up to CHUNK_SIZE logits. */
MULTIVERSIONED static void exp_chunk(const float *logits, int64_t length, SoftmaxParams params, double *weights)
{
    if (params.temperature == 1.0)
        for (int64_t i = 0; i < length; i++)
            weights[i] = exponential((double)logits[i] - params.max_logit);
    else
        for (int64_t i = 0; i < length; i++)
            weights[i] = exponential(((double)logits[i] - params.max_logit) / params.temperature);
}

/* Compute the weights of any number of logits, and return their pairwise sum. They are stored as doubles in `buffer`,
 * where the tickets later replace them. The recursion is log2(length / CHUNK_SIZE) deep. */
static double exp_and_sum(const float *logits, int64_t length, SoftmaxParams params, int64_t *buffer)
{
    if (length <= CHUNK_SIZE) {
        /* Writing straight to the buffer hides its cache misses behind the arithmetic. The next pass reads it with
         * memcpy, which avoids an aliasing violation. */
        double *weights = (double *)buffer;
        exp_chunk(logits, length, params, weights);
        return pairwise_sum(weights, length);
    }
    const int64_t left = left_half(length);
    const double sum = exp_and_sum(logits, left, params, buffer);
    return sum + exp_and_sum(logits + left, length - left, params, buffer + left);
}

void softmax64(const float *logits, int64_t length, double temperature, double *weights)
{
    float max_logit = logits[0];
    for (int64_t i = 1; i < length; i++)
        max_logit = logits[i] > max_logit ? logits[i] : max_logit;
    exp_chunk(logits, length, (SoftmaxParams){max_logit, temperature}, weights);
    const double total = pairwise_sum(weights, length);
    for (int64_t i = 0; i < length; i++)
        weights[i] /= total;
}

/* --- tickets -------------------------------------------------------------------------------------------- */

#define TOTAL_TICKETS ((int64_t)1 << 60)
/* How far float rounding may move the sum of the tickets, beyond the one ticket that each floor can lose. */
#define ROUNDING_SLACK (TOTAL_TICKETS >> 36)

/* Return floor(probability * 2**60) for a probability in [0, 1], by shifting its 53-bit mantissa. Below 2**-63 the
 * shift would be undefined, and the result is 0. */
static inline int64_t floor_tickets(double probability)
{
    const uint64_t bits = bits_of(probability);
    const uint64_t implicit_bit = (uint64_t)1 << 52;
    const uint64_t mantissa = (bits & (implicit_bit - 1)) | implicit_bit;
    const uint64_t shift = 1023 - (bits >> 52);
    return shift > 63 ? 0 : (int64_t)(mantissa << 8 >> (shift & 63));
}

typedef struct {
    int64_t sum;    /* the sum of one part's tickets */
    int64_t argmax; /* the first index in the part that has the whole row's largest probability, or -1 */
} Floors;

/* Replace each weight in `buffer` by floor(weight / total * 2**60). */
MULTIVERSIONED static Floors round_down_to_tickets(int64_t *buffer, int64_t length, double total)
{
    Floors floors = {0, -1};
    const double max_probability = 1.0 / total; /* the largest logit has the weight 1 */
    for (int64_t first = 0; first < length; first += TILE_SIZE) {
        const int tile_size = (int)(length - first < TILE_SIZE ? length - first : TILE_SIZE);
        double weights[TILE_SIZE];
        int64_t has_maximum = 0;
        memcpy(weights, buffer + first, (size_t)tile_size * sizeof *weights);
        for (int j = 0; j < tile_size; j++) {
            const double probability = weights[j] / total;
            const int64_t ticket = floor_tickets(probability);
            has_maximum |= probability == max_probability;
            buffer[first + j] = ticket;
            floors.sum += ticket;
        }
        for (int j = 0; has_maximum && floors.argmax < 0; j++)
            if (weights[j] / total == max_probability)
                floors.argmax = first + j;
    }
    return floors;
}

enum {
    /* Threads divide a row into this many parts. Each is a subtree of the pairwise sum, so the split changes no bit. */
    PARTS = 16,
    /* A shorter row is finished before another thread could start. */
    MIN_PARALLEL_LENGTH = PARTS << 9
};

/* The entry point of the forward pass's thread pool, which is in the other shared library. It calls work(context,
 * thread, threads) on each thread, and waits for all of them. */
typedef void threadpool_run(void (*work)(void *, int, int), void *context, int threads);

typedef struct {
    threadpool_run *run;
    int64_t threads;
} ThreadPool;

/* The state that the threads share in passes 2 and 3. Part i covers the indices from bounds[i] up to bounds[i + 1]. */
typedef struct {
    const float *logits;
    SoftmaxParams params;
    int64_t *tickets, bounds[PARTS + 1];
    int parts;
    double sums[PARTS];
    Floors floors[PARTS];
} SoftmaxJob;

/* Run pass 2 on this thread's parts. */
static void exp_task(void *context, int thread, int threads)
{
    SoftmaxJob *job = context;
    for (int i = job->parts * thread / threads; i < job->parts * (thread + 1) / threads; i++) {
        const int64_t first = job->bounds[i];
        job->sums[i] = exp_and_sum(job->logits + first, job->bounds[i + 1] - first, job->params, job->tickets + first);
    }
}

/* Run pass 3 on this thread's parts. By now, sums[0] is the sum of all weights. */
static void round_down_task(void *context, int thread, int threads)
{
    SoftmaxJob *job = context;
    for (int i = job->parts * thread / threads; i < job->parts * (thread + 1) / threads; i++) {
        const int64_t first = job->bounds[i];
        job->floors[i] = round_down_to_tickets(job->tickets + first, job->bounds[i + 1] - first, job->sums[0]);
    }
}

static int is_parallel(int64_t length, ThreadPool pool) { return pool.threads > 1 && length >= MIN_PARALLEL_LENGTH; }

static void run_task(void (*work)(void *, int, int), void *context, int64_t length, ThreadPool pool)
{
    if (is_parallel(length, pool))
        pool.run(work, context, pool.threads < PARTS ? (int)pool.threads : PARTS);
    else
        work(context, 0, 1);
}

/* Divide the row into parts, and run pass 2. It leaves the sum of all weights in sums[0]. */
static void sum_weights(SoftmaxJob *job, int64_t length, ThreadPool pool)
{
    const int parts = is_parallel(length, pool) ? PARTS : 1;
    job->parts = parts;
    job->bounds[parts] = length;
    for (int step = parts; step > 1; step /= 2)
        for (int i = 0; i < parts; i += step)
            job->bounds[i + step / 2] = job->bounds[i] + left_half(job->bounds[i + step] - job->bounds[i]);
    run_task(exp_task, job, length, pool);
    for (int step = 1; step < parts; step *= 2)
        for (int i = 0; i < parts; i += 2 * step)
            job->sums[i] += job->sums[i + step];
}

/* Store the sum of exp(logit - max_logit) over logits[length] in `sum`, for logprobs. Returns 0.
 *
 * `max_logit` must be the largest logit, and finite. It requires scratch[length]. `run` may be NULL for one thread. */
EXPORT int64_t dspark_sum_of_exponentials(const float *logits, int64_t length, double max_logit, double *sum,
                                          int64_t *scratch, threadpool_run *run, int64_t threads)
{
    SoftmaxJob job = {.logits = logits, .params = {max_logit, 1.0}, .tickets = scratch};
    sum_weights(&job, length, (ThreadPool){run, threads});
    *sum = job.sums[0];
    return 0;
}

/* Run passes 2 and 3 on logits that are all finite. Returns 0, or REFUSED if a sum is implausible. */
static int64_t softmax_to_tickets(const float *logits, int64_t length, SoftmaxParams params, int64_t *tickets,
                                  ThreadPool pool)
{
    SoftmaxJob job = {.logits = logits, .params = params, .tickets = tickets};
    sum_weights(&job, length, pool);
    if (!(job.sums[0] >= 1.0 && job.sums[0] <= (double)length))
        return REFUSED;
    run_task(round_down_task, &job, length, pool);
    int64_t leftover = TOTAL_TICKETS;
    int64_t argmax = -1;
    for (int i = 0; i < job.parts; i++) {
        leftover -= job.floors[i].sum;
        if (argmax < 0 && job.floors[i].argmax >= 0)
            argmax = job.bounds[i] + job.floors[i].argmax;
    }
    if (leftover > length + ROUNDING_SLACK || leftover < -(length + ROUNDING_SLACK))
        return REFUSED;
    tickets[argmax] += leftover;
    return 0;
}

/* Find the ordered_bits() of the largest and the smallest logit. */
MULTIVERSIONED static void find_min_max(const float *logits, int64_t length, int32_t *highest, int32_t *lowest)
{
    int32_t high = INT32_MIN;
    int32_t low = INT32_MAX;
    for (int64_t i = 0; i < length; i++) {
        const int32_t ordered = ordered_bits(logits[i]);
        high = ordered > high ? ordered : high;
        low = ordered < low ? ordered : low;
    }
    *highest = high;
    *lowest = low;
}

typedef struct {
    const float *logits;
    int64_t length;
    int32_t highest[PARTS], lowest[PARTS];
    int threads;
} MinMaxJob;

static void min_max_task(void *context, int thread, int threads)
{
    MinMaxJob *job = context;
    const int64_t first = job->length * thread / threads;
    const int64_t stop = job->length * (thread + 1) / threads;
    find_min_max(job->logits + first, stop - first, job->highest + thread, job->lowest + thread);
    if (!thread)
        job->threads = threads;
}

/* Run pass 1 on the thread pool. The LM head has left each thread's logits in that core's cache, and pass 2 will read
 * them there too. */
static void find_min_max_parallel(const float *logits, int64_t length, ThreadPool pool, int32_t *highest,
                                  int32_t *lowest)
{
    MinMaxJob job = {.logits = logits, .length = length};
    run_task(min_max_task, &job, length, pool);
    *highest = INT32_MIN;
    *lowest = INT32_MAX;
    for (int i = 0; i < job.threads; i++) {
        *highest = job.highest[i] > *highest ? job.highest[i] : *highest;
        *lowest = job.lowest[i] < *lowest ? job.lowest[i] : *lowest;
    }
}

/* Copy the logits other than -inf to kept[length], in order, and return their number. */
static int64_t gather_finite(const float *logits, int64_t length, float *kept)
{
    int64_t finite_count = 0;
    for (int64_t i = 0; i < length; i++) {
        kept[finite_count] = logits[i];
        finite_count += ordered_bits(logits[i]) != ORDERED_MINUS_INF;
    }
    return finite_count;
}

/* Undo gather_finite(): move the tickets from the front to their tokens' indices, and give masked tokens 0. */
static void scatter_tickets(const float *logits, int64_t length, int64_t finite_count, int64_t *tickets)
{
    for (int64_t i = length - 1; i >= 0; i--) {
        const int64_t finite = ordered_bits(logits[i]) != ORDERED_MINUS_INF;
        finite_count -= finite;
        tickets[i] = finite ? tickets[finite_count] : 0;
    }
}

/* Convert logits[length] to tickets[length] at a temperature > 0. A token that is masked with -inf gets no tickets.
 *
 * It requires length >= 1 and scratch[length]. `run` may be NULL if `threads` is 1. Returns 0, or REFUSED if a logit is
 * NaN or +inf, or if none is finite. */
EXPORT int64_t dspark_target_row(const float *logits, int64_t length, double temperature, int64_t *tickets,
                                 float *scratch, threadpool_run *run, int64_t threads)
{
    const ThreadPool pool = {run, threads};
    int32_t highest, lowest;
    float max_logit;
    find_min_max_parallel(logits, length, pool, &highest, &lowest);
    if (highest >= ORDERED_INF || highest <= ORDERED_MINUS_INF || lowest < ORDERED_MINUS_INF)
        return REFUSED;
    const int32_t bits = highest ^ (highest >> 31 & 0x7FFFFFFF); /* the inverse of ordered_bits() */
    memcpy(&max_logit, &bits, sizeof max_logit);
    const SoftmaxParams params = {max_logit, temperature};
    if (lowest > ORDERED_MINUS_INF)
        return softmax_to_tickets(logits, length, params, tickets, pool);
    const int64_t finite_count = gather_finite(logits, length, scratch);
    if (softmax_to_tickets(scratch, finite_count, params, tickets, pool) < 0)
        return REFUSED;
    scatter_tickets(logits, length, finite_count, tickets);
    return 0;
}
