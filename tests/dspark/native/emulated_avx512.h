/* The instructions of AVX-512 that simd/x86.h uses, each as two of AVX2. */
#pragma GCC target("avx2,fma,f16c")
#include <immintrin.h>

typedef union {
    __m512 floats;
    __m512i ints;
    __m256 float_halves[2];
    __m256i int_halves[2];
    float float_lanes[16];
    int int_lanes[16];
} wide;

/* A wide value from an expression in h, the number of the half. */
#define BY_HALVES(kind, expression)                                                                                    \
    ({                                                                                                                 \
        wide result;                                                                                                   \
        for (int h = 0; h < 2; h++)                                                                                    \
            result.kind##_halves[h] = expression;                                                                      \
        result.kind##s;                                                                                                \
    })
#define HALF(kind, v) (wide){.kind##s = v}.kind##_halves[h]
#define EMULATION __attribute__((noinline, unused)) static
#define BINARY(name, Vector, kind)                                                                                     \
    EMULATION Vector emulated_##name(Vector a, Vector b)                                                               \
    {                                                                                                                  \
        return BY_HALVES(kind, _mm256_##name(HALF(kind, a), HALF(kind, b)));                                           \
    }
#define WIDENING(name, Vector, kind)                                                                                   \
    EMULATION Vector emulated_##name(__m256i v)                                                                        \
    {                                                                                                                  \
        return BY_HALVES(kind, _mm256_##name(h ? _mm256_extracti128_si256(v, 1) : _mm256_castsi256_si128(v)));         \
    }
#define FROM_BYTES(name)                                                                                               \
    EMULATION __m512i emulated_##name(__m128i v) { return BY_HALVES(int, _mm256_##name(h ? _mm_srli_si128(v, 8) : v)); }
#define NARROWING(name, Vector, Lane)                                                                                  \
    EMULATION Vector emulated_##name(__m512i v)                                                                        \
    {                                                                                                                  \
        typedef Lane lanes __attribute__((vector_size(sizeof(Vector))));                                               \
        return (Vector) __builtin_convertvector((__v16si)v, lanes);                                                    \
    }
#define REDUCTION(name, Vector, kind, step)                                                                            \
    EMULATION kind emulated_##name(Vector v)                                                                           \
    {                                                                                                                  \
        const wide all = {.kind##s = v};                                                                               \
        kind total = all.kind##_lanes[0];                                                                              \
        for (int i = 1; i < 16; i++) {                                                                                 \
            const kind lane = all.kind##_lanes[i];                                                                     \
            total = step;                                                                                              \
        }                                                                                                              \
        return total;                                                                                                  \
    }

// clang-format off
BINARY(max_ps, __m512, float)
BINARY(max_epi32, __m512i, int)
BINARY(shuffle_epi8, __m512i, int)
BINARY(unpacklo_epi64, __m512i, int)
BINARY(unpackhi_epi64, __m512i, int)
BINARY(packs_epi32, __m512i, int)
BINARY(packs_epi16, __m512i, int)
BINARY(madd_epi16, __m512i, int)
BINARY(maddubs_epi16, __m512i, int)
WIDENING(cvtph_ps, __m512, float)
WIDENING(cvtepu16_epi32, __m512i, int)
WIDENING(cvtepi8_epi16, __m512i, int)
FROM_BYTES(cvtepi8_epi32)
FROM_BYTES(cvtepu8_epi32)
NARROWING(cvtepi32_epi16, __m256i, short)
NARROWING(cvtepi32_epi8, __m128i, signed char)
REDUCTION(reduce_max_ps, __m512, float, total > lane ? total : lane)
REDUCTION(reduce_max_epi32, __m512i, int, total > lane ? total : lane)
// clang-format on

EMULATION __m512 emulated_fmadd_ps(__m512 a, __m512 b, __m512 c)
{
    return BY_HALVES(float, _mm256_fmadd_ps(HALF(float, a), HALF(float, b), HALF(float, c)));
}

EMULATION __m512 emulated_broadcast_f32x8(__m256 v) { return BY_HALVES(float, v); }

EMULATION __m512 emulated_shuffle_f32x4(__m512 a, __m512 b, int selectors)
{
    wide result;
    for (int i = 0; i < 16; i++) {
        const int quarter = selectors >> i / 4 * 2 & 3;
        result.float_lanes[i] = (i < 8 ? a : b)[4 * quarter + i % 4];
    }
    return result.floats;
}

EMULATION __m512i emulated_cvtps_epi32(__m512 v) { return BY_HALVES(int, _mm256_cvtps_epi32(HALF(float, v))); }

EMULATION __m512i emulated_set1_epi16(short value) { return BY_HALVES(int, _mm256_set1_epi16(value)); }

EMULATION __m256i emulated_cvtps_ph(__m512 v, int rounding)
{
    /* AVX2's instruction takes the mode as a constant, so only this one is emulated. */
    if (rounding != _MM_FROUND_TO_NEAREST_INT)
        __builtin_trap();
    const wide all = {.floats = v};
    return _mm256_set_m128i(_mm256_cvtps_ph(all.float_halves[1], _MM_FROUND_TO_NEAREST_INT),
                            _mm256_cvtps_ph(all.float_halves[0], _MM_FROUND_TO_NEAREST_INT));
}

EMULATION __m512i emulated_dpwssd_epi32(__m512i total, __m512i w, __m512i x)
{
    return (__m512i)((__v16si)total + (__v16si)emulated_madd_epi16(w, x));
}

EMULATION __m512i emulated_dpbusd_epi32(__m512i total, __m512i w, __m512i x)
{
    __v16si sums = (__v16si)total;
    for (int i = 0; i < 64; i++)
        sums[i / 4] += ((__v64qu)w)[i] * (signed char)((__v64qi)x)[i];
    return (__m512i)sums;
}
