/* A pass for ARM processors that multiply small matrices of bytes. */
#include "step.h"

#ifdef STEP_ARM
#define GCC_FEATURES "arch=armv8.2-a+dotprod+i8mm"
#define FEATURES "dotprod,i8mm"
#define LANES 4
#define TILE 8
#define BYTE_DOTS
#define BYTE_MATRICES
#define INSTRUCTIONS "simd_neon.h"
#define CODE step_i8mm
#include "with_features.h"
#endif
