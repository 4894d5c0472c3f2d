/* From a checkpoint's rows to panels. No value changes: codes and scales are the file's own, in another order.
 *
 * Rows are those of GGUF tensors (the format's own blocks one after the other) or of plain floats.
 */
#include <string.h>

#include "panels.h"

/* GGUF's numbers of its formats. */
enum stored {
    STORED_F32 = 0,
    STORED_F16 = 1,
    STORED_Q4_0 = 2,
    STORED_Q4_1 = 3,
    STORED_Q5_0 = 6,
    STORED_Q5_1 = 7,
    STORED_Q8_0 = 8,
    STORED_Q4_K = 12,
    STORED_Q5_K = 13,
    STORED_Q6_K = 14,
    STORED_BF16 = 30
};

/* One block of one row, whatever stored it. */
typedef struct {
    uint16_t scale, minimum; /* halves: of the block, or of the 256 inputs around it */
    uint8_t small[2];        /* Q4_K, Q5_K: the block's scale and minimum; Q6_K: the scales of its halves */
    uint8_t codes[BLOCK];
} unpacked;

static uint16_t half_at(const uint8_t *from)
{
    uint16_t h;
    memcpy(&h, from, sizeof h);
    return h;
}

/* -2^power times a half, which is exact: weights are never near its ends, where that would not fit. */
static uint16_t negative_times(uint16_t half, int power)
{
    const uint16_t exponent = half >> 10 & 31, sign = ~half & 0x8000;
    if (exponent)
        return sign | (uint16_t)((half & 0x7fff) + (power << 10));
    uint32_t fraction = (uint32_t)(half & 0x3ff) << power; /* subnormal: shift until it is none */
    uint16_t result = 0;
    while (fraction >= 0x800) {
        fraction >>= 1;
        result++;
    }
    return sign | (uint16_t)(fraction + (result << 10));
}

static void nibbles(const uint8_t *from, uint8_t *codes)
{
    for (int i = 0; i < 16; i++) {
        codes[i] = from[i] & 15;
        codes[16 + i] = from[i] >> 4;
    }
}

static void fifth_bits(const uint8_t *from, uint8_t *codes)
{
    for (int i = 0; i < BLOCK; i++)
        codes[i] |= (uint8_t)((from[i / 8] >> i % 8 & 1) << 4);
}

/* The six-bit scale and minimum of block j in the twelve bytes that eight of them share. */
static void six_bits(const uint8_t *q, int j, unpacked *u)
{
    if (j < 4) {
        u->small[0] = q[j] & 63;
        u->small[1] = q[j + 4] & 63;
    } else {
        u->small[0] = (uint8_t)((q[j + 4] & 15) | q[j - 4] >> 6 << 4);
        u->small[1] = (uint8_t)(q[j + 4] >> 4 | q[j] >> 6 << 4);
    }
}

static void unpack(int stored, const uint8_t *row, int64_t b, unpacked *u)
{
    const int j = (int)(b % 8);
    switch (stored) {
    case STORED_Q8_0:
        row += b * 34;
        u->scale = half_at(row);
        memcpy(u->codes, row + 2, BLOCK);
        return;
    case STORED_Q4_0:
        row += b * 18;
        u->scale = half_at(row);
        nibbles(row + 2, u->codes);
        return;
    case STORED_Q4_1:
        row += b * 20;
        u->scale = half_at(row);
        u->minimum = half_at(row + 2);
        nibbles(row + 4, u->codes);
        return;
    case STORED_Q5_0:
        row += b * 22;
        u->scale = half_at(row);
        u->minimum = negative_times(u->scale, 4);
        nibbles(row + 6, u->codes);
        fifth_bits(row + 2, u->codes);
        return;
    case STORED_Q5_1:
        row += b * 24;
        u->scale = half_at(row);
        u->minimum = half_at(row + 2);
        nibbles(row + 8, u->codes);
        fifth_bits(row + 4, u->codes);
        return;
    case STORED_Q4_K:
    case STORED_Q5_K: {
        const uint8_t *super = row + b / 8 * (stored == STORED_Q4_K ? 144 : 176);
        const uint8_t *codes = super + (stored == STORED_Q4_K ? 16 : 48) + j / 2 * 32;
        u->scale = half_at(super);
        u->minimum = half_at(super + 2);
        six_bits(super + 4, j, u);
        for (int i = 0; i < BLOCK; i++) {
            u->codes[i] = j % 2 ? codes[i] >> 4 : codes[i] & 15;
            if (stored == STORED_Q5_K)
                u->codes[i] |= (uint8_t)((super[16 + i] >> j & 1) << 4);
        }
        return;
    }
    default: { /* Q6_K */
        const uint8_t *super = row + b / 8 * 210, *low = super + j / 4 * 64 + j % 2 * 32,
                      *high = super + 128 + j / 4 * 32;
        u->scale = half_at(super + 208);
        for (int i = 0; i < 2; i++)
            u->small[i] = super[192 + j * 2 + i];
        for (int i = 0; i < BLOCK; i++)
            u->codes[i] = (uint8_t)((j % 4 / 2 ? low[i] >> 4 : low[i] & 15) | (high[i] >> 2 * (j % 4) & 3) << 4);
    }
    }
}

/* B bits of each code, from bit `from` on, as the words of one column. Returns where the next plane begins. */
INLINE uint32_t *pack_plane(const int N, const int B, int from, const uint8_t *codes, uint32_t *words, int columns)
{
    const int members = group_size(N);
    for (int w = 0; w < B; w++, words += columns) {
        uint32_t word = 0;
#pragma GCC unroll 32
        for (int i = 0; i < BLOCK / B; i++)
            word |= (uint32_t)(*codes++ >> from & ((1 << B) - 1)) << (i % members * (32 / members) + i / members * B);
        *words = word;
    }
    return words;
}

INLINE void pack_codes(const int N, int64_t format, const uint8_t *codes, uint32_t *words, int columns)
{
    words =
        low_bits(format) == 8 ? pack_plane(N, 8, 0, codes, words, columns) : pack_plane(N, 4, 0, codes, words, columns);
    if (high_bits(format) == 1)
        pack_plane(N, 1, 4, codes, words, columns);
    if (high_bits(format) == 2)
        pack_plane(N, 2, 4, codes, words, columns);
}

static int64_t format_of(int stored)
{
    switch (stored) {
    case STORED_F32:
        return FORMAT_F32;
    case STORED_F16:
        return FORMAT_F16;
    case STORED_BF16:
        return FORMAT_BF16;
    case STORED_Q8_0:
        return FORMAT_Q8;
    case STORED_Q4_0:
        return FORMAT_Q40;
    case STORED_Q4_1:
        return FORMAT_Q4;
    case STORED_Q5_0:
    case STORED_Q5_1:
        return FORMAT_Q5;
    case STORED_Q4_K:
        return FORMAT_Q4K;
    case STORED_Q5_K:
        return FORMAT_Q5K;
    case STORED_Q6_K:
        return FORMAT_Q6K;
    default:
        return -1;
    }
}

typedef struct {
    const matrix *m;
    const uint8_t *rows;
    size_t row_bytes;
    int stored, columns;
} packing;

static void pack_floats(const packing *p, const uint8_t *row, char *panel, int c)
{
    if (p->stored == STORED_F16)
        for (int64_t i = 0; i < p->m->inputs; i++)
            memcpy(panel + (i * p->columns + c) * 2, row + 2 * i, 2);
    else /* a word is one float, or a group of two in bf16 */
        for (int64_t i = 0; i < p->m->column_bytes / 4; i++)
            memcpy(panel + (i * p->columns + c) * 4, row + 4 * i, 4);
}

static void pack_blocks(const packing *p, const uint8_t *row, char *to, int c)
{
    const int64_t format = p->m->format;
    for (int64_t b = 0; b < p->m->inputs / BLOCK; b++, to += block_bytes(format) * p->columns) {
        unpacked u = {0};
        unpack(p->stored, row, b, &u);
        if (!super_bytes(format) || b % 8 == 0) {
            ((uint16_t *)to)[c] = u.scale;
            if (has_minimum(format))
                ((uint16_t *)to)[p->columns + c] = u.minimum;
            to += super_bytes(format) * p->columns;
        }
        for (int i = 0; super_bytes(format) && i < 2; i++)
            to[i * p->columns + c] = (char)u.small[i];
        uint32_t *words = (uint32_t *)(to + scale_bytes(format) * p->columns) + c;
        p->m->narrow ? pack_codes(1, format, u.codes, words, p->columns)
                     : pack_codes(0, format, u.codes, words, p->columns);
    }
}

static void pack_work(void *context, int number, int members)
{
    const packing *p = context;
    const matrix *m = p->m;
    for (int64_t i = m->outputs * number / members; i < m->outputs * (number + 1) / members; i++) {
        const int c = (int)(i % p->columns);
        char *panel = (char *)m->panels + (i - c) * m->column_bytes;
        (is_float(m->format) ? pack_floats : pack_blocks)(p, p->rows + (size_t)i * p->row_bytes, panel, c);
    }
}

/* Bytes of the panels of a matrix in the format that GGUF calls `stored`; 0 where there is no code for it. */
EXPORT int64_t dspark_step_matrix_bytes(int stored, int64_t outputs, int64_t inputs)
{
    return format_of(stored) < 0 ? 0 : up(outputs, BLOCK) * column_bytes(format_of(stored), inputs);
}

/* Rows, `row_bytes` apart, into m's panels, which are zero at the start and serve these instructions alone. The caller
 * gives panels, outputs, inputs and its wish for narrow; the rest of m is filled in. */
EXPORT void dspark_step_pack(int instructions, matrix *m, int stored, const uint8_t *rows, size_t row_bytes,
                             int threads)
{
    const step_code *code = step_codes[instructions];
    m->format = format_of(stored);
    m->narrow = m->narrow && !is_float(m->format);
    m->column_bytes = column_bytes(m->format, m->inputs);
    dspark_team_run(pack_work, &(packing){m, rows, row_bytes, stored, code->columns}, threads);
}
