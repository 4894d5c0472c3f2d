/* What an x86-64 processor has and its system allows. Not __builtin_cpu_supports, which under zig cc always says no. */
#ifndef DSPARK_X86_FEATURES_H
#define DSPARK_X86_FEATURES_H

#include <cpuid.h>

/* X86_AVX2 includes FMA and F16C, and X86_AVX512 includes BW, DQ and VL. X86_VNNI is that of AVX-512. */
enum { X86_AVX2 = 1, X86_AVX512 = 2, X86_VNNI = 4, X86_AVX_VNNI = 8 };

/* In EAX of CPUID's leaf 7, subleaf 1. The compilers' own names for it differ, and older ones have none. */
#ifndef X86_BIT_AVX_VNNI
#define X86_BIT_AVX_VNNI (1u << 4)
#endif

static inline int x86_all(unsigned bits, unsigned wanted) { return (bits & wanted) == wanted; }

/* `last_subleaf` is EAX of leaf 7, subleaf 0. */
static inline int x86_has_avx_vnni(unsigned last_subleaf)
{
    unsigned a = 0, b, c, d;
    if (last_subleaf >= 1)
        __get_cpuid_count(7, 1, &a, &b, &c, &d);
    return x86_all(a, X86_BIT_AVX_VNNI);
}

static inline int x86_features(void)
{
    unsigned a, b, c, d, first, saved;
    if (!__get_cpuid(1, &a, &b, &first, &d))
        return 0;
    if (!x86_all(first, bit_OSXSAVE | bit_AVX | bit_FMA | bit_F16C) || !__get_cpuid_count(7, 0, &a, &b, &c, &d))
        return 0;
    __asm__ volatile("xgetbv" : "=a"(saved), "=d"(d) : "c"(0)); /* the registers that the system saves */
    if (!x86_all(saved, 0x06) || !x86_all(b, bit_AVX2))
        return 0;
    const int on_256_bits = X86_AVX2 | (x86_has_avx_vnni(a) ? X86_AVX_VNNI : 0);
    if (!x86_all(saved, 0xe0) || !x86_all(b, bit_AVX512F | bit_AVX512BW | bit_AVX512DQ | bit_AVX512VL))
        return on_256_bits;
    return on_256_bits | X86_AVX512 | (x86_all(c, bit_AVX512VNNI) ? X86_VNNI : 0);
}

#endif
