/* Compiles all kernels for x86-64 with AVX-512. simd/simd.h explains the parameters. */
#include "../common.h"

#if defined(STEP_X86) && !defined(NO_AVX512)
#define TARGET_FEATURES "avx2,fma,f16c,prfchw,avx512f,avx512bw,avx512dq,avx512vl"
#define LANES 16
#define TILE_ROWS 8
#define SIMD_BACKEND "x86.h"
#define KERNEL_TABLE_NAME step_avx512
#include "with_features.h"
#endif
