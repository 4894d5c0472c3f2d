/* Sums and dot products over an array, in an order that does not depend on the vector width.
 *
 * Float addition is not associative, so each sum states how many *partial sums* it keeps: 8, 16 or 32. Element i goes
 * to partial sum i % that number, in ascending order. More than eight are then folded into eight, again in ascending
 * order, and those are added as
 *
 *   ((s0 + s4) + (s2 + s6)) + ((s1 + s5) + (s3 + s7))
 *
 * That is the natural order for AVX2's eight lanes. With four lanes, two vectors hold the eight sums. With sixteen, the
 * first eight lanes hold them, and the others are ignored.
 */
#ifndef DSPARK_STEP_SIMD_SUMS_H
#define DSPARK_STEP_SIMD_SUMS_H

#include "../common.h"
#include "simd.h"

/* The number of vectors that hold eight floats. */
#define VECTORS_PER_EIGHT (LANES == 4 ? 2 : 1)

typedef struct {
    vec_f32 vectors[VECTORS_PER_EIGHT];
} eight_sums;

/* Add an array's vector number `index` to the partial sums. */
INLINE void add_to_sums(eight_sums *sums, int index, vec_f32 values)
{
    sums->vectors[index % VECTORS_PER_EIGHT] += values;
    if (LANES == 16)
        sums->vectors[0] += swap_lanes(values, /*DISTANCE=*/8);
}

/* Return the total of the partial sums in lane 0. With sixteen lanes, lane 8 gets the total of the other eight. */
INLINE vec_f32 add_eight_sums(eight_sums sums)
{
    vec_f32 total = sums.vectors[0];
    total += LANES == 4 ? sums.vectors[VECTORS_PER_EIGHT - 1] : swap_lanes(total, /*DISTANCE=*/4);
    total += swap_lanes(total, /*DISTANCE=*/2);
    return total + swap_lanes(total, /*DISTANCE=*/1);
}

/* Return the total of SUM_COUNT partial sums, which is 16 or 32. */
INLINE float add_partial_sums(const int SUM_COUNT, const vec_f32 *partial_sums)
{
    eight_sums sums = {{{0}}};
    UNROLLED for (int v = 0; v < SUM_COUNT / LANES; v++)
        add_to_sums(&sums, v, partial_sums[v]);
    return add_eight_sums(sums)[0];
}

/* Return a dot product with SUM_COUNT partial sums, which is 16 or 32 and divides `count`. */
INLINE float dot_with_partial_sums(const int SUM_COUNT, const float *x, const float *y, int64_t count)
{
    vec_f32 sums[BLOCK / LANES] = {{0}};
    for (int64_t first = 0; first < count; first += SUM_COUNT) {
        UNROLLED for (int i = 0; i < SUM_COUNT; i += LANES)
            sums[i / LANES] = fmadd(load(x + first + i), load(y + first + i), sums[i / LANES]);
    }
    return add_partial_sums(SUM_COUNT, sums);
}

/* Return a dot product with eight partial sums. */
INLINE float dot(const float *x, const float *y, int64_t count)
{
    eight_sums sums = {{{0}}};
    for (int64_t first = 0; first < count; first += VECTORS_PER_EIGHT * LANES) {
        UNROLLED for (int v = 0; v < VECTORS_PER_EIGHT; v++) {
            const vec_f32 a = load(x + first + v * LANES);
            const vec_f32 b = load(y + first + v * LANES);
            sums.vectors[v] = fmadd(a, b, sums.vectors[v]);
            if (LANES == 16)
                sums.vectors[v] = fmadd(swap_lanes(a, /*DISTANCE=*/8), swap_lanes(b, /*DISTANCE=*/8), sums.vectors[v]);
        }
    }
    return add_eight_sums(sums)[0];
}

/* Return a dot product with enough partial sums to keep the FMA units busy. `count` is a multiple of BLOCK. */
INLINE float long_dot(const float *x, const float *y, int64_t count)
{
    return dot_with_partial_sums(/*SUM_COUNT=*/BLOCK, x, y, count);
}

INLINE float sum_of_squares(const float *x, int64_t count)
{
    return dot_with_partial_sums(/*SUM_COUNT=*/16, x, x, count);
}

#endif
