/* The inner loop of a matmul without its loads and scales. Benchmarks time it to find the CPU's peak rate of
 * multiply-adds, which no kernel can exceed. Inference never calls it.
 */
#ifndef DSPARK_STEP_MATMUL_PEAK_BENCHMARK_H
#define DSPARK_STEP_MATMUL_PEAK_BENCHMARK_H

#include "../common.h"
#include "../simd/simd.h"
#include "../step.h"

/* Do `count` scalar multiply-adds, in fp32 or in int8, with as many accumulators as a full tile has. */
INLINE void multiply_in_registers(const int IN_FLOATS, int64_t count)
{
    const int ROWS = TILE_ROWS;
    /* This is volatile, so that the compiler can neither predict nor drop the results. */
    volatile vec_i32 opaque = {0};
    vec_i32 acc[TILE_ROWS][2] = {{{0}}};
    const vec_i32 w = opaque;
    for (int64_t remaining = count; remaining > 0; remaining -= TILE_ROWS * PANEL_COLUMNS * (IN_FLOATS ? 1 : 4)) {
        vec_i32 x = opaque;
        EACH_ROW(r, ROWS)
            EACH_VECTOR(v) {
                PIN_REGISTER(x);
                acc[r][v] =
                    IN_FLOATS ? (vec_i32)fmadd((vec_f32)w, (vec_f32)x, (vec_f32)acc[r][v]) : dot_i8(acc[r][v], w, x);
                PIN_REGISTER(acc[r][v]);
            }
    }
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            opaque = acc[r][v];
}

/* Run one thread's share of a `peak_benchmark`. */
static void benchmark_multiply(void *context, int thread_index, int thread_count)
{
    const peak_benchmark *args = context;
    (void)thread_index;
    if (args->in_floats)
        multiply_in_registers(/*IN_FLOATS=*/1, args->count / thread_count);
    else
        multiply_in_registers(/*IN_FLOATS=*/0, args->count / thread_count);
}

#endif
