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
 *   PIN_REGISTER(v)             Force `v` into a register here. Otherwise the compiler reorders the loop and spills.
 *   PIN_INT_ACCUMULATOR(v)      Do the same for an integer accumulator.
 *
 * A backend describes its `dot_i8` with these macros:
 *
 *   UNSIGNED_WEIGHTS     The bytes of `w` are unsigned, as on x86.
 *   INT16_ACCUMULATORS   Each lane of `acc` is two int16 sums, and each gets two of the four products (PMADDUBSW).
 *                        A sum may wrap around on the way, but each pair of products and the result must fit.
 *   INTERLEAVE_K_QUANTS  It has the two further operations that matmul/interleaved_k_quants.h needs.
 *
 * The build sets -ffp-contract=off, so `fmadd` is the only fused operation. If the compiler could choose, a row's bits
 * would depend on how many rows its kernel was specialised for.
 */
#ifndef DSPARK_SIMD_H
#define DSPARK_SIMD_H

#include <string.h>

#include "step.h"

/* The number of output features in a panel of weights. It is two vectors, so each broadcast activation is used
 * twice. */
#define PANEL_COLUMNS (2 * LANES)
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

/* Swap lanes 0 and 1, lanes 2 and 3, and so on. */
INLINE vec_f32 swap_lane_pairs(vec_f32 v) { return (vec_f32)((vec_u64)v << 32 | (vec_u64)v >> 32); }

#include SIMD_BACKEND
#ifndef PIN_INT_ACCUMULATOR
#define PIN_INT_ACCUMULATOR PIN_REGISTER
#endif
#ifndef INTERLEAVE_K_QUANTS
#define INTERLEAVE_K_QUANTS 0
#endif

/* Adding 1.5 * 2^23 to a float rounds it to an integer, which then stands in the low bits of the mantissa. */
#define ROUNDING_MAGIC 12582912.0f

/* Round to the nearest integers, for magnitudes below 2^22. The subtrahend is the bit pattern of ROUNDING_MAGIC. */
INLINE vec_i32 round_to_i32(vec_f32 v) { return (vec_i32)(v + ROUNDING_MAGIC) - 0x4b400000; }

/* Return x * 2^n, where `shifted` is n + ROUNDING_MAGIC. */
INLINE vec_f32 times_power_of_two(vec_f32 x, vec_f32 shifted)
{
    return (vec_f32)((vec_u32)x + ((vec_u32)shifted << 23));
}

/* Replace `count` vectors, at most BLOCK floats, by their exp. The result is within 2 ulp for values in [-87, 87], and
 * meaningless outside. As in Cephes, exp(x) = 2^n * polynomial(x - n ln 2).
 *
 * Each step runs for all vectors before the next begins, because the CPU cannot overlap long dependency chains. */
INLINE void exp_in_place(const int count, vec_f32 *x)
{
    static const float coefficients[] = {1.3981999507e-3f, 8.3334519073e-3f, 4.1665795894e-2f, 1.6666665459e-1f,
                                         5.0000001201e-1f};
    /* `shifted` holds n in its low bits. */
    vec_f32 shifted[BLOCK / LANES], polynomial[BLOCK / LANES];
    UNROLLED for (int i = 0; i < count; i++)
        shifted[i] = x[i] * 1.44269504f + ROUNDING_MAGIC;
    UNROLLED for (int i = 0; i < count; i++) {
        const vec_f32 n = shifted[i] - ROUNDING_MAGIC;
        x[i] = fmadd(n, broadcast(2.12194440e-4f), fmadd(n, broadcast(-0.693359375f), x[i]));
        polynomial[i] = broadcast(1.9875691500e-4f);
    }
    UNROLLED for (int degree = 0; degree < 5; degree++) {
        UNROLLED for (int i = 0; i < count; i++) {
            polynomial[i] = fmadd(polynomial[i], x[i], broadcast(coefficients[degree]));
            if (count > 1)
                PIN_REGISTER(polynomial[i]);
        }
    }
    UNROLLED for (int i = 0; i < count; i++)
        x[i] = times_power_of_two(fmadd(polynomial[i] * x[i], x[i], x[i] + 1.0f), shifted[i]);
}

/* Compute the same with half the instructions and a relative error of 1e-4, for results that will be quantised. */
INLINE void fast_exp_in_place(const int count, vec_f32 *x)
{
    vec_f32 shifted[BLOCK / LANES], polynomial[BLOCK / LANES];
    UNROLLED for (int i = 0; i < count; i++)
        shifted[i] = fmadd(x[i], broadcast(1.44269504f), broadcast(ROUNDING_MAGIC));
    UNROLLED for (int i = 0; i < count; i++) {
        x[i] = fmadd(x[i], broadcast(1.44269504f), ROUNDING_MAGIC - shifted[i]);
        PIN_REGISTER(x[i]);
    }
    UNROLLED for (int i = 0; i < count; i++) {
        polynomial[i] =
            fmadd(fmadd(x[i], broadcast(0.05500893f), broadcast(0.24221097f)), x[i], broadcast(0.69328293f));
        PIN_REGISTER(polynomial[i]);
    }
    UNROLLED for (int i = 0; i < count; i++)
        x[i] = times_power_of_two(fmadd(polynomial[i], x[i], broadcast(1.0f)), shifted[i]);
}

/* Return the exp of one vector, whose values are first clamped to [-87, 87]. */
INLINE vec_f32 vec_exp(vec_f32 x)
{
    x = vec_max(x, broadcast(-87.0f));
    x = -vec_max(-x, broadcast(-87.0f));
    exp_in_place(1, &x);
    return x;
}

#endif
