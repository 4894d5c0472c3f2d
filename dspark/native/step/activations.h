/* Rows of activations in the forms that products read.
 *
 * For integer weights they become integers with a scale per block of 32 inputs: of 16 bits, an error of 2^-16 of the
 * block's largest and far below what the weights lost, or of 8 for a narrow matrix. Weights in floats meet floats.
 */
#include <math.h>

#include "panels.h"
#include "simd.h"

/* Up to TILE rows of one block lie together, so that one register addresses them. */
typedef struct {
    float scale[TILE], sum[TILE]; /* x ~ scale * code; sum = scale * the sum of the codes */
    char codes[];                 /* [TILE, BLOCK] of 8 or 16 bits */
} coded;

INLINE int64_t row_of_codes(int narrow) { return narrow ? BLOCK : 2 * BLOCK; }
INLINE int64_t coded_bytes(int narrow) { return (int64_t)sizeof(coded) + TILE * row_of_codes(narrow); }

/* Forms that the products at hand do not read are NULL. */
typedef struct {
    char *codes[2]; /* wide and narrow: `coded` [tiles, inputs / BLOCK] */
    float *values;  /* [rows, stride_of(inputs)] */
    int64_t inputs;
} activations;

/* A line more than a row needs: rows a multiple of 4 KiB apart would compete for one set of the cache. */
INLINE int64_t stride_of(int64_t inputs) { return inputs + 16; }

/* Hands out pieces of the caller's scratch memory; without a base it only counts. */
typedef struct {
    char *base;
    size_t used;
} arena;

static void *take(arena *a, int64_t bytes)
{
    void *p = a->base ? a->base + a->used : NULL;
    a->used += (size_t)up(bytes, 64) + 64; /* one line between neighbours, so that no fetch ahead is shared */
    return p;
}

static activations take_rows(arena *a, int64_t rows, int64_t inputs)
{
    activations out = {.inputs = inputs, .values = take(a, rows * stride_of(inputs) * 4)};
    for (int narrow = 0; narrow < 2; narrow++)
        out.codes[narrow] = take(a, up(rows, TILE) / TILE * (inputs / BLOCK) * coded_bytes(narrow));
    return out;
}

/* Only the forms that these matrices read; the list ends with NULL. */
static activations wanted(const activations *a, const matrix *const *readers)
{
    activations out = {.inputs = a->inputs};
    for (; *readers; readers++)
        if (is_float((*readers)->format))
            out.values = a->values;
        else
            out.codes[(*readers)->narrow] = a->codes[(*readers)->narrow];
    return out;
}
#define WANTED(a, ...) wanted(a, (const matrix *const[]){__VA_ARGS__, NULL})

/* The largest magnitude, or NaN where a value is not finite: compared as integers, those are above all others. */
INLINE float magnitude(const float *x, int64_t count)
{
    ints most = {0};
    for (int64_t i = 0; i < count; i += LANES)
        most = larger_ints(most, (ints)load(x + i) & 0x7fffffff);
    const union {
        int32_t bits;
        float value;
    } top = {largest_int(most)};
    return top.bits < 0x7f800000 ? top.value : NAN;
}

/* Scales below this have no finite inverse; such values count as zeros. */
#define TINY 1e-30f

INLINE void encode(const int narrow, coded *to, int64_t r, const float *x, float top)
{
    const float most = narrow ? 127.0f : 32767.0f, inverse = top > TINY ? most / top : 0;
    char *codes = to->codes + r * row_of_codes(narrow);
    ints total = {0};
    UNROLLED for (int i = 0; i < BLOCK; i += LANES) {
        const ints code = nearest(load(x + i) * inverse);
        total += code;
        narrow ? to_bytes(codes + i, code) : to_shorts(codes + 2 * i, code);
    }
    to->scale[r] = top * (1 / most);
    to->sum[r] = to->scale[r] * sum_of(as_floats(total));
}

/* Put `count` values, whole blocks, into `row` from input `first` on. */
static void activate(const activations *a, int64_t row, int64_t first, const float *x, int64_t count)
{
    if (a->values)
        memcpy(a->values + row * stride_of(a->inputs) + first, x, (size_t)count * sizeof *x);
    if (!a->codes[0] && !a->codes[1])
        return;
    for (int64_t block = (row / TILE * a->inputs + first) / BLOCK; count; count -= BLOCK, x += BLOCK, block++) {
        const float top = magnitude(x, BLOCK);
        UNROLLED for (int narrow = 0; narrow < 2; narrow++)
            if (a->codes[narrow])
                encode(narrow, (coded *)(a->codes[narrow] + block * coded_bytes(narrow)), row % TILE, x, top);
    }
}

static void rms_norm(const float *x, const float *weight, int64_t width, float epsilon, float *out)
{
    floats squares[2] = {{0}};
    for (int64_t i = 0; i < width; i += COLUMNS)
        BOTH
            squares[h] = fused(load(x + i + h * LANES), load(x + i + h * LANES), squares[h]);
    const float scale = 1 / sqrtf(sum_of(squares[0] + squares[1]) / (float)width + epsilon);
    for (int64_t i = 0; i < width; i += LANES)
        store(out + i, load(x + i) * scale * load(weight + i));
}
