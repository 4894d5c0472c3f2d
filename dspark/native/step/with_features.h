/* pass.h for a processor with FEATURES, whatever the build's own are. GCC gets GCC_FEATURES where those are defined. */
#define PRAGMA_OF(text) _Pragma(#text)
#define PRAGMA(text) PRAGMA_OF(text)

#ifdef __clang__
/* The system's headers come first: their functions must keep the features that they name themselves. */
#include <math.h>
#include <stdatomic.h>
#include <string.h>
#ifdef STEP_X86
#include <immintrin.h>
#else
/* Before version 16 the header declares only what the whole build may use. */
#ifndef __ARM_FEATURE_DOTPROD
#define __ARM_FEATURE_DOTPROD 1
#endif
#ifndef __ARM_FEATURE_MATMUL_INT8
#define __ARM_FEATURE_MATMUL_INT8 1
#endif
#include <arm_neon.h>
#endif
#pragma clang attribute push(__attribute__((target(FEATURES))), apply_to = function)
#include "pass.h"
#pragma clang attribute pop

#else
#ifndef GCC_FEATURES
#define GCC_FEATURES FEATURES
#endif
PRAGMA(GCC target(GCC_FEATURES))
#include "pass.h"
#endif
