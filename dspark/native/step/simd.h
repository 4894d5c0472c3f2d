/* Vectors of LANES floats or 32-bit integers, in the instructions of the file that includes this.
 *
 * That file defines LANES, TILE (rows that share one reading of the weights: two registers each) and INSTRUCTIONS, a
 * header with conversions, reductions, and these:
 *
 *   add_pairs(total, w, x)  adds to each lane the two products of its 16-bit halves. The sum wraps around, because
 *                           a damaged model's NaNs saturate the integers of attention.
 *   add_bytes(total, w, x)  the same for its four bytes; `finish_bytes` ends a run of them. With SHORT_SUMS
 *                           they collect until then in the lane's 16-bit halves, two bytes in each, where a sum may
 *                           wrap around but the two products together must fit. With UNSIGNED_WEIGHTS w has no sign
 *   finish_times(total, f)  with WEAVES: `finish_bytes`, each half times that half of f
 *   high_halves(a, b)       with WEAVES: products of 16-bit halves, over 2^15 and rounded
 *   look_up(table, places)  for each byte of `places` that byte of the table's same 16; 0 for the place 128
 *   bytes_as_ints(from)     LANES bytes without a sign, one in each lane
 *   first_longs(a, b)       of each 16 bytes, the first 8 of a and of b; `second_longs` has the others
 *   KEEP(v)                 holds a sum in its register: left alone the compiler reorders a block and spills. HOLD
 *                           does so for a sum of integers
 *
 * Products and sums are never fused by the compiler's choice (-ffp-contract=off): `fused` is the only place, so that a
 * row's bits do not depend on how many rows were compiled into one loop.
 */
#ifndef DSPARK_SIMD_H
#define DSPARK_SIMD_H

#include <string.h>

#include "step.h"

/* Output columns of a panel: two vectors share every load of an activation. */
#define COLUMNS (2 * LANES)
#ifdef __clang__
/* Given a count, clang would unroll by it before inlining has made the bounds constants. */
#define UNROLLED _Pragma("clang loop unroll(full)")
#else
#define UNROLLED _Pragma("GCC unroll 16")
#endif
#define BOTH UNROLLED for (int h = 0; h < 2; h++)
#define EACH_ROW UNROLLED for (int r = 0; r < R; r++)

typedef float floats __attribute__((vector_size(4 * LANES)));
typedef int32_t ints __attribute__((vector_size(4 * LANES)));
typedef uint32_t unsigned_ints __attribute__((vector_size(4 * LANES)));
typedef uint64_t longs __attribute__((vector_size(4 * LANES)));
typedef uint16_t shorts __attribute__((vector_size(4 * LANES)));
typedef int16_t signed_shorts __attribute__((vector_size(4 * LANES)));
typedef uint8_t octets __attribute__((vector_size(4 * LANES)));
typedef uint16_t halves __attribute__((vector_size(2 * LANES)));

INLINE floats load(const void *from)
{
    floats v;
    memcpy(&v, from, sizeof v);
    return v;
}
INLINE void store(float *to, floats v) { memcpy(to, &v, sizeof v); }
INLINE floats all(float x) { return x - (floats){0}; }
INLINE ints repeated(const void *from)
{
    int32_t word;
    memcpy(&word, from, sizeof word);
    return word + (ints){0};
}
INLINE ints widened(const void *from)
{
    halves h;
    memcpy(&h, from, sizeof h);
    return __builtin_convertvector(h, ints);
}
INLINE floats as_floats(ints v) { return __builtin_convertvector(v, floats); }
/* Lanes 0 and 1 change places, 2 and 3, and so on. */
INLINE floats neighbours(floats v) { return (floats)((longs)v << 32 | (longs)v >> 32); }

#include INSTRUCTIONS
#ifndef HOLD
#define HOLD KEEP
#endif
#ifndef WEAVES
#define WEAVES 0
#endif

/* The nearest integers of values below 2^22. */
#define ROUNDING 12582912.0f /* 1.5 * 2^23 */
INLINE ints nearest(floats v) { return (ints)(v + ROUNDING) - 0x4b400000; }

/* x * 2^n, where `shifted` is n + ROUNDING. */
INLINE floats times_power_of_two(floats x, floats shifted)
{
    return (floats)((unsigned_ints)x + ((unsigned_ints)shifted << 23));
}

/* Replace `count` vectors, at most those of a BLOCK, by their exp. It is within 2 ulp for values in [-87, 87], and
 * meaningless outside: 2^n times a polynomial of the rest (Cephes).
 *
 * It takes one step for all vectors at a time, because each is a long chain, and the processor overlaps only short
 * ones.
 */
INLINE void exponentiate(const int count, floats *x)
{
    static const float coefficients[] = {1.3981999507e-3f, 8.3334519073e-3f, 4.1665795894e-2f, 1.6666665459e-1f,
                                         5.0000001201e-1f};
    floats shifted[BLOCK / LANES], p[BLOCK / LANES]; /* `shifted` has n in its low bits */
    UNROLLED for (int i = 0; i < count; i++)
        shifted[i] = x[i] * 1.44269504f + ROUNDING;
    UNROLLED for (int i = 0; i < count; i++) {
        const floats n = shifted[i] - ROUNDING;
        x[i] = fused(n, all(2.12194440e-4f), fused(n, all(-0.693359375f), x[i]));
        p[i] = all(1.9875691500e-4f);
    }
    UNROLLED for (int degree = 0; degree < 5; degree++) {
        UNROLLED for (int i = 0; i < count; i++) {
            p[i] = fused(p[i], x[i], all(coefficients[degree]));
            if (count > 1)
                KEEP(p[i]);
        }
    }
    UNROLLED for (int i = 0; i < count; i++)
        x[i] = times_power_of_two(fused(p[i] * x[i], x[i], x[i] + 1.0f), shifted[i]);
}

/* The same with half the instructions and a relative error of 1e-4, for results that are rounded to integers. */
INLINE void exponentiate_roughly(const int count, floats *x)
{
    floats shifted[BLOCK / LANES], p[BLOCK / LANES];
    UNROLLED for (int i = 0; i < count; i++)
        shifted[i] = fused(x[i], all(1.44269504f), all(ROUNDING));
    UNROLLED for (int i = 0; i < count; i++) {
        x[i] = fused(x[i], all(1.44269504f), ROUNDING - shifted[i]);
        KEEP(x[i]);
    }
    UNROLLED for (int i = 0; i < count; i++) {
        p[i] = fused(fused(x[i], all(0.05500893f), all(0.24221097f)), x[i], all(0.69328293f));
        KEEP(p[i]);
    }
    UNROLLED for (int i = 0; i < count; i++)
        x[i] = times_power_of_two(fused(p[i], x[i], all(1.0f)), shifted[i]);
}

/* The exp of one vector, whose values are clamped to [-87, 87]. */
INLINE floats exponential(floats x)
{
    x = larger(x, all(-87.0f));
    x = -larger(-x, all(-87.0f));
    exponentiate(1, &x);
    return x;
}

#endif
