/* The two instructions of VNNI as loops. The code for AVX-VNNI then runs on any processor with AVX2, and the code for
 * AVX-512 with VNNI on any with AVX-512. */
#include <cpuid.h>
#include <immintrin.h>

#define EMULATE(name, bytes, feature, Weight, Input)                                                                   \
    typedef long long name##_vector __attribute__((vector_size(bytes)));                                               \
    __attribute__((target(feature), noipa, unused)) static name##_vector name(name##_vector total, name##_vector w,    \
                                                                              name##_vector x)                         \
    {                                                                                                                  \
        typedef int sums_vector __attribute__((vector_size(bytes)));                                                   \
        typedef Weight weights __attribute__((vector_size(bytes)));                                                    \
        typedef Input inputs __attribute__((vector_size(bytes)));                                                      \
        sums_vector sums = (sums_vector)total;                                                                         \
        for (unsigned i = 0; i < bytes / sizeof(Weight); i++)                                                          \
            sums[i * sizeof(Weight) / 4] += ((weights)w)[i] * ((inputs)x)[i];                                          \
        return (name##_vector)sums;                                                                                    \
    }
EMULATE(dot_of_32_bytes, 32, "avx2", unsigned char, signed char)
EMULATE(dot_of_16_shorts, 32, "avx2", short, short)
EMULATE(dot_of_64_bytes, 64, "avx512f", unsigned char, signed char)
EMULATE(dot_of_32_shorts, 64, "avx512f", short, short)
#define EMULATES_VNNI
#define _mm256_dpbusd_avx_epi32 dot_of_32_bytes
#define _mm256_dpwssd_avx_epi32 dot_of_16_shorts
#define _mm512_dpbusd_epi32 dot_of_64_bytes
#define _mm512_dpwssd_epi32 dot_of_32_shorts

/* No bit of CPUID is asked for. */
#undef bit_AVX512VNNI
#define bit_AVX512VNNI 0
#define X86_BIT_AVX_VNNI 0
