/* Detects which vector extensions this x86-64 CPU has and the operating system has enabled. It reads CPUID directly,
 * because __builtin_cpu_supports always returns false under zig cc. */
#ifndef DSPARK_X86_FEATURES_H
#define DSPARK_X86_FEATURES_H

#include <cpuid.h>

/* X86_AVX2 includes FMA and F16C, and X86_AVX512 includes BW, DQ and VL. X86_VNNI is that of AVX-512. */
enum { X86_AVX2 = 1, X86_AVX512 = 2, X86_VNNI = 4, X86_AVX_VNNI = 8 };

/* This bit is in EAX of CPUID's leaf 7, subleaf 1. Compilers name it differently, and older ones not at all. */
#ifndef X86_BIT_AVX_VNNI
#define X86_BIT_AVX_VNNI (1u << 4)
#endif

static inline int has_all_bits(unsigned bits, unsigned wanted) { return (bits & wanted) == wanted; }

/* `last_subleaf` is EAX of leaf 7, subleaf 0. */
static inline int x86_has_avx_vnni(unsigned last_subleaf)
{
    unsigned eax = 0, ebx, ecx, edx;
    if (last_subleaf >= 1)
        __get_cpuid_count(7, 1, &eax, &ebx, &ecx, &edx);
    return has_all_bits(eax, X86_BIT_AVX_VNNI);
}

/* Return a mask of X86_* flags. XCR0 lists the registers that the system saves: 0x06 for AVX, 0xe0 for AVX-512. */
static inline int x86_features(void)
{
    unsigned eax, ebx, ecx, edx, leaf1_ecx, xcr0;
    if (!__get_cpuid(1, &eax, &ebx, &leaf1_ecx, &edx))
        return 0;
    if (!has_all_bits(leaf1_ecx, bit_OSXSAVE | bit_AVX | bit_FMA | bit_F16C) ||
        !__get_cpuid_count(7, 0, &eax, &ebx, &ecx, &edx))
        return 0;
    __asm__ volatile("xgetbv" : "=a"(xcr0), "=d"(edx) : "c"(0));
    if (!has_all_bits(xcr0, 0x06) || !has_all_bits(ebx, bit_AVX2))
        return 0;
    const int avx2_features = X86_AVX2 | (x86_has_avx_vnni(eax) ? X86_AVX_VNNI : 0);
    if (!has_all_bits(xcr0, 0xe0) || !has_all_bits(ebx, bit_AVX512F | bit_AVX512BW | bit_AVX512DQ | bit_AVX512VL))
        return avx2_features;
    return avx2_features | X86_AVX512 | (has_all_bits(ecx, bit_AVX512VNNI) ? X86_VNNI : 0);
}

#endif
