/* A pass for x86-64 processors with AVX2, FMA and half-precision conversions. */
#include "step.h"

#ifdef STEP_X86
#define FEATURES "avx2,fma,f16c,prfchw"
#define LANES 8
#define TILE 6
#define INSTRUCTIONS "simd_x86.h"
#define CODE step_avx2
#include "with_features.h"
#endif
