/* Operations on *quads*, which are runs of four lanes. A vector has one, two or four of them.
 *
 * Shuffles within a quad are cheap on every CPU. Code that gives each quad its own piece of work therefore needs no
 * reduction across a whole vector, and adds in the same order at any vector width.
 */
#ifndef DSPARK_STEP_SIMD_QUADS_H
#define DSPARK_STEP_SIMD_QUADS_H

#include "../common.h"
#include "simd.h"

#define QUADS (LANES / 4)

/* EACH_QUAD(f, ...) lists f(0, ...), f(1, ...) and so on, for the quads of a vector. */
#if QUADS == 1
#define EACH_QUAD(f, ...) f(0, __VA_ARGS__)
#elif QUADS == 2
#define EACH_QUAD(f, ...) f(0, __VA_ARGS__), f(1, __VA_ARGS__)
#else
#define EACH_QUAD(f, ...) f(0, __VA_ARGS__), f(1, __VA_ARGS__), f(2, __VA_ARGS__), f(3, __VA_ARGS__)
#endif

/* Fill each quad with four lanes of the same quad of `a`, which are numbered 0 to 3, or of `b`, numbered 4 to 7. */
#define SHUFFLE_IN_QUADS(a, b, i, j, k, l) SHUFFLE(vec_i32, a, b, EACH_QUAD(LANES_IN_QUAD, i, j, k, l))
#define LANES_IN_QUAD(quad, i, j, k, l) LANE_IN(quad, i), LANE_IN(quad, j), LANE_IN(quad, k), LANE_IN(quad, l)
#define LANE_IN(quad, i) ((i) / 4 * LANES + 4 * (quad) + (i) % 4)

/* Reorder each quad from {0, 1, 2, 3} to {1, 0, 3, 2}, or to {2, 3, 0, 1}. */
#define SWAP_NEIGHBOURS(v) SHUFFLE_IN_QUADS(v, v, 1, 0, 3, 2)
#define SWAP_QUAD_HALVES(v) SHUFFLE_IN_QUADS(v, v, 2, 3, 0, 1)

/* Return the even quads of `a`, followed by those of `b`. If ODD is 1, take the odd quads instead. */
#define ALTERNATE_QUADS(a, b, ODD) SHUFFLE(vec_i32, a, b, EACH_QUAD(ALTERNATE_QUAD, ODD))
#define ALTERNATE_QUAD(quad, ODD) WHOLE_QUAD(8 * (quad) + 4 * (ODD))
#define WHOLE_QUAD(lane) (lane), (lane) + 1, (lane) + 2, (lane) + 3

/* Transpose QUADS vectors, so that quad j of vector i becomes quad i of vector j. */
INLINE void transpose_quads(vec_f32 v[QUADS])
{
    UNROLLED for (int done = 1; done < QUADS; done *= 2) {
        vec_f32 old[QUADS];
        UNROLLED for (int i = 0; i < QUADS; i++)
            old[i] = v[i];
        UNROLLED for (int i = 0; i < QUADS / 2; i++) {
            v[i] = ALTERNATE_QUADS(old[2 * i], old[2 * i + 1], /*ODD=*/0);
            v[QUADS / 2 + i] = ALTERNATE_QUADS(old[2 * i], old[2 * i + 1], /*ODD=*/1);
        }
    }
}

/* Return (v0 + v1) + (v2 + v3) in all lanes of each quad. */
INLINE vec_f32 sum_in_quads(vec_f32 v)
{
    v += SWAP_NEIGHBOURS(v);
    return v + SWAP_QUAD_HALVES(v);
}

/* Return the largest lane of each quad in all its lanes. */
INLINE vec_i32 max_in_quads(vec_i32 v)
{
    v = vec_max_i32(v, SWAP_NEIGHBOURS(v));
    return vec_max_i32(v, SWAP_QUAD_HALVES(v));
}

#ifdef PLAIN_VECTORS
/* The plain backend's narrowing conversions: floats to int16, and int16 to int8. The result is `a`, and then `b`. */
INLINE vec_i32 round_to_i16(vec_f32 a, vec_f32 b)
{
    /* Adding 1.5 * 2^23 leaves the nearest integer in the low bits. */
    const half_vec_u16 halves[] = {__builtin_convertvector((vec_i32)(a + 0x1.8p23f), half_vec_u16),
                                   __builtin_convertvector((vec_i32)(b + 0x1.8p23f), half_vec_u16)};
    return (vec_i32)load(halves);
}
INLINE vec_i32 narrow_to_i8(vec_i32 a, vec_i32 b)
{
    typedef uint8_t half_vec_u8 __attribute__((vector_size(2 * LANES)));
    const half_vec_u8 halves[] = {__builtin_convertvector((vec_u16)a, half_vec_u8),
                                  __builtin_convertvector((vec_u16)b, half_vec_u8)};
    return (vec_i32)load(halves);
}
#endif

#endif
