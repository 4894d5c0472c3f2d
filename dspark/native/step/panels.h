/* How panels lie in memory. A panel has the output columns of two vectors; within it, blocks of inputs follow each
 * other.
 *
 * Everything in a panel is an array over its columns, so a vector's lane belongs to one column and no sum crosses
 * lanes. A block has its scales, then the low 2, 4 or 8 bits of its codes, then the high 1 or 2, in words of 32 bits. K
 * formats have scales of the scales before every eighth block.
 *
 * One instruction multiplies a *group* of neighbouring inputs and adds the products: four bytes in a narrow matrix, two
 * 16-bit numbers in a wide one. Each byte or half of a word holds that member of as many groups as fit, lowest bits
 * first, so a shift and a mask give a group. Floats lie input by input; bf16 in groups of two.
 *
 * Where products of bytes take weights without a sign, narrow Q8 lies raised by 128, so that no product has to do that.
 *
 * Codes that are places in a table lie in bytes in a wide matrix too, where the even bytes of four are one group and
 * the odd ones the next. Places of 3 bits fill three words: bits 0 to 5 of their bytes hold two places each, bits 6 and
 * 7 of the first two words the low bits of the last two places, and those of the third word their high bits.
 *
 * Where each half of a lane keeps a sum of its own, narrow Q4_K and Q6_K are *woven*: the halves serve different small
 * scales, which lie side by side, so that one instruction applies both. A group then has two inputs from each half of a
 * Q6_K block, or from each of two Q4_K blocks. The first block of such a pair has the scales of both and the first
 * eight groups, the second has the minima and the other groups. Woven Q6_K has four groups in three words: see
 * `FOURTH_GROUP`.
 *
 * Sizes are bytes per column.
 */
#ifndef DSPARK_PANELS_H
#define DSPARK_PANELS_H

#include "step.h"

#define SUPER 256

INLINE int is_float(int64_t F) { return F <= FORMAT_BF16; }
INLINE int has_table(int64_t F) { return F >= FORMAT_MXFP4; }

/* weight = scale * unit * values[place]. The values stand once for each 16 bytes of a vector. */
typedef struct {
    int8_t values[64];
    float unit;  /* a power of two, which a scale in a half could not always take in */
    int layout;  /* the format whose panels and products these weights share */
    int largest; /* magnitude among the values */
} value_table;

#define VALUES(...) {__VA_ARGS__, [16] = __VA_ARGS__, [32] = __VA_ARGS__, [48] = __VA_ARGS__}
#define FP4_VALUES VALUES(0, 1, 2, 3, 4, 6, 8, 12, 0, -1, -2, -3, -4, -6, -8, -12)
#define IQ4_VALUES VALUES(-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113)
#define WITH_SIGNS(a, b, c, d, e, f, g, h) VALUES(a, b, c, d, e, f, g, h, -a, -b, -c, -d, -e, -f, -g, -h)
static const value_table value_tables[FORMATS] = {
    [FORMAT_MXFP4] = {FP4_VALUES, 0.5f, FORMAT_MXFP4, 12},
    [FORMAT_NVFP4] = {FP4_VALUES, 0.5f, FORMAT_NVFP4, 12},
    [FORMAT_IQ4NL] = {IQ4_VALUES, 1, FORMAT_IQ4NL, 127},
    [FORMAT_IQ4XS] = {IQ4_VALUES, 1, FORMAT_IQ4XS, 127},
    [FORMAT_IQ3S] = {WITH_SIGNS(1, 3, 5, 7, 9, 11, 13, 15), 1, FORMAT_IQ4XS, 15},
    [FORMAT_IQ3XXS] = {WITH_SIGNS(4, 12, 20, 28, 36, 44, 52, 62), 0.25f, FORMAT_IQ4XS, 62},
    [FORMAT_Q3K] = {VALUES(-4, -3, -2, -1, 0, 1, 2, 3), 1, FORMAT_Q3K, 4},
    [FORMAT_IQ2] = {VALUES(8, 25, 43, 0, -8, -25, -43, 0), 0.125f, FORMAT_Q3K, 43},
    [FORMAT_IQ1M] = {VALUES(-7, 1, 9, 0, -9, -1, 7, 0), 0.125f, FORMAT_Q3K, 9},
    [FORMAT_TQ] = {VALUES(-1, 0, 1, 2), 1, FORMAT_TQ, 2},
    [FORMAT_IQ1S] = {VALUES(-7, 1, 9, 0), 0.125f, FORMAT_TQ, 9},
};

INLINE int layout_of(int64_t format) { return has_table(format) ? value_tables[format].layout : (int)format; }

/* From here on, F is a layout. */
INLINE int has_minimum(int64_t F) { return F != FORMAT_Q8 && F != FORMAT_Q40 && F != FORMAT_Q6K && !has_table(F); }
/* Whether each half of a block has a scale of its own. */
INLINE int in_halves(int64_t F) { return F == FORMAT_Q6K || F == FORMAT_Q3K || F == FORMAT_Q2K || F == FORMAT_NVFP4; }
/* The code of a zero, where there is no minimum. */
INLINE int centre(int64_t F) { return F == FORMAT_Q40 ? 8 : F == FORMAT_Q6K ? 32 : 0; }
INLINE int low_bits(int64_t F)
{
    return F == FORMAT_Q8 ? 8 : F == FORMAT_Q3K ? 3 : F == FORMAT_Q2K || F == FORMAT_TQ ? 2 : 4;
}
INLINE int high_bits(int64_t F) { return F == FORMAT_Q5 || F == FORMAT_Q5K ? 1 : F == FORMAT_Q6K ? 2 : 0; }
INLINE int scale_bytes(int64_t F)
{
    if (F == FORMAT_MXFP4 || F == FORMAT_IQ4XS || F == FORMAT_TQ)
        return 1;
    return F == FORMAT_Q4 || F == FORMAT_Q5 || F == FORMAT_NVFP4 ? 4 : 2;
}
INLINE int super_bytes(int64_t F)
{
    if (F == FORMAT_Q4K || F == FORMAT_Q5K || F == FORMAT_Q2K)
        return 4;
    return F == FORMAT_Q6K || F == FORMAT_IQ4XS || F == FORMAT_Q3K || F == FORMAT_TQ ? 2 : 0;
}
INLINE int block_bytes(int64_t F) { return scale_bytes(F) + (low_bits(F) + high_bits(F)) * BLOCK / 8; }
INLINE int group_size(int narrow) { return narrow ? 4 : 2; }
INLINE int is_woven(int64_t F, int64_t narrow, int weaves)
{
    return weaves && narrow && (F == FORMAT_Q4K || F == FORMAT_Q6K);
}

/* Three words have a group each in the low 6 bits of their bytes. Their high bits are chosen so that the low 6 bits of
 * this are the fourth, which saves masking each word. */
#define SIX_BITS 0x3f3f3f3f
#define FOURTH_GROUP(a, b, c) ((((c) >> 2 ^ (b)) >> 2 ^ (a)) >> 2)

/* `to` gets two bytes of `first` and two of `second` in turn, half a block of each. */
INLINE void weave(void *to, const void *first, const void *second)
{
    uint16_t a[BLOCK / 4], b[BLOCK / 4], both[BLOCK / 2];
    __builtin_memcpy(a, first, sizeof a);
    __builtin_memcpy(b, second, sizeof b);
    for (int i = 0; i < BLOCK / 4; i++)
        both[2 * i] = a[i], both[2 * i + 1] = b[i];
    __builtin_memcpy(to, both, sizeof both);
}

INLINE int64_t column_bytes(int64_t F, int64_t inputs)
{
    if (is_float(F))
        return (F == FORMAT_F32 ? 4 : 2) * inputs;
    return inputs / BLOCK * block_bytes(F) + inputs / SUPER * super_bytes(F);
}

#endif
