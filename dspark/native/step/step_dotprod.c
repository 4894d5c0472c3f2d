/* A pass for ARM processors with dot products of bytes. */
#include "step.h"

#ifdef STEP_ARM
#pragma GCC target("arch=armv8.2-a+dotprod")
#define LANES 4
#define TILE 8
#define BYTE_DOTS
#define INSTRUCTIONS "simd_neon.h"
#define CODE step_dotprod
#include "pass.h"
#endif
