/* What simd.h asks for, in AVX2 or AVX-512, each with or without VNNI. */
#include <immintrin.h>

#if LANES == 16
#define X86(name) _mm512_##name
#define DOT(name) _mm512_##name##_epi32
typedef __m512i whole;
typedef __m256i half_of_whole;
INLINE float sum_of(floats v) { return _mm512_reduce_add_ps(v); }
INLINE int32_t largest_int(ints v) { return _mm512_reduce_max_epi32((whole)v); }
INLINE float largest_of(floats v) { return _mm512_reduce_max_ps(v); }
INLINE __m128i load_bytes(const void *from) { return _mm_loadu_si128(from); }
INLINE void to_shorts(void *to, ints v) { _mm256_storeu_si256(to, _mm512_cvtepi32_epi16((whole)v)); }
INLINE void to_bytes(void *to, ints v) { _mm_storeu_si128(to, _mm512_cvtepi32_epi8((whole)v)); }
#else
#define X86(name) _mm256_##name
#define DOT(name) _mm256_##name##_avx_epi32
typedef __m256i whole;
typedef __m128i half_of_whole;
#define FOLD(v, with)                                                                                                  \
    v = with(v, (__typeof__(v))_mm256_permute4x64_epi64((whole)v, 0x4e));                                              \
    v = with(v, (__typeof__(v))_mm256_shuffle_epi32((whole)v, 0x4e));                                                  \
    v = with(v, (__typeof__(v))_mm256_shuffle_epi32((whole)v, 0xb1))
INLINE float sum_of(floats v)
{
    FOLD(v, _mm256_add_ps);
    return v[0];
}
INLINE int32_t largest_int(ints v)
{
    whole w = (whole)v;
    FOLD(w, _mm256_max_epi32);
    return ((ints)w)[0];
}
INLINE float largest_of(floats v)
{
    FOLD(v, _mm256_max_ps);
    return v[0];
}
INLINE __m128i load_bytes(const void *from) { return _mm_loadl_epi64(from); }
INLINE __m128i narrowed(ints v)
{
    return _mm_packs_epi32(_mm256_castsi256_si128((whole)v), _mm256_extracti128_si256((whole)v, 1));
}
INLINE void to_shorts(void *to, ints v) { _mm_storeu_si128(to, narrowed(v)); }
INLINE void to_bytes(void *to, ints v) { _mm_storel_epi64(to, _mm_packs_epi16(narrowed(v), narrowed(v))); }
#endif

#define KEEP(v) __asm__ volatile("" : "+v"(v))
#define HOLD(v) __asm__ volatile("" : : "v"(v)) /* after KEEP, GCC copies each sum of 16 bits to another register */

INLINE floats fused(floats a, floats b, floats c) { return X86(fmadd_ps)(a, b, c); }
INLINE floats larger(floats a, floats b) { return X86(max_ps)(a, b); }
INLINE ints larger_ints(ints a, ints b) { return (ints)X86(max_epi32)((whole)a, (whole)b); }
INLINE floats from_bytes(const void *from) { return as_floats((ints)X86(cvtepi8_epi32)(load_bytes(from))); }
INLINE ints bytes_as_ints(const void *from) { return (ints)X86(cvtepu8_epi32)(load_bytes(from)); }
INLINE half_of_whole load_half(const void *from)
{
    half_of_whole h;
    memcpy(&h, from, sizeof h);
    return h;
}
INLINE floats from_half(const void *from) { return X86(cvtph_ps)(load_half(from)); }
INLINE floats from_bf16(const void *from) { return (floats)((ints)X86(cvtepu16_epi32)(load_half(from)) << 16); }
INLINE shorts bytes_as_shorts(const void *from) { return (shorts)X86(cvtepi8_epi16)(load_half(from)); }
INLINE ints look_up(ints table, ints places) { return (ints)X86(shuffle_epi8)((whole)table, (whole)places); }
INLINE ints first_longs(ints a, ints b) { return (ints)X86(unpacklo_epi64)((whole)a, (whole)b); }
INLINE ints second_longs(ints a, ints b) { return (ints)X86(unpackhi_epi64)((whole)a, (whole)b); }
INLINE void to_half(void *to, floats v)
{
    const half_of_whole h = X86(cvtps_ph)(v, _MM_FROUND_TO_NEAREST_INT);
    memcpy(to, &h, sizeof h);
}

#define UNSIGNED_WEIGHTS
#ifdef BYTE_DOTS
INLINE ints add_pairs(ints total, ints w, ints x) { return (ints)DOT(dpwssd)((whole)total, (whole)w, (whole)x); }
INLINE ints add_bytes(ints total, ints w, ints x) { return (ints)DOT(dpbusd)((whole)total, (whole)w, (whole)x); }
INLINE ints finish_bytes(ints total) { return total; }
#else
#define SHORT_SUMS
#define WEAVES 1
INLINE ints add_pairs(ints total, ints w, ints x)
{
    return (ints)((unsigned_ints)total + (unsigned_ints)X86(madd_epi16)((whole)w, (whole)x));
}
INLINE ints add_bytes(ints total, ints w, ints x)
{
    return (ints)((shorts)total + (shorts)X86(maddubs_epi16)((whole)w, (whole)x));
}
INLINE ints finish_times(ints total, ints factors) { return (ints)X86(madd_epi16)((whole)total, (whole)factors); }
INLINE ints finish_bytes(ints total) { return finish_times(total, (ints)X86(set1_epi16)(1)); }
INLINE ints high_halves(ints a, ints b) { return (ints)X86(mulhrs_epi16)((whole)a, (whole)b); }
#endif
