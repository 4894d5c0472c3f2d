/* Includes all kernels with the CPU features in TARGET_FEATURES enabled, so that every file builds with the same
 * compiler flags. GCC uses GCC_TARGET_FEATURES instead where it spells the features differently.
 */
#ifndef DSPARK_STEP_ISA_WITH_FEATURES_H
#define DSPARK_STEP_ISA_WITH_FEATURES_H

#include "../common.h"

#ifdef __clang__
/* System headers come before the pragma, because their functions must keep their own target attributes. */
#include <math.h>
#include <stdatomic.h>
#include <string.h>
#ifdef STEP_X86
#include <immintrin.h>
#else
/* Before clang 16, arm_neon.h declares only the intrinsics that the command line enables. */
#ifndef __ARM_FEATURE_DOTPROD
#define __ARM_FEATURE_DOTPROD 1
#endif
#ifndef __ARM_FEATURE_MATMUL_INT8
#define __ARM_FEATURE_MATMUL_INT8 1
#endif
#include <arm_neon.h>
#endif
#pragma clang attribute push(__attribute__((target(TARGET_FEATURES))), apply_to = function)
#include "../kernel_table.h"
#pragma clang attribute pop

#else
#ifndef GCC_TARGET_FEATURES
#define GCC_TARGET_FEATURES TARGET_FEATURES
#endif
PRAGMA(GCC target(GCC_TARGET_FEATURES))
#include "../kernel_table.h"
#endif

#endif
