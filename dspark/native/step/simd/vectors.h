/* The vector types, and the operations on them that need no intrinsics. simd.h gives the overview. */
#ifndef DSPARK_STEP_SIMD_VECTORS_H
#define DSPARK_STEP_SIMD_VECTORS_H

#include <string.h>

#include "../common.h"

/* Without the parameters from a file in isa/, as in an editor or a test, a header gets the plain backend. */
#ifndef LANES
#define LANES 4
#define TILE_ROWS 4
#define SIMD_BACKEND "plain.h"
#endif

/* A *panel* is the output features that a matmul computes at once. It is two vectors wide, to reuse each input. */
#define PANEL_COLUMNS (2 * LANES)

/* UNROLLED fully unrolls the loop that follows it. */
#ifdef __clang__
/* Given a count, clang would unroll by it before inlining has made the bounds constants. */
#define UNROLLED _Pragma("clang loop unroll(full)")
#else
#define UNROLLED _Pragma("GCC unroll 16")
#endif
#define NOT_UNROLLED _Pragma("GCC unroll 1")

/* Loop over the two vectors of a panel. Vector `v` holds the LANES columns from v * LANES on. */
#define EACH_VECTOR(v) UNROLLED for (int v = 0; v < 2; v++)
/* Loop over the rows of a tile. `rows` must be a constant after inlining. */
#define EACH_ROW(r, rows) UNROLLED for (int r = 0; r < (rows); r++)

/* Keep the compiler from moving loads and stores across this point, which would raise the register pressure. */
#define COMPILER_BARRIER() __asm__("" ::: "memory")
/* Make a local array live on the stack, so that the registers stay free for other accumulators. */
#define FORCE_TO_MEMORY(array) __asm__("" : : "r"(array) : "memory")

typedef float vec_f32 __attribute__((vector_size(4 * LANES)));
typedef int32_t vec_i32 __attribute__((vector_size(4 * LANES)));
typedef uint32_t vec_u32 __attribute__((vector_size(4 * LANES)));
typedef uint64_t vec_u64 __attribute__((vector_size(4 * LANES)));
typedef uint16_t vec_u16 __attribute__((vector_size(4 * LANES)));
typedef int16_t vec_i16 __attribute__((vector_size(4 * LANES)));
typedef uint8_t vec_u8 __attribute__((vector_size(4 * LANES)));
typedef uint16_t half_vec_u16 __attribute__((vector_size(2 * LANES)));

/* Load a vector from any alignment. Callers cast the result if the memory holds integers. */
INLINE vec_f32 load(const void *src)
{
    vec_f32 v;
    memcpy(&v, src, sizeof v);
    return v;
}
INLINE void store(float *dst, vec_f32 v) { memcpy(dst, &v, sizeof v); }
INLINE vec_f32 broadcast(float x) { return x - (vec_f32){0}; }

/* Copy the four bytes at `src` into every lane. */
INLINE vec_i32 broadcast_word(const void *src)
{
    int32_t word;
    memcpy(&word, src, sizeof word);
    return word + (vec_i32){0};
}
INLINE vec_i32 load_u16_as_i32(const void *src)
{
    half_vec_u16 packed;
    memcpy(&packed, src, sizeof packed);
    return __builtin_convertvector(packed, vec_i32);
}
INLINE vec_f32 i32_to_f32(vec_i32 v) { return __builtin_convertvector(v, vec_f32); }

/* Swap each lane with the one whose index differs in the bit DISTANCE. The compiler makes one shuffle of this. */
INLINE vec_f32 swap_lanes(vec_f32 v, const int DISTANCE)
{
    vec_f32 swapped = {0};
    UNROLLED for (int lane = 0; lane < LANES; lane++)
        swapped[lane] = v[(lane ^ DISTANCE) % LANES];
    return swapped;
}

/* Swap lanes 0 and 1, lanes 2 and 3, and so on. */
INLINE vec_f32 swap_lane_pairs(vec_f32 v) { return (vec_f32)((vec_u64)v << 32 | (vec_u64)v >> 32); }

#endif
