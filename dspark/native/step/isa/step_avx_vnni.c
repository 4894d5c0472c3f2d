/* Compiles all kernels for x86-64 with the 256-bit dot products of AVX-VNNI, as in Intel's laptops since 2021.
 * simd/simd.h explains the parameters.
 */
#include "../common.h"

#if defined(STEP_X86) && !defined(NO_AVX_VNNI)
#define TARGET_FEATURES "avx2,fma,f16c,prfchw,avxvnni"
#define LANES 8
#define TILE_ROWS 6
#define HAS_INT8_DOT
#define SIMD_BACKEND "x86.h"
#define KERNEL_TABLE_NAME step_avx_vnni
#include "with_features.h"
#endif
