/* Compiles all kernels for ARM with NEON's int8 dot products. simd/simd.h explains the parameters. */
#include "../common.h"

#ifdef STEP_ARM
#define GCC_TARGET_FEATURES "arch=armv8.2-a+dotprod"
#define TARGET_FEATURES "dotprod"
#define LANES 4
#define TILE_ROWS 8
#define HAS_INT8_DOT
#define SIMD_BACKEND "neon.h"
#define KERNEL_TABLE_NAME step_dotprod
#include "with_features.h"
#endif
