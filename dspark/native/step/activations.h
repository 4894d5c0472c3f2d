/* Rows of activations in the forms that products read.
 *
 * For integer weights they become integers with a scale per block of 32 inputs: of 16 bits, an error of 2^-16 of the
 * block's largest and far below what the weights lost, or of 8 for a narrow matrix. Weights in floats meet floats.
 */
#include <math.h>

#include "panels.h"
#include "simd.h"

/* NARROW and BOUNDED both have 8 bits. BOUNDED is for weights of 8 bits where sums have 16: see `room_needed`. */
enum form { WIDE, NARROW, BOUNDED, FORMS };

INLINE int form_of(int64_t format, int64_t narrow)
{
#ifdef UNSIGNED_WEIGHTS
    if (narrow && format == FORMAT_Q8)
        return BOUNDED;
#endif
    return (void)format, narrow ? NARROW : WIDE;
}

/* Up to TILE rows of one block lie together, so that one register addresses them. */
typedef struct {
    float scale[TILE], sum[TILE]; /* x ~ scale * code; sum = scale * the sum of the codes */
    float centring[TILE];         /* sum times minus the centre of Q4_0 */
    int32_t start[2][TILE];       /* see `start_of` */
    char codes[];                 /* [TILE, BLOCK] of 8 or 16 bits */
} coded;

INLINE int64_t row_of_codes(int narrow) { return narrow ? BLOCK : 2 * BLOCK; }
INLINE int64_t coded_bytes(int narrow) { return (int64_t)sizeof(coded) + TILE * row_of_codes(narrow); }

/* Forms that the products at hand do not read are NULL. */
typedef struct {
    char *codes[FORMS]; /* `coded` [tiles, inputs / BLOCK] */
    float *values;      /* [rows, stride_of(inputs)] */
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
    for (int form = 0; form < FORMS; form++)
        out.codes[form] = take(a, up(rows, TILE) / TILE * (inputs / BLOCK) * coded_bytes(form));
    return out;
}

/* Only the forms that these matrices read; the list ends with NULL. */
static activations wanted(const activations *a, const matrix *const *readers)
{
    activations out = {.inputs = a->inputs};
    for (; *readers; readers++) {
        const int form = form_of((*readers)->format, (*readers)->narrow);
        if (is_float((*readers)->format))
            out.values = a->values;
        else
            out.codes[form] = a->codes[form];
    }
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

/* Half a block is four groups of four inputs, and a 16-bit sum collects the same two places of each group. Returns the
 * totals of v by these two sums, for both halves of the block. */
typedef float four __attribute__((vector_size(16)));
INLINE four by_sums(const floats v[BLOCK / LANES])
{
    four groups[BLOCK / 4];
    memcpy(groups, v, sizeof groups);
    const four a = (groups[0] + groups[1]) + (groups[2] + groups[3]);
    const four b = (groups[4] + groups[5]) + (groups[6] + groups[7]);
    return (four){a[0], a[2], b[0], b[2]} + (four){a[1], a[3], b[1], b[3]};
}

/* The value that gets the code 127 in the BOUNDED form, at least `top`. No weights can then overflow a sum of 16 bits:
 * two neighbouring codes add up to 128 at most, which times 255 fits, and the magnitudes of the eight in a sum to 255,
 * which times 128 fits. Rounding may add a half to each. This costs about one bit of the eight. */
INLINE float room_needed(const float *x, float top)
{
#ifdef SHORT_SUMS
    floats sizes[BLOCK / LANES];
    float pairs[BLOCK];
    UNROLLED for (int i = 0; i < BLOCK; i += LANES) {
        const floats v = load(x + i);
        sizes[i / LANES] = (floats)((ints)v & 0x7fffffff);
        store(pairs + i, v + neighbours(v));
    }
    const four totals = by_sums(sizes);
    const float pair = magnitude(pairs, BLOCK);
    top = pair > top ? pair : top;
    UNROLLED for (int i = 0; i < 4; i++)
        top = totals[i] * (127 / 251.0f) > top ? totals[i] * (127 / 251.0f) : top;
#endif
    return (void)x, top;
}

/* Where the sums of half a block begin if its weights were raised to lose their sign: at minus what that adds. */
INLINE int32_t start_of(float first, float second, int raise)
{
    const int64_t low = (int64_t)first * -raise, high = (int64_t)second * -raise;
#ifdef SHORT_SUMS
    return (int32_t)((low & 0xffff) + high * 0x10000);
#else
    return (int32_t)(low + high);
#endif
}

INLINE void encode(const int form, coded *to, int64_t r, const float *x, float top)
{
    top = form == BOUNDED ? room_needed(x, top) : top;
    const float most = form == WIDE ? 32767.0f : 127.0f, inverse = top > TINY ? most / top : 0;
    char *codes = to->codes + r * row_of_codes(form);
    floats whole[BLOCK / LANES];
    UNROLLED for (int i = 0; i < BLOCK; i += LANES) {
        const ints code = nearest(load(x + i) * inverse);
        whole[i / LANES] = as_floats(code);
        form == WIDE ? to_shorts(codes + 2 * i, code) : to_bytes(codes + i, code);
    }
    const four totals = by_sums(whole);
    to->scale[r] = top * (1 / most);
    to->sum[r] = to->scale[r] * ((totals[0] + totals[1]) + (totals[2] + totals[3]));
    to->centring[r] = to->sum[r] * -(float)centre(FORMAT_Q40);
    if (form != WIDE)
        BOTH
            to->start[h][r] = start_of(totals[2 * h], totals[2 * h + 1], form == BOUNDED ? 128 : centre(FORMAT_Q6K));
}

/* Put `count` values, whole blocks, into `row` from input `first` on. */
static void activate(const activations *a, int64_t row, int64_t first, const float *x, int64_t count)
{
    if (a->values)
        memcpy(a->values + row * stride_of(a->inputs) + first, x, (size_t)count * sizeof *x);
    if (!a->codes[WIDE] && !a->codes[NARROW] && !a->codes[BOUNDED])
        return;
    for (int64_t block = (row / TILE * a->inputs + first) / BLOCK; count; count -= BLOCK, x += BLOCK, block++) {
        const float top = magnitude(x, BLOCK);
        UNROLLED for (int form = 0; form < FORMS; form++)
            if (a->codes[form])
                encode(form, (coded *)(a->codes[form] + block * coded_bytes(form)), row % TILE, x, top);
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
