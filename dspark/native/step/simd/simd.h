/* The SIMD layer, through which one source of the kernels serves every instruction set. Vectors are GCC vector types,
 * so arithmetic operators work lane by lane, a comparison gives -1 or 0, and a cast reinterprets the bits.
 *
 * Each file in isa/ defines these parameters before it includes the kernels:
 *
 *   LANES         the number of 32-bit lanes in a vector
 *   TILE_ROWS     the most rows (tokens) that a matmul kernel computes at once, with two registers for each
 *   SIMD_BACKEND  the header that implements the operations below: x86.h, neon.h or plain.h
 *   HAS_INT8_DOT  defined if the CPU sums int8 products in 32 bits (VNNI or SDOT)
 *   HAS_I8MM      defined if it also has ARM's SMMLA
 *
 * Besides converting loads and stores, reductions and `fmadd`, a backend provides these operations:
 *
 *   dot_i16(acc, w, x)          Add the two int16 products in each lane to `acc`. The sum wraps around on overflow,
 *                               which happens when a damaged model's NaNs saturate attention's integers.
 *   dot_i8(acc, w, x)           Add the four int8 products in each lane to `acc`.
 *   widen_dot_i8(acc)           Turn the accumulator of a series of `dot_i8` into one int32 per lane.
 *   lookup_bytes(table, index)  Look each byte up in a table of 16, like PSHUFB. The index 128 gives 0.
 *   round_to_i16(a, b)          Round to int16. Each quad (see quads.h) gets its four lanes of `a`, and then of `b`.
 *   narrow_to_i8(a, b)          Narrow int16 to int8 in the same order. Both require values that fit the result.
 *   PIN_REGISTER(v)             Force `v` into a register here. Otherwise the compiler reorders the loop and spills.
 *   PIN_INT_ACCUMULATOR(v)      The form of PIN_REGISTER for an integer accumulator.
 *
 * The backends for VNNI and NEON add a few operations of their own.
 *
 * A backend describes its `dot_i8` with these macros:
 *
 *   UNSIGNED_WEIGHTS     The bytes of `w` are unsigned, as on x86.
 *   INT16_ACCUMULATORS   Each lane of `acc` is two int16 sums, and each gets two of the four products (PMADDUBSW).
 *                        A sum may wrap around on the way, but each pair of products and the result must fit.
 *   DOT_INSTRUCTION      This is its `enum dot_instruction`, which selects the variant of the weights' layouts.
 *
 * The build sets -ffp-contract=off, so `fmadd` is the only fused operation. If the compiler could choose, a row's
 * rounding would depend on how many rows its kernel was specialised for.
 */
#ifndef DSPARK_STEP_SIMD_SIMD_H
#define DSPARK_STEP_SIMD_SIMD_H

#include "../common.h"
#include "vectors.h"

#include SIMD_BACKEND
#ifndef PIN_INT_ACCUMULATOR
#define PIN_INT_ACCUMULATOR PIN_REGISTER
#endif
#ifdef INT16_ACCUMULATORS
#define DOT_INSTRUCTION DOT_PMADDUBSW
#endif

#ifndef NEON_VECTORS
/* Add the dot products of `x` with both vectors of weights `w` to `acc`: with `dot_i8` if INT8, else `dot_i16`.
 *
 * In AVX2, both multiplications come before both additions, which is up to 3 % faster on Zen 3. */
INLINE void dot_both_vectors(const int INT8, vec_i32 acc[2], const vec_i32 w[2], vec_i32 x)
{
#if defined(INT16_ACCUMULATORS) && LANES == 8
    vec_i32 products[2];
    EACH_VECTOR(v)
        products[v] = INT8 ? dot_i8((vec_i32){0}, w[v], x) : dot_i16((vec_i32){0}, w[v], x);
    __asm__ volatile("" : : "v"(products[0]), "v"(products[1]));
    EACH_VECTOR(v) {
        acc[v] = INT8 ? (vec_i32)((vec_u16)acc[v] + (vec_u16)products[v])
                      : (vec_i32)((vec_u32)acc[v] + (vec_u32)products[v]);
        PIN_INT_ACCUMULATOR(acc[v]);
    }
#else
    EACH_VECTOR(v) {
        acc[v] = INT8 ? dot_i8(acc[v], w[v], x) : dot_i16(acc[v], w[v], x);
        PIN_INT_ACCUMULATOR(acc[v]);
    }
#endif
}
#endif

#endif
