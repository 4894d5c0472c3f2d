/* The normalised fast Walsh-Hadamard transform, H[i, j] = (-1)^popcount(i & j) / sqrt(n). It is its own inverse.
 *
 * Each step replaces all pairs (a, b) at one distance by (a + b, a - b). The distances ascend with any vector width, so
 * all instruction sets give bit-identical results.
 */
#ifndef DSPARK_STEP_SIMD_WALSH_HADAMARD_H
#define DSPARK_STEP_SIMD_WALSH_HADAMARD_H

#include <math.h>

#include "../common.h"
#include "simd.h"

/* Do one step within a vector, for a distance below LANES. The compiler computes `signs` at compile time. */
INLINE vec_f32 butterfly_lanes(vec_f32 x, const int DISTANCE)
{
    vec_f32 signs = {0};
    UNROLLED for (int lane = 0; lane < LANES; lane++)
        signs[lane] = lane & DISTANCE ? -1.0f : 1.0f;
    return fmadd(x, signs, swap_lanes(x, DISTANCE));
}

/* Transform each block of `x` in place. `block_size` is a power of two, and both it and LANES divide `count`. */
static void walsh_hadamard(float *x, int64_t count, int64_t block_size)
{
    const float scale = 1 / sqrtf((float)block_size);
    for (int64_t i = 0; i < count; i += LANES) {
        vec_f32 values = load(x + i) * scale;
        UNROLLED for (int step = 0; step < __builtin_ctz(LANES); step++)
            if (1 << step < block_size)
                values = butterfly_lanes(values, 1 << step);
        store(x + i, values);
    }
    for (int64_t distance = LANES; distance < block_size; distance *= 2)
        for (int64_t first = 0; first < count; first += 2 * distance)
            for (int64_t i = first; i < first + distance; i += LANES) {
                const vec_f32 a = load(x + i);
                const vec_f32 b = load(x + i + distance);
                store(x + i, a + b);
                store(x + i + distance, a - b);
            }
}

#endif
