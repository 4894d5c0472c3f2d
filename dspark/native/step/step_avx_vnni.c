/* A pass for x86-64 processors with the 256-bit dot products of AVX-VNNI, such as Intel's laptops since 2021. */
#include "step.h"

#if defined(STEP_X86) && !defined(NO_AVX_VNNI)
#define FEATURES "avx2,fma,f16c,prfchw,avxvnni"
#define LANES 8
#define TILE 6
#define BYTE_DOTS
#define INSTRUCTIONS "simd_x86.h"
#define CODE step_avx_vnni
#include "with_features.h"
#endif
