/* A pass for ARM processors with dot products of bytes. */
#include "step.h"

#ifdef STEP_ARM
#define GCC_FEATURES "arch=armv8.2-a+dotprod"
#define FEATURES "dotprod"
#define LANES 4
#define TILE 8
#define BYTE_DOTS
#define INSTRUCTIONS "simd_neon.h"
#define CODE step_dotprod
#include "with_features.h"
#endif
