/* The memory layouts of packed weights. pack.c writes them, and decode_weights.h reads them.
 *
 * PANELS
 *
 * A *column* is the weights of one output feature, which is one row of the GGUF tensor. A *panel* interleaves
 * PANEL_COLUMNS columns (8, 16 or 32), much as ggml's block_q4_0x8 does. Each SIMD lane belongs to one column, so a
 * matmul needs no horizontal sums. A matrix is a series of panels, and a panel is a series of blocks of 32 inputs.
 *
 * Every field of a block is an array over the panel's columns. This is one Q4_0 block with 16 columns:
 *
 *   byte 0           32               96               160              224              288
 *        | d         | qs word 0      | qs word 1      | qs word 2      | qs word 3      |
 *        | c0 .. c15 | c0 c1 ..   c15 | c0 c1 ..   c15 | c0 c1 ..   c15 | c0 c1 ..   c15 |
 *
 * BLOCKS
 *
 * Below, `name:n` is a field of n bytes per column, and `name:kx4` is k such fields, each a 32-bit word. Fields that
 * begin with d are fp16, and sc and m are int8. The quant q has its low bits in qs and its high bits in qh. A field
 * that ends in 0 or 1 covers the first or the last 16 inputs. The header comes once before every 8 blocks (a
 * super-block), but before every 4 blocks in Q2_G128, and before every 2 in Q2_G64.
 *
 *   layout   header             block                                 weight
 *   Q8_0                        | d:2 | qs:8x4 |                      d * q, with q signed
 *   Q4_0                        | d:2 | qs:4x4 |                      d * (q - 8)
 *   Q4_1                        | d:2 | dmin:2 | qs:4x4 |             d * q + dmin
 *   Q5_1                        | d:2 | dmin:2 | qs:4x4 | qh:1x4 |    d * q + dmin
 *   Q4_K     | d:2 | dmin:2 |   | sc:1 | m:1 | qs:4x4 |               d * sc * q - dmin * m
 *   Q5_K     | d:2 | dmin:2 |   | sc:1 | m:1 | qs:4x4 | qh:1x4 |      d * sc * q - dmin * m
 *   Q6_K     | d:2 |            | sc0:1 | sc1:1 | qs:4x4 | qh:2x4 |   d * sc * (q - 32)
 *   Q2_K     | d:2 | dmin:2 |   | sm0:1 | sm1:1 | qs:2x4 |            d * (sm & 15) * q - dmin * (sm >> 4)
 *   Q2_G128  | d:2 |            | qs:2x4 |                            d * (q - 1)
 *   Q2_G64   | d:2 |            | qs:2x4 |                            d * (q - 1)
 *   MXFP4                       | e:1 | qs:4x4 |                      2^(e - 127) * codebook[q]
 *   NVFP4                       | d0:2 | d1:2 | qs:4x4 |              d * codebook[q]
 *   IQ4_NL                      | d:2 | qs:4x4 |                      d * codebook[q]
 *   IQ4_XS   | d:2 |            | sc:1 | qs:4x4 |                     d * sc * codebook[q]
 *   Q3_K     | d:2 |            | sc0:1 | sc1:1 | qs:3x4 |            d * sc * codebook[q]
 *   TQ       | d:2 |            | sc:1 | qs:2x4 |                     d * sc * codebook[q]
 *
 * Float panels have no blocks. Their fields are the weights of the inputs 0, 1, 2 and so on:
 *
 *   F32   | w0:4 | w1:4 | ...       F16   | w0:2 | w1:2 | ...       BF16   | w0 w1:4 | w2 w3:4 | ...
 *
 * WORDS
 *
 * A dot product instruction multiplies one *group* of consecutive inputs per lane: four with int8 activations, and two
 * with int16 activations. Quants are placed so that one shift and one mask extract a group. These are the inputs in
 * word 0, from the lowest bits to the highest. Each further word continues with the next inputs.
 *
 *            int8 activations                                      int16 activations
 *            | byte 0    | byte 1    | byte 2    | byte 3    |     | bytes 0, 1   | bytes 2, 3   |
 *   8 bits   | 0         | 1         | 2         | 3         |     | 0 2          | 1 3          |
 *   4 bits   | 0 4       | 1 5       | 2 6       | 3 7       |     | 0 2 4 6      | 1 3 5 7      |
 *   2 bits   | 0 4 8 12  | 1 5 9 13  | 2 6 10 14 | 3 7 11 15 |     | 0 2 4 .. 14  | 1 3 5 .. 15  |
 *   1 bit    | 0 4 .. 28 | 1 5 .. 29 | 2 6 .. 30 | 3 7 .. 31 |     | 0 2 4 .. 30  | 1 3 5 .. 31  |
 *
 * Quants of 3 bits fill three words. Byte j of each holds these inputs:
 *
 *            | bits 0-2 | bits 3-5 | bit 6            | bit 7            |
 *   word 0   | j        | 4 + j    | bits 0 and 1 of 24 + j              |
 *   word 1   | 8 + j    | 12 + j   | bits 0 and 1 of 28 + j              |
 *   word 2   | 16 + j   | 20 + j   | bit 2 of 24 + j  | bit 2 of 28 + j  |
 *
 * VARIANTS
 *
 * Codebook indices are looked up bytewise, so they always have the int8 order. For int16 activations, bytes 1 and 2 of
 * each word are swapped, so that the even bytes are one group and the odd bytes the next.
 *
 * With int8 activations, Q4_K and Q6_K have the layouts that gemm_k_quants.h draws.
 *
 * The other variants depend on the `enum dot_instruction`:
 *
 *   - On x86 and in plain C, Q8_0 stores q + 128 for int8 activations, so that the kernel need not add it.
 *   - NEON multiplies int16 activations byte by byte, so its quants always have the int8 order.
 *   - SMMLA multiplies eight inputs of two columns. So in each four columns, every two groups g and h are zipped before
 *     they are packed into words:   g0 g1 g2 g3, h0 h1 h2 h3   become   g0 h0 g1 h1, g2 h2 g3 h3.
 *
 * tests/dspark/native/test_weight_layouts.py decodes packed matrices by these diagrams.
 */
#ifndef DSPARK_STEP_MATMUL_WEIGHT_LAYOUT_H
#define DSPARK_STEP_MATMUL_WEIGHT_LAYOUT_H

#include "../common.h"
#include "../step.h"

/* The number of weights in a super-block, like ggml's QK_K. */
#define SUPER_BLOCK 256

INLINE int is_float(int64_t format) { return format <= FORMAT_BF16; }
INLINE int has_codebook(int64_t format) { return format >= FORMAT_MXFP4; }
/* Ternary models use only the quants 0, 1 and 2 of these formats, but 3 is valid too. */
INLINE int is_ternary(int64_t format) { return format == FORMAT_Q2_G128 || format == FORMAT_Q2_G64; }

/* The values that the quants of a format stand for: weight = block scale * unit * values[quant]. */
typedef struct {
    int8_t values[64]; /* 16 values, repeated for each 128 bits of the widest vector */
    float unit;        /* a power of two, kept apart because it could underflow an fp16 block scale */
    int layout;        /* the format whose layout and kernels this format uses */
    int max_magnitude; /* the largest absolute value in `values` */
} codebook;

#define CODEBOOK_VALUES(...) {__VA_ARGS__, [16] = __VA_ARGS__, [32] = __VA_ARGS__, [48] = __VA_ARGS__}
#define FP4_VALUES CODEBOOK_VALUES(0, 1, 2, 3, 4, 6, 8, 12, 0, -1, -2, -3, -4, -6, -8, -12)
#define IQ4_VALUES CODEBOOK_VALUES(-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113)
#define WITH_SIGNS(a, b, c, d, e, f, g, h) CODEBOOK_VALUES(a, b, c, d, e, f, g, h, -a, -b, -c, -d, -e, -f, -g, -h)
static const codebook codebooks[FORMAT_COUNT] = {
    [FORMAT_MXFP4] = {FP4_VALUES, 0.5f, FORMAT_MXFP4, 12},
    [FORMAT_NVFP4] = {FP4_VALUES, 0.5f, FORMAT_NVFP4, 12},
    [FORMAT_IQ4_NL] = {IQ4_VALUES, 1, FORMAT_IQ4_NL, 127},
    [FORMAT_IQ4_XS] = {IQ4_VALUES, 1, FORMAT_IQ4_XS, 127},
    [FORMAT_IQ3_S] = {WITH_SIGNS(1, 3, 5, 7, 9, 11, 13, 15), 1, FORMAT_IQ4_XS, 15},
    [FORMAT_IQ3_XXS] = {WITH_SIGNS(4, 12, 20, 28, 36, 44, 52, 62), 0.25f, FORMAT_IQ4_XS, 62},
    [FORMAT_Q3_K] = {CODEBOOK_VALUES(-4, -3, -2, -1, 0, 1, 2, 3), 1, FORMAT_Q3_K, 4},
    [FORMAT_IQ2] = {CODEBOOK_VALUES(8, 25, 43, 0, -8, -25, -43, 0), 0.125f, FORMAT_Q3_K, 43},
    [FORMAT_IQ1_M] = {CODEBOOK_VALUES(-7, 1, 9, 0, -9, -1, 7, 0), 0.125f, FORMAT_Q3_K, 9},
    [FORMAT_TQ] = {CODEBOOK_VALUES(-1, 0, 1, 2), 1, FORMAT_TQ, 2},
    [FORMAT_IQ1_S] = {CODEBOOK_VALUES(-7, 1, 9, 0), 0.125f, FORMAT_TQ, 9},
};

/* Return the format whose layout and kernels `format` uses. Most formats have their own. */
INLINE int layout_of(int64_t format) { return has_codebook(format) ? codebooks[format].layout : (int)format; }

/* Return whether a block has an additive min besides its scale. */
INLINE int has_min(int64_t layout)
{
    return layout != FORMAT_Q8_0 && layout != FORMAT_Q4_0 && layout != FORMAT_Q6_K && !is_ternary(layout) &&
           !has_codebook(layout);
}

/* Return whether each half of a block, 16 weights, has its own scale. */
INLINE int has_half_block_scales(int64_t layout)
{
    return layout == FORMAT_Q6_K || layout == FORMAT_Q3_K || layout == FORMAT_Q2_K || layout == FORMAT_NVFP4;
}

/* Return the quant that stands for a weight of zero, in layouts without a min. */
INLINE int zero_point(int64_t layout)
{
    if (is_ternary(layout))
        return 1;
    return layout == FORMAT_Q4_0 ? 8 : layout == FORMAT_Q6_K ? 32 : 0;
}

/* Return the bits per quant in the field qs. */
INLINE int low_bits(int64_t layout)
{
    if (layout == FORMAT_Q8_0)
        return 8;
    if (layout == FORMAT_Q3_K)
        return 3;
    return layout == FORMAT_Q2_K || layout == FORMAT_TQ || is_ternary(layout) ? 2 : 4;
}

/* Return the bits per quant in the field qh. */
INLINE int high_bits(int64_t layout)
{
    return layout == FORMAT_Q5_1 || layout == FORMAT_Q5_K ? 1 : layout == FORMAT_Q6_K ? 2 : 0;
}

/* Return the bytes per column of a block's scales and mins, which precede its quants. */
INLINE int scale_bytes(int64_t layout)
{
    if (is_ternary(layout))
        return 0;
    if (layout == FORMAT_MXFP4 || layout == FORMAT_IQ4_XS || layout == FORMAT_TQ)
        return 1;
    return layout == FORMAT_Q4_1 || layout == FORMAT_Q5_1 || layout == FORMAT_NVFP4 ? 4 : 2;
}

/* Return the bytes per column of a header, or 0 if the layout has no headers. */
INLINE int super_scale_bytes(int64_t layout)
{
    if (layout == FORMAT_Q4_K || layout == FORMAT_Q5_K || layout == FORMAT_Q2_K)
        return 4;
    if (is_ternary(layout))
        return 2;
    return layout == FORMAT_Q6_K || layout == FORMAT_IQ4_XS || layout == FORMAT_Q3_K || layout == FORMAT_TQ ? 2 : 0;
}

/* Return the number of blocks that follow each header. */
INLINE int blocks_per_header(int64_t layout)
{
    return (layout == FORMAT_Q2_G64 ? 64 : layout == FORMAT_Q2_G128 ? 128 : SUPER_BLOCK) / BLOCK;
}

/* Return the bytes per column of one block. */
INLINE int block_bytes(int64_t layout)
{
    return scale_bytes(layout) + (low_bits(layout) + high_bits(layout)) * BLOCK / 8;
}

/* Return the number of consecutive inputs that one dot product instruction multiplies in each lane. */
INLINE int group_size(int int8_activations) { return int8_activations ? 4 : 2; }

INLINE int is_neon(enum dot_instruction dot) { return dot == DOT_SDOT || dot == DOT_SMMLA; }

/* Return whether quants have the order for int8 activations. */
INLINE int has_int8_order(int64_t int8_activations, enum dot_instruction dot)
{
    return int8_activations || is_neon(dot);
}

/* Return whether a matrix has the arithmetic and the layout of gemm_k_quants.h. */
INLINE int has_integer_scales(int64_t layout, int64_t int8_activations)
{
    return int8_activations && (layout == FORMAT_Q4_K || layout == FORMAT_Q6_K);
}

/* In that layout, except on NEON, Q6_K stores four groups of 6-bit quants in three words. Each word holds one group in
 * the low 6 bits of its bytes. The packer chooses the top 2 bits so that this XOR has the fourth group in its low 6
 * bits, which saves masking each word. */
#define LOW_SIX_BITS 0x3f3f3f3f
#define FOURTH_GROUP(a, b, c) ((((c) >> 2 ^ (b)) >> 2 ^ (a)) >> 2)

/* Return the packed size of one column. */
INLINE int64_t column_bytes(int64_t layout, int64_t in_features)
{
    if (is_float(layout))
        return (layout == FORMAT_F32 ? 4 : 2) * in_features;
    const int64_t block_count = in_features / BLOCK;
    return block_count * block_bytes(layout) + block_count / blocks_per_header(layout) * super_scale_bytes(layout);
}

/* Return the panel that begins at `column`, which must be a multiple of the panel width. */
INLINE const char *panel_at(const matrix *weight, int64_t column)
{
    return (const char *)weight->panels + column * weight->column_bytes;
}

#endif
