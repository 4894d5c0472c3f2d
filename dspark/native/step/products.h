/* Products of one panel with the rows of one tile. Inside a block every sum of integers is exact.
 *
 * Capital arguments are constants where a function is inlined: R rows, layout F, N for narrow.
 *
 * Invariant: a row's result has the same bits whatever rows it is computed with.
 */
#include "activations.h"

/* How far ahead of the products weights are fetched: the processor's own fetching stops at every 4 KiB. */
#define AHEAD 4096

/* A value of N: narrow, for weights that do not come from memory. */
#define CACHED 2

typedef floats tile_sums[TILE][2];

/* Instructions that do nothing, for a loop with too little work between its fetches. AMD's Zen 3 reads memory a sixth
 * faster with about 25 instructions for each line than with 8; it seems to drop fetches that come too closely. */
INLINE void pace(const int R, const int F, const int N)
{
#if defined(STEP_X86) && LANES == 8
    const int pauses = N != 1 ? 0 : F == FORMAT_Q8 ? 3 - R : F == FORMAT_Q40 ? 2 - R : 0;
    UNROLLED for (int i = 0; i < pauses; i++)
        __asm__ volatile(".rept 8; nop; .endr");
#endif
    (void)R, (void)F, (void)N;
}

/* A loop that waits for memory also wants fewer lines under way. On Zen 3, one row of Q8_0 takes a tenth less time with
 * half the distance, and three or four rows gain a percent. */
INLINE int ahead(const int R, const int F, const int N)
{
#if defined(STEP_X86) && LANES == 8
    if (N && R <= 2)
        return AHEAD / 2;
    if (N && R <= 5 && F == FORMAT_Q8)
        return AHEAD / 8 * 5;
#endif
    (void)R, (void)F, (void)N;
    return AHEAD;
}

INLINE int block_lines(const int F) { return (block_bytes(F) * COLUMNS + 63) / 64; }

/* Group g's part of the fetches for a later block. Spread evenly they take a percent less than in bursts. */
INLINE void fetch_for_group(const int R, const int F, const int N, const char *block, int g)
{
    const int groups = BLOCK / group_size(N), first = g * block_lines(F) / groups;
    UNROLLED for (int i = 0; i <= block_lines(F) / groups; i++)
        if (first + i < (g + 1) * block_lines(F) / groups) {
            fetch(block + ahead(R, F, N) + (first + i) * 64, 64);
            pace(R, F, N);
        }
}

/* The even or odd bytes, with their signs, as a group of a wide matrix. */
INLINE ints alternate_bytes(shorts word, unsigned odd) { return (ints)((signed_shorts)(odd ? word : word << 8) >> 8); }

/* The bits of group g in a plane of words that has B bits of each code, moved to bit `to`. */
INLINE ints plane(const int N, const int B, const char *words, unsigned g, const unsigned to)
{
    const unsigned in_word = (N ? 8 : 16) / B, from = g % in_word * B;
    const shorts word = (shorts)load(words + g / in_word * 4 * COLUMNS);
    if (B == 8)
        return N ? (ints)word : alternate_bytes(word, g % 2);
    const int32_t mask = ((1 << B) - 1) * (N ? 0x01010101 : 0x00010001);
    if (!N) /* g is no constant there */
        return ((ints)(word >> from) & mask) << to;
    return (ints)(from > to ? word >> (from - to) : word << (to - from)) & mask << to;
}

/* The places of the four inputs from 4 * q on, in bytes. */
INLINE ints places(const int B, const char *words, unsigned q)
{
    if (B == 3 && q >= 6) {
        const shorts low = (shorts)load(words + q % 2 * 4 * COLUMNS), high = (shorts)load(words + 8 * COLUMNS);
        return ((ints)(low >> 6) & 0x03030303) | ((ints)(high >> (4 + q % 2)) & 0x04040404);
    }
    const unsigned in_word = 8 / B;
    return (ints)((shorts)load(words + q / in_word * 4 * COLUMNS) >> q % in_word * B) & ((1 << B) - 1) * 0x01010101;
}

/* Codes of group g of a block, for the columns of vector h; or what they stand for in `table`. */
INLINE ints decode(const int F, const int N, ints table, const char *block, unsigned g, int h)
{
    const char *low = block + scale_bytes(F) * COLUMNS + h * 4 * LANES;
    if (has_table(F)) {
        const ints values = look_up(table, places(low_bits(F), low, N ? g : g / 2));
        return N ? values : alternate_bytes((shorts)values, g % 2);
    }
    const ints codes = plane(N, low_bits(F), low, g, 0);
    return high_bits(F) ? codes | plane(N, high_bits(F), low + 16 * COLUMNS, g, 4) : codes;
}

/* Whether weights that have a sign are multiplied without it, raised. Their sums then begin at the rows' `start`. */
#ifdef UNSIGNED_WEIGHTS
#define RAISED(F, N) ((N) && ((F) == FORMAT_Q8 || (F) == FORMAT_Q6K || has_table(F)))
#else
#define RAISED(F, N) 0
#endif

/* Those codes as the instructions multiply them. */
INLINE ints operand(const int F, const int N, ints table, const char *block, unsigned g, int h)
{
    const ints codes = decode(F, N, table, block, g, h);
    const int32_t signs = (int32_t)0x80808080;
    if (RAISED(F, N) || F != FORMAT_Q6K)
        return codes;
    return N ? (ints)((shorts)codes + 0x0101 * (128 - 32)) ^ signs : (ints)((shorts)codes - 32);
}

/* weight = scale * (code - centre) + minimum. Some formats have those for each `half` of a block. */
INLINE void scales(const int F, const char *super, const char *block, int half, int h, floats *scale, floats *minimum)
{
    const char *halves_at = (super_bytes(F) ? super : block) + 2 * h * LANES;
    const char *small = block + (in_halves(F) ? half * COLUMNS : 0) + h * LANES;
    if (F == FORMAT_MXFP4) /* the exponent 0, which blocks of zeros have, gives 0 for 2^-127 */
        *scale = (floats)(bytes_as_ints(small) << 23);
    else
        *scale = from_half(halves_at + (F == FORMAT_NVFP4 ? half * 2 * COLUMNS : 0));
    *minimum = has_minimum(F) ? from_half(halves_at + 2 * COLUMNS) : (floats){0};
    if (F == FORMAT_Q2K) {
        *scale *= as_floats(bytes_as_ints(small) & 15);
        *minimum *= -as_floats(bytes_as_ints(small) >> 4);
    } else if (super_bytes(F)) {
        *scale *= from_bytes(small);
        if (has_minimum(F))
            *minimum *= -from_bytes(small + COLUMNS);
    }
}

/* Whether the loop over a block is unrolled. Wide products have twice the code, which in all formats would fill the
 * processor's cache of instructions; Q8_0 is that of heads, which are wide by default. Plain vectors
 * need so many instructions that unrolling all formats would treble the time of their compilation. */
#ifdef PLAIN_VECTORS
#define STRAIGHT(F, N) (((N) && (F) < FORMAT_Q2K) || (F) == FORMAT_Q8)
#else
#define STRAIGHT(F, N) ((N) || (F) == FORMAT_Q8)
#endif

/* t += the products of inputs 8 * eighth to 8 * eighth + 7 of a block. */
INLINE void add_eight(const int R, const int F, const int N, ints table, const char *block, const coded *a,
                      unsigned eighth, ints t[][2])
{
    const unsigned groups = 8 / group_size(N);
    int done = 0;
    if (!STRAIGHT(F, N))
        fetch(block + AHEAD + eighth * up(block_lines(F), 4) * 16, (int)up(block_lines(F), 4) * 16);
#ifdef BYTE_MATRICES
    const int in_pairs = N ? R - R % 2 : 0; /* in the condition, a branch would part the loop from its pragma */
    UNROLLED for (; done < in_pairs; done += 2) {
        const char *upper = a->codes + done * BLOCK + 8 * eighth;
        BOTH
            add_byte_matrix(&t[done][h], &t[done + 1][h], operand(F, N, table, block, 2 * eighth, h),
                            operand(F, N, table, block, 2 * eighth + 1, h), upper, upper + BLOCK);
    }
#endif
    UNROLLED for (unsigned i = 0; i < groups; i++) {
        const unsigned g = groups * eighth + i;
        ints w[2];
        if (STRAIGHT(F, N))
            fetch_for_group(R, F, N, block, (int)g);
        BOTH
            w[h] = operand(F, N, table, block, g, h);
        EACH_ROW
            if (r >= done) {
                const ints x = repeated(a->codes + r * row_of_codes(N) + 4 * (size_t)g);
                BOTH {
                    t[r][h] = N ? add_bytes(t[r][h], w[h], x) : add_pairs(t[r][h], w[h], x);
                    HOLD(t[r][h]);
                }
            }
    }
}

/* Into how many runs of integer sums a block falls. Where products of bytes collect in 16 bits, a block of weights
 * up to 16 stays below 2^15, and half a block of the others does. */
#ifdef SHORT_SUMS
#define ABOVE_16(F) (low_bits(F) + high_bits(F) > 4 || (F) == FORMAT_IQ4NL || (F) == FORMAT_IQ4XS)
#define RUNS(F, N) (in_halves(F) || ((N) && ABOVE_16(F)) ? 2 : 1)
#define JOINED(a, b) (ints)((shorts)(a) + (shorts)(b))
#else
#define RUNS(F, N) (in_halves(F) ? 2 : 1)
#define JOINED(a, b) ((a) + (b))
#endif

/* t = the integer sums of one run of a block, before `finish_bytes`. */
INLINE void add_run(const int R, const int F, const int N, ints table, const char *block, const coded *a, unsigned run,
                    ints t[][2])
{
    const unsigned eighths = 4 / RUNS(F, N);
    EACH_ROW {
        ints start = RAISED(F, N) ? repeated(a->start[run] + r) : (ints){0};
        if (RAISED(F, N) && RUNS(F, N) == 1)
            start = JOINED(start, repeated(a->start[1] + r));
        BOTH
            t[r][h] = start;
    }
    if (STRAIGHT(F, N)) {
        UNROLLED for (unsigned i = 0; i < eighths; i++)
            add_eight(R, F, N, table, block, a, run * eighths + i, t);
    } else {
        _Pragma("GCC unroll 1") for (unsigned i = 0; i < eighths; i++)
            add_eight(R, F, N, table, block, a, run * eighths + i, t);
    }
}

INLINE void sum_run(const int R, const int F, const int N, ints table, const char *block, const coded *a, unsigned run,
                    ints t[][2])
{
    add_run(R, F, N, table, block, a, run, t);
#ifdef BYTE_MATRICES
    EACH_ROW
        if (N && r % 2)
            BOTH
                finish_byte_matrix(&t[r - 1][h], &t[r][h]);
#endif
    EACH_ROW
        BOTH
            t[r][h] = N ? finish_bytes(t[r][h]) : t[r][h];
}

/* Of the codes in a half of row r's block. */
INLINE floats half_sum(const int N, const coded *a, int half, int r)
{
    const ints start = repeated(a->start[half] + r);
    return as_floats(N ? finish_bytes(start) : start) * (-1.0f / (float)raise_of(NARROW));
}

/* y += the integer sums t of a block, or of a `half` of it, times the scales of both sides. */
INLINE void add_scaled(const int R, const int F, const int N, const char *super, const char *block, const coded *a,
                       int half, ints t[][2], tile_sums y)
{
    floats scale[2], minimum[2];
    BOTH
        scales(F, super, block, half, h, scale + h, minimum + h);
    EACH_ROW {
        const floats row_scale = all(a->scale[r]), row_sum = all(F == FORMAT_Q40 ? a->centring[r] : a->sum[r]);
        BOTH {
            const floats sum = as_floats(t[r][h]);
            if (F == FORMAT_Q40)
                y[r][h] = fused(fused(sum, row_scale, row_sum), scale[h], y[r][h]);
            else if (F == FORMAT_Q2K)
                y[r][h] = fused(fused(minimum[h], half_sum(N, a, half, r), sum * scale[h]), row_scale, y[r][h]);
            else if (has_minimum(F))
                y[r][h] = fused(minimum[h], row_sum, fused(sum, scale[h] * row_scale, y[r][h]));
            else
                y[r][h] = fused(sum, scale[h] * row_scale, y[r][h]);
        }
        __asm__("" ::: "memory");
    }
}

#include "woven.h"

/* The sums of a block are in registers, those of the whole row in y: both together would not fit. */
INLINE void coded_rows(const int R, const int F, const int N, const char *panel, const char *rows, int64_t blocks,
                       tile_sums y, ints table, const common_scale *commons)
{
    const char *super = panel;
    EACH_ROW
        BOTH
            y[r][h] = (floats){0};
#if WEAVES
    if (is_woven(F, N, WEAVES)) {
        woven_rows(R, F, panel, rows, commons, blocks / 8, y);
        return;
    }
#endif
    (void)commons;
    for (int64_t b = 0; b < blocks; b++, rows += coded_bytes(N), panel += block_bytes(F) * COLUMNS) {
        const coded *a = (const coded *)rows;
        ints t[TILE][2], second[TILE][2];
        if (super_bytes(F) && b % 8 == 0) {
            super = panel;
            panel += super_bytes(F) * COLUMNS;
        }
        sum_run(R, F, N, table, panel, a, 0, t);
        if (in_halves(F)) {
            add_scaled(R, F, N, super, panel, a, 0, t, y);
            sum_run(R, F, N, table, panel, a, 1, t);
        } else if (RUNS(F, N) == 2) {
            sum_run(R, F, N, table, panel, a, 1, second);
            EACH_ROW
                BOTH
                    t[r][h] += second[r][h];
        }
        add_scaled(R, F, N, super, panel, a, 1, t, y);
    }
}

/* Keys and values in integers of 8 and of 16 bits. Their scales are attention's business. */
#define FORMAT_BYTES FORMATS
#define FORMAT_INT16 (FORMATS + 1)

INLINE int float_bytes(const int F) { return F == FORMAT_F32 ? 4 : F == FORMAT_BYTES ? 1 : 2; }

/* Weights of vector h for the input that begins at `from`; in bf16, for the first or `second` of a group. */
INLINE floats float_weights(const int F, const char *from, int second, int h)
{
    if (F == FORMAT_BF16) {
        const ints both = (ints)load(from + 4 * h * LANES);
        return (floats)(second ? both & (int32_t)0xffff0000 : both << 16);
    }
    from += float_bytes(F) * h * LANES;
    return F == FORMAT_F32 ? load(from) : F == FORMAT_F16 ? from_half(from) : from_bytes(from);
}

/* ADDS: the sums go on from y. */
INLINE void float_rows(const int R, const int F, const int ADDS, const char *panel, const float *x, int64_t stride,
                       int64_t inputs, tile_sums y)
{
    const int together = F == FORMAT_BF16 ? 2 : 1, bytes = together * float_bytes(F) * COLUMNS;
    tile_sums sums;
    EACH_ROW
        BOTH
            sums[r][h] = ADDS ? y[r][h] : (floats){0};
    for (int64_t i = 0; i < inputs; i += together, panel += bytes) {
        fetch(panel + AHEAD, bytes);
        UNROLLED for (int j = 0; j < together; j++) {
            floats w[2];
            BOTH
                w[h] = float_weights(F, panel, j, h);
            EACH_ROW {
                /* Read once: behind a KEEP clang would read it again, add into that register, and spill the sums. */
                const floats input = all(x[r * stride + i + j]);
                BOTH {
                    floats sum = fused(w[h], input, sums[r][h]);
                    KEEP(sum);
                    sums[r][h] = sum;
                }
            }
        }
    }
    EACH_ROW
        BOTH
            y[r][h] = sums[r][h];
}

/* The number of rows becomes a constant, so that their sums are registers. */
#define CASE(R, kernel, ...)                                                                                           \
    case R:                                                                                                            \
        if (R <= TILE)                                                                                                 \
            kernel(R, __VA_ARGS__);                                                                                    \
        break;
#define BY_ROWS(...)                                                                                                   \
    switch (rows) {                                                                                                    \
        CASE(1, __VA_ARGS__)                                                                                           \
        CASE(2, __VA_ARGS__)                                                                                           \
        CASE(3, __VA_ARGS__)                                                                                           \
        CASE(4, __VA_ARGS__)                                                                                           \
        CASE(5, __VA_ARGS__)                                                                                           \
        CASE(6, __VA_ARGS__)                                                                                           \
        CASE(7, __VA_ARGS__)                                                                                           \
        CASE(8, __VA_ARGS__)                                                                                           \
    }

/* Fewer numbers of rows take less time to compile, which every installation does. A tile always has room for TILE
 * rows, so those that are computed beyond `rows` touch nothing else; nobody looks at their sums. */
#define BY_ONE_OR_ALL(kernel, ...) rows == 1 ? kernel(1, __VA_ARGS__) : kernel(TILE, __VA_ARGS__);
#ifdef PLAIN_VECTORS
#define BY_SOME_ROWS BY_ONE_OR_ALL
#else
#define BY_SOME_ROWS(kernel, ...)                                                                                      \
    if (rows == 2)                                                                                                     \
        kernel(2, __VA_ARGS__);                                                                                        \
    else if (rows == 3 || rows == 4)                                                                                   \
        kernel(4, __VA_ARGS__);                                                                                        \
    else                                                                                                               \
        BY_ONE_OR_ALL(kernel, __VA_ARGS__)
#endif

/* A format's values as its products multiply them. */
INLINE ints table_of(const int F, const int N, int64_t format)
{
    const uint8_t raise = RAISED(F, N) ? (uint8_t)raise_of(form_of(format, N)) : 0;
    return has_table(F) ? (ints)((octets)load(value_tables[format].values) + raise) : (ints){0};
}

typedef void coded_kernel(int rows, const char *panel, const char *a, int64_t blocks, tile_sums y, int64_t format,
                          const common_scale *commons);
typedef void float_kernel(int rows, const char *panel, const float *x, int64_t stride, int64_t inputs, tile_sums y);

/* X(layout, narrow, which numbers of rows get code of their own). Weights of few bits are seldom worth wide products.
 */
#define FINE(X, F) X(F, 0, BY_ROWS) X(F, 1, BY_ROWS)
#define COARSE(X, F) X(F, 0, BY_ONE_OR_ALL) X(F, 1, BY_SOME_ROWS)
#define RARE(X, F) X(F, 0, BY_ONE_OR_ALL) X(F, 1, BY_ONE_OR_ALL)
// clang-format off
#define CODED_KERNELS(X)                                                                                               \
    FINE(X, Q8) FINE(X, Q40) FINE(X, Q4) FINE(X, Q5) FINE(X, Q4K) FINE(X, Q5K) FINE(X, Q6K)                            \
    COARSE(X, MXFP4) COARSE(X, IQ4NL) COARSE(X, IQ4XS) COARSE(X, Q3K) COARSE(X, Q2K) RARE(X, NVFP4) RARE(X, TQ)
// clang-format on
#define FLOAT_KERNELS(X) X(F32) X(F16) X(BF16)

#define DEFINE_CODED(F, N, BY)                                                                                         \
    static void times_##F##_##N(int rows, const char *panel, const char *a, int64_t blocks, tile_sums y,               \
                                int64_t format, const common_scale *commons)                                           \
    {                                                                                                                  \
        const ints table = table_of(FORMAT_##F, N, format);                                                            \
        BY(coded_rows, FORMAT_##F, N, panel, a, blocks, y, table, commons)                                             \
        for (int r = 0; has_table(FORMAT_##F) && r < rows; r++)                                                        \
            BOTH y[r][h] *= value_tables[format].unit;                                                                 \
    }
#define DEFINE_FLOAT(F)                                                                                                \
    static void times_##F(int rows, const char *panel, const float *x, int64_t stride, int64_t inputs, tile_sums y)    \
    {                                                                                                                  \
        BY_ROWS(float_rows, FORMAT_##F, 0, panel, x, stride, inputs, y)                                                \
    }
#define LIST_CODED(F, N, BY) [FORMAT_##F][N] = times_##F##_##N,
#define LIST_FLOAT(F) [FORMAT_##F] = times_##F,

CODED_KERNELS(DEFINE_CODED)
FLOAT_KERNELS(DEFINE_FLOAT)
static coded_kernel *const coded_kernels[FORMATS][2] = {CODED_KERNELS(LIST_CODED)};
static float_kernel *const float_kernels[] = {FLOAT_KERNELS(LIST_FLOAT)};

INLINE void multiply_in_registers(const int IN_FLOATS, int64_t count)
{
    const int R = TILE;
    volatile ints unknown = {0}; /* or the compiler would know the result */
    ints sums[TILE][2] = {{{0}}};
    const ints w = unknown;
    for (int64_t left = count; left > 0; left -= TILE * COLUMNS * (IN_FLOATS ? 1 : 4)) {
        ints x = unknown;
        EACH_ROW
            BOTH {
                KEEP(x);
                sums[r][h] =
                    IN_FLOATS ? (ints)fused((floats)w, (floats)x, (floats)sums[r][h]) : add_bytes(sums[r][h], w, x);
                KEEP(sums[r][h]);
            }
    }
    EACH_ROW
        BOTH
            unknown = sums[r][h];
}

/* A member's share of some `bare_products`, in registers and with nothing else: what no product here can beat. */
static void only_multiply(void *context, int number, int members)
{
    const bare_products *asked = context;
    (void)number;
    if (asked->in_floats)
        multiply_in_registers(1, asked->count / members);
    else
        multiply_in_registers(0, asked->count / members);
}

/* The panel that begins with output `column`. */
INLINE const char *panel_at(const matrix *m, int64_t column)
{
    return (const char *)m->panels + column * m->column_bytes;
}

/* y = outputs from `column` on, of `rows` rows from `row` on, where a tile begins. */
static void panel_product(const matrix *m, int64_t column, const activations *a, int64_t row, int rows, tile_sums y)
{
    const int64_t blocks = m->inputs / BLOCK, stride = stride_of(m->inputs);
    const int narrow = (int)m->narrow, form = form_of(m->format, narrow);
    if (is_float(m->format))
        float_kernels[m->format](rows, panel_at(m, column), a->values + row * stride, stride, m->inputs, y);
    else
        coded_kernels[layout_of(m->format)][narrow](rows, panel_at(m, column),
                                                    a->codes[form] + row / TILE * blocks * coded_bytes(narrow), blocks,
                                                    y, m->format, commons_at(a, row));
    if (m->factors)
        for (int r = 0; r < rows; r++)
            BOTH
                y[r][h] *= m->factors[column / BLOCK];
    if (m->bias)
        for (int r = 0; r < rows; r++)
            BOTH
                y[r][h] += load(m->bias + column + h * LANES);
}

/* The weights of one output as floats: how an embedding is read. */
static void read_column(const matrix *m, int64_t column, float *out)
{
    const int F = layout_of(m->format), N = (int)m->narrow, h = column % COLUMNS / LANES, lane = column % LANES;
    const char *panel = panel_at(m, column - column % COLUMNS), *super = panel;
    if (is_float(F)) {
        for (int64_t i = 0; i < m->inputs; i++)
            out[i] =
                float_weights(F, panel + (F == FORMAT_BF16 ? i & ~1 : i) * float_bytes(F) * COLUMNS, i % 2, h)[lane];
        return;
    }
#if WEAVES
    if (is_woven(F, N, WEAVES)) {
        read_woven(F, panel, h, lane, m->inputs, out);
        return;
    }
#endif
    const ints table = table_of(F, 0, m->format);
    const int32_t signs = F == FORMAT_Q8 && RAISED(F, N) ? (int32_t)0x80808080 : 0;
    const float unit =
        (has_table(F) ? value_tables[m->format].unit : 1) * (m->factors ? m->factors[column / BLOCK] : 1);
    for (int64_t b = 0; b < m->inputs / BLOCK; b++, panel += block_bytes(F) * COLUMNS) {
        if (super_bytes(F) && b % 8 == 0) {
            super = panel;
            panel += super_bytes(F) * COLUMNS;
        }
        for (int g = 0; g < BLOCK / group_size(N); g++) {
            floats scale, minimum;
            const int32_t codes = decode(F, N, table, panel, g, h)[lane] ^ signs;
            scales(F, super, panel, g * group_size(N) / 16, h, &scale, &minimum);
            for (int i = 0; i < group_size(N); i++) {
                const int code = N ? (int8_t)(codes >> 8 * i) : (int16_t)(codes >> 16 * i);
                *out++ = (float)(code - centre(F)) * (unit * scale[lane]) + minimum[lane];
            }
        }
    }
}
