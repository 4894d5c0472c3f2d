/* The buffers that hold the input of a matmul, x in y = x @ W^T. quantize_activations.h fills them.
 *
 * Float weights are multiplied with fp32 activations. For quantised weights, the activations are quantised too, with
 * one scale per block of 32 inputs. They have 8 bits, like ggml's Q8_1, or 16 bits, whose error is far below that of
 * the weights. Matrices of different formats may share one input, so a buffer can hold it in several encodings at once.
 *
 * Rows (tokens) are grouped into *tiles* of TILE_ROWS, and a tile is a series of `activation_block`. A *quant* is a
 * quantised integer. SDOT and SMMLA are ARM's int8 dot products, and VPDPBUSD is that of x86's VNNI.
 */
#ifndef DSPARK_STEP_MATMUL_ACTIVATIONS_H
#define DSPARK_STEP_MATMUL_ACTIVATIONS_H

#include <string.h>

#include "../arena.h"
#include "../common.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../step.h"
#include "weight_layout.h"

/* The ways to quantise activations. Only ACT_INT16 is 0, so an encoding also serves as the flag `int8_activations`. */
enum activation_encoding {
    ACT_INT16,
    ACT_INT8,
    ACT_INT8_BOUNDED,  /* for weights of more than 6 bits; see `bounded_amax` */
    ACT_INT8_FOR_Q6_K, /* for the two kernels of gemm_k_quants.h */
    ACT_INT8_FOR_Q4_K,
    ENCODING_COUNT,
    ACT_SOFTMAX_WEIGHTS = ENCODING_COUNT /* only for an int8 KV cache's attention, which has its own buffer */
};

/* Return the encoding of the activations that a quantised matrix reads. */
INLINE int encoding_for(int64_t format, int64_t int8_activations)
{
    if (has_integer_scales(format, int8_activations))
        return format == FORMAT_Q6_K ? ACT_INT8_FOR_Q6_K : ACT_INT8_FOR_Q4_K;
    if (int8_activations && (format == FORMAT_Q8_0 || codebooks[format].max_magnitude > zero_point(FORMAT_Q6_K)))
        return ACT_INT8_BOUNDED;
    return int8_activations ? ACT_INT8 : ACT_INT16;
}

/* Return the offset that makes signed weights unsigned for `dot_i8`, when they are multiplied with this encoding. */
INLINE int unsigned_offset(int encoding) { return encoding == ACT_INT8_BOUNDED ? 128 : zero_point(FORMAT_Q6_K); }

/* The K-quant kernels keep two int16 sums in one 32-bit lane. VNNI adds to the whole lane, so both sums are biased by
 * 2^15, which keeps a negative sum from borrowing from the other. */
#define PAIRED_SUM_BIAS ((int32_t)0x80008000)

/* Pack `first` and `second` as the initial values of those two sums, for `dot_sub_block_pair` in k_quant_sums.h. */
INLINE vec_i32 start_of_paired_sums(vec_i32 first, vec_i32 second)
{
    if (DOT_INSTRUCTION == DOT_VPDPBUSD)
        return (first << 16 | (second & 0xffff)) ^ PAIRED_SUM_BIAS;
    return second << 16 | (first & 0xffff);
}

/* One block of 32 inputs for all rows of a tile. They are stored together, so that one pointer addresses them all. */
typedef struct {
    float scale[TILE_ROWS]; /* x is approximately scale * quant. */
    float sum[TILE_ROWS];   /* scale * the sum of the quants, which is multiplied with the weights' min */
    union {
        float q4_0_correction[TILE_ROWS]; /* -8 * sum, which accounts for Q4_0's zero point */
        float unit[TILE_ROWS];            /* only in ACT_INT8_FOR_Q4_K: the result of `min_scale_unit` */
    };
    /* For each half of the block, this is -unsigned_offset * the sum of its quants. An accumulator that starts from it
     * cancels the offset of the weights. `compute_sums` says what the K-quants' encodings keep here. */
    int32_t offset_correction[2][TILE_ROWS];
    /* This is [TILE_ROWS, BLOCK] of int8 or int16. On NEON, a row of int16 is stored as its 32 high bytes, and then its
     * 32 low bytes minus LOW_BYTE_OFFSET. SMMLA has its own order, which `quant_offset` gives. */
    char quants[];
} activation_block;

/* This makes the low byte of an int16 activation signed, for SDOT. CPUs with SMMLA can multiply unsigned bytes. */
#define LOW_BYTE_OFFSET (DOT_INSTRUCTION == DOT_SDOT ? 128 : 0)

INLINE int64_t row_quant_bytes(int int8_activations) { return int8_activations ? BLOCK : 2 * BLOCK; }
INLINE int64_t activation_block_bytes(int int8_activations)
{
    return (int64_t)sizeof(activation_block) + TILE_ROWS * row_quant_bytes(int8_activations);
}

/* This many bytes of a row's quants are always adjacent. */
#define ADJACENT_QUANT_BYTES (DOT_INSTRUCTION == DOT_SMMLA ? 8 : BLOCK / 2)

/* Return the offset of a `byte` of row `r` in `activation_block.quants`. SMMLA interleaves two rows by 8 bytes. */
INLINE int64_t quant_offset(int int8_activations, uint64_t r, uint64_t byte)
{
    if (DOT_INSTRUCTION == DOT_SMMLA)
        return (r - r % 2) * row_quant_bytes(int8_activations) + r % 2 * 8 + byte / 8 * 16 + byte % 8;
    return r * row_quant_bytes(int8_activations) + byte;
}

INLINE const activation_block *int8_block_at(const char *tile, int index)
{
    return (const activation_block *)(tile + index * activation_block_bytes(/*int8_activations=*/1));
}

/* The rows of a tile, rounded up to whole vectors. */
#define TILE_LANES (TILE_ROWS > LANES ? TILE_ROWS : LANES)

/* The eight block scales of 256 inputs in ACT_INT8_FOR_Q4_K, rounded to integer multiples of one unit. That lets the
 * kernel sum a whole super-block in integers. Each int32 is two int16, for the two blocks of a pair. */
typedef struct {
    float unit[TILE_LANES];
    int32_t multiples[4][TILE_LANES]; /* round(block scale / unit) */
    /* The sum of a block's quants * its multiple / 64, rounded half up. On NEON, each is 256 * high + low in signed
     * bytes, and the four words are the high bytes of blocks 0 to 3 and 4 to 7, and then the low bytes. */
    int32_t sums[4][TILE_LANES];
} super_block_scales;

/* A view of a matmul's input. Encodings that no consumer needs are NULL, and are not written. */
typedef struct {
    char *quants[ENCODING_COUNT]; /* each an array of activation_block [tiles, in_features / BLOCK] */
    float *values;                /* [rows, padded_stride(in_features)], for float weights */
    /* This is [tiles, in_features / SUPER_BLOCK]. If it is NULL, `with_super_scales` computes it on demand. */
    super_block_scales *super_scales;
    int64_t super_scales_first_row; /* the row at which `super_scales` begins */
    int64_t in_features;
    weight_prefetcher *prefetcher; /* weights to prefetch while rows are quantised, or NULL */
} activations;

/* Return a row stride with one extra cache line. Rows that are a multiple of 4 KiB apart would share a cache set. */
INLINE int64_t padded_stride(int64_t float_count) { return float_count + 16; }

/* Allocate a buffer with space for every encoding. */
static activations alloc_activations(arena *scratch, int64_t row_count, int64_t in_features)
{
    activations out = {.in_features = in_features,
                       .values = arena_alloc(scratch, row_count * padded_stride(in_features) * 4)};
    for (int encoding = 0; encoding < ENCODING_COUNT; encoding++)
        out.quants[encoding] = arena_alloc(scratch, ceil_div(row_count, TILE_ROWS) * (in_features / BLOCK) *
                                                        activation_block_bytes(encoding));
    return out;
}

/* Allocate a buffer in which one thread writes whole tiles, and then calls `store_super_scales`. */
static activations alloc_activations_with_super_scales(arena *scratch, int64_t row_count, int64_t in_features)
{
    activations out = alloc_activations(scratch, row_count, in_features);
    out.super_scales = arena_alloc(scratch, ceil_div(row_count, TILE_ROWS) * (in_features / SUPER_BLOCK) *
                                                (int64_t)sizeof(super_block_scales));
    return out;
}

/* Return a view of `buffer` with the width and the encodings that the NULL-terminated `consumers` read. */
static activations inputs_for(const activations *buffer, const matrix *const *consumers)
{
    activations out = {.in_features = consumers[0] ? consumers[0]->in_features : 0};
    for (; *consumers; consumers++) {
        const int encoding = encoding_for((*consumers)->format, (*consumers)->int8_activations);
        if (!(*consumers)->out_features)
            continue;
        if (is_float((*consumers)->format))
            out.values = buffer->values;
        else
            out.quants[encoding] = buffer->quants[encoding];
        if (encoding == ACT_INT8_FOR_Q4_K)
            out.super_scales = buffer->super_scales;
    }
    return out;
}
#define INPUTS_FOR(buffer, ...) inputs_for(buffer, (const matrix *const[]){__VA_ARGS__, NULL})

/* Return the `activation_block` that holds this row and input. */
INLINE char *activation_block_at(const activations *buffer, int encoding, int64_t row, int64_t input)
{
    return buffer->quants[encoding] +
           (row / TILE_ROWS * buffer->in_features + input) / BLOCK * activation_block_bytes(encoding);
}

/* Return the `super_block_scales` of the tile that begins at `row`, or NULL if the buffer has none. */
INLINE super_block_scales *super_scales_at(const activations *buffer, int64_t row)
{
    if (!buffer->super_scales)
        return NULL;
    const int64_t tile = (row - buffer->super_scales_first_row) / TILE_ROWS;
    return buffer->super_scales + tile * (buffer->in_features / SUPER_BLOCK);
}

/* Copy one row between buffers without quantising it again. An MoE layer gathers each expert's rows with this. */
static void copy_quantized_row(const activations *src, int64_t src_row, const activations *dst, int64_t dst_row)
{
    if (dst->values)
        memcpy(dst->values + dst_row * padded_stride(dst->in_features),
               src->values + src_row * padded_stride(dst->in_features), (size_t)dst->in_features * sizeof(float));
    UNROLLED for (int encoding = 0; encoding < ENCODING_COUNT; encoding++) {
        if (!dst->quants[encoding])
            continue;
        const char *in = activation_block_at(src, encoding, src_row, /*input=*/0);
        char *out = activation_block_at(dst, encoding, dst_row, /*input=*/0);
        const int64_t src_r = src_row % TILE_ROWS;
        const int64_t dst_r = dst_row % TILE_ROWS;
        const int piece_bytes = DOT_INSTRUCTION == DOT_SMMLA ? ADJACENT_QUANT_BYTES : row_quant_bytes(encoding);
        for (int64_t i = 0; i < dst->in_features;
             i += BLOCK, in += activation_block_bytes(encoding), out += activation_block_bytes(encoding)) {
            /* Every field of the block's header is an array of four bytes per row. */
            UNROLLED for (size_t field = 0; field < sizeof(activation_block); field += 4 * TILE_ROWS)
                memcpy(out + field + 4 * dst_r, in + field + 4 * src_r, 4);
            UNROLLED for (int byte = 0; byte < row_quant_bytes(encoding); byte += piece_bytes)
                memcpy(out + sizeof(activation_block) + quant_offset(encoding, dst_r, byte),
                       in + sizeof(activation_block) + quant_offset(encoding, src_r, byte), piece_bytes);
        }
    }
}

#endif
