/* Compiles all kernels for x86-64 with AVX2, FMA and F16C. simd/simd.h explains the parameters. */
#include "../common.h"

#ifdef STEP_X86
#define TARGET_FEATURES "avx2,fma,f16c,prfchw"
#define LANES 8
#define TILE_ROWS 6
#define SIMD_BACKEND "x86.h"
#define KERNEL_TABLE_NAME step_avx2
#include "with_features.h"
#endif
