/* Compiles all kernels for ARM with NEON's int8 matrix instructions. simd/simd.h explains the parameters. */
#include "../common.h"

#ifdef STEP_ARM
#define GCC_TARGET_FEATURES "arch=armv8.2-a+dotprod+i8mm"
#define TARGET_FEATURES "dotprod,i8mm"
#define LANES 4
#define TILE_ROWS 8
#define HAS_INT8_DOT
#define HAS_I8MM
#define SIMD_BACKEND "neon.h"
#define KERNEL_TABLE_NAME step_i8mm
#include "with_features.h"
#endif
