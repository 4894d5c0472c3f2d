/* Macros, limits and integer helpers that all kernels use. */
#ifndef DSPARK_STEP_COMMON_H
#define DSPARK_STEP_COMMON_H

#include <stddef.h>
#include <stdint.h>
#include <string.h>

/* These say which family of vector kernels is built. With neither, only the plain backend is. */
#if defined(__x86_64__)
#define STEP_X86
#elif defined(__aarch64__) && (defined(__linux__) || defined(__APPLE__)) && (__clang_major__ >= 11 || __GNUC__ >= 10)
#define STEP_ARM
#endif

/* Inlining is forced, so that constant arguments specialise a function as template parameters would. */
#define INLINE static inline __attribute__((always_inline, unused))
#define EXPORT __attribute__((visibility("default")))

/* PRAGMA expands the macros in its argument, which #pragma would not do. */
#define PRAGMA_OF(text) _Pragma(#text)
#define PRAGMA(text) PRAGMA_OF(text)
#define UNROLLED_BY(count) PRAGMA(GCC unroll count)

/* Pick lanes of `a` and `b` by their indices. For GCC, `index_type` is an integer vector type with as many lanes. */
#ifdef __clang__
#define SHUFFLE(index_type, a, b, ...) __builtin_shufflevector(a, b, __VA_ARGS__)
#else
#define SHUFFLE(index_type, a, b, ...) __builtin_shuffle(a, b, (index_type){__VA_ARGS__})
#endif

/* The quantisation block size, like ggml's QK8_0: this many consecutive weights or activations share a scale. It is a
 * multiple of every panel width, so matrices and buffers are padded to it. */
#define BLOCK 32

#define CACHE_LINE_BYTES 64

/* These two limits size arrays on the stack. Larger models do not run in these kernels. */
#define MAX_HEAD_DIM 512
#define MAX_CONV_KERNEL_SIZE 16

INLINE int64_t ceil_div(int64_t n, int64_t divisor) { return (n + divisor - 1) / divisor; }
INLINE int64_t round_up(int64_t n, int64_t multiple) { return ceil_div(n, multiple) * multiple; }
INLINE int64_t min_i64(int64_t a, int64_t b) { return a < b ? a : b; }
INLINE int64_t max_i64(int64_t a, int64_t b) { return a > b ? a : b; }

/* The half-open interval [begin, end). */
typedef struct {
    int64_t begin, end;
} range;

INLINE void copy_range(float *dst, const float *src, range part)
{
    memcpy(dst + part.begin, src + part.begin, (size_t)(part.end - part.begin) * sizeof(float));
}

#endif
