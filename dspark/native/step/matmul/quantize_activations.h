/* Quantises fp32 rows into the matmul inputs of activations.h. The entry points are `quantize_row` and `quantize_tile`.
 *
 * A block's scale is amax / 127, or amax / 32767 for int16. Normally amax is the block's largest magnitude. AVX2
 * accumulates int8 products in 16 bits, so amax is raised just enough that no weights can overflow such a sum. All
 * instruction sets do that, in order to get the same quants.
 */
#ifndef DSPARK_STEP_MATMUL_QUANTIZE_ACTIVATIONS_H
#define DSPARK_STEP_MATMUL_QUANTIZE_ACTIVATIONS_H

#include <math.h>
#include <string.h>

#include "../common.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "../step.h"
#include "activations.h"
#include "weight_layout.h"

typedef float f32x4 __attribute__((vector_size(16)));

/* Sum a block's values by the int16 accumulator that `dot_i8` will add them to. Of each group of four inputs, the first
 * two go to a lane's low accumulator and the others to its high one. The result is {low, high} for the block's first 16
 * inputs, followed by {low, high} for the last 16. */
INLINE f32x4 sum_per_accumulator(const vec_f32 v[BLOCK / LANES])
{
    f32x4 groups[BLOCK / 4];
    memcpy(groups, v, sizeof groups);
    const f32x4 first_half = (groups[0] + groups[1]) + (groups[2] + groups[3]);
    const f32x4 second_half = (groups[4] + groups[5]) + (groups[6] + groups[7]);
    return (f32x4){first_half[0], first_half[2], second_half[0], second_half[2]} +
           (f32x4){first_half[1], first_half[3], second_half[1], second_half[3]};
}

/* Return the amax for ACT_INT8_BOUNDED, with which no 8-bit weights can overflow an int16 accumulator.
 *
 * Two adjacent quants then sum to at most 128, which fits when multiplied by an unsigned weight of 255. The magnitudes
 * of an accumulator's eight quants sum to at most 255, which fits when multiplied by a signed weight of 128. The code
 * uses 251, because rounding may add a half to each. This costs about one of the eight bits. */
INLINE float bounded_amax(const float *x)
{
    vec_f32 magnitudes[BLOCK / LANES];
    vec_i32 max_bits = {0};
    UNROLLED for (int i = 0; i < BLOCK; i += LANES) {
        const vec_f32 v = load(x + i);
        magnitudes[i / LANES] = (vec_f32)((vec_i32)v & 0x7fffffff);
        max_bits = vec_max_i32(
            max_bits, vec_max_i32((vec_i32)magnitudes[i / LANES], (vec_i32)(v + swap_lane_pairs(v)) & 0x7fffffff));
    }
    const f32x4 sums = sum_per_accumulator(magnitudes) * (127 / 251.0f);
    return reduce_abs_max(vec_max_i32(max_bits, (vec_i32)(vec_f32){sums[0], sums[1], sums[2], sums[3]}));
}

INLINE float sum_of_four(f32x4 sums) { return (sums[0] + sums[1]) + (sums[2] + sums[3]); }

/* Return `sum_per_accumulator` of a block's values, or with USE_ABS of their magnitudes. */
INLINE f32x4 block_sums(const float *x, const int USE_ABS)
{
    vec_f32 v[BLOCK / LANES];
    UNROLLED for (int i = 0; i < BLOCK; i += LANES)
        v[i / LANES] = (vec_f32)((vec_i32)load(x + i) & (USE_ABS ? 0x7fffffff : -1));
    return sum_per_accumulator(v);
}

/* Return the sum of a block's positive values or the magnitude of the sum of its negative ones, whichever is larger. */
INLINE float max_one_sided_sum(const float *x)
{
    return (sum_of_four(block_sums(x, /*USE_ABS=*/1)) + fabsf(sum_of_four(block_sums(x, /*USE_ABS=*/0)))) / 2;
}

/* Return the value that maps to the largest quant in this encoding.
 *
 * An int16 accumulator of Q6_K sums 16 weights of magnitude up to 32, so the quants' magnitudes may sum to
 * 1,023. One of Q4_K sums 32 weights from 0 to 15, so the quants of one sign may sum to 2,184. The constants leave a
 * margin for rounding. Only a block of nearly equal magnitudes reaches these limits. */
INLINE float safe_amax(const int encoding, const float *x, float one_sided_sum)
{
    if (encoding == ACT_INT8_FOR_Q6_K) {
        const f32x4 magnitudes = block_sums(x, /*USE_ABS=*/1);
        const float max_half_sum = max_keeping_nan(magnitudes[0] + magnitudes[1], magnitudes[2] + magnitudes[3]);
        return max_keeping_nan(abs_max(x, BLOCK), max_half_sum * (127 / 1014.0f));
    }
    if (encoding == ACT_INT8_FOR_Q4_K)
        return max_keeping_nan(abs_max(x, BLOCK), one_sided_sum * (127 / 2167.0f));
    return encoding == ACT_INT8_BOUNDED ? bounded_amax(x) : abs_max(x, BLOCK);
}

/* Return the smallest `super_block_scales.unit` that a block allows. Its multiple must stay below 2^9, so that it fits
 * int16 when multiplied by a 6-bit scale. Its dot product must stay below 2^28, so that eight of them fit int32. */
INLINE float min_scale_unit(float one_sided_sum, float scale)
{
    const float max_dot = (one_sided_sum + BLOCK / 2 * scale) * (15 * 63 * 1.01f);
    return fabsf(max_keeping_nan(scale * (1 / 511.0f), max_dot * 0x1p-28f));
}

/* Return the initial accumulator that cancels the weights' unsigned offset, given the sums of the quants that go to its
 * two halves. Q2_K recovers the sum of the quants from this value, so ACT_INT16 stores it too. */
INLINE int32_t offset_correction_for(const int encoding, float low_sum, float high_sum)
{
    const int64_t low = (int64_t)low_sum * -unsigned_offset(encoding);
    const int64_t high = (int64_t)high_sum * -unsigned_offset(encoding);
#ifdef INT16_ACCUMULATORS
    if (encoding != ACT_INT16)
        return (int32_t)((low & 0xffff) + high * 0x10000);
#endif
    return (int32_t)(low + high);
}

/* Round one block to consecutive quants, and return their `sum_per_accumulator`. */
INLINE f32x4 quantize_block(const int encoding, char *quants, const float *x, float inverse_scale)
{
    vec_f32 rounded[BLOCK / LANES];
    UNROLLED for (int i = 0; i < BLOCK; i += LANES) {
        const vec_i32 quant = round_to_i32(load(x + i) * inverse_scale);
        rounded[i / LANES] = i32_to_f32(quant);
        if (encoding != ACT_INT16) {
            store_i8(quants + i, quant);
        } else if (is_neon(DOT_INSTRUCTION)) {
            store_i8(quants + i, quant >> 8);
            store_i8(quants + BLOCK + i, (quant & 255) - 128);
        } else {
            store_i16(quants + 2 * i, quant);
        }
    }
    return sum_per_accumulator(rounded);
}

/* Quantise one block into row `r` of an `activation_block`, in the encoding's order, and return the same sums. */
INLINE f32x4 store_block_quants(const int encoding, char *block, int64_t r, int index_in_pair, const float *x,
                                float inverse_scale)
{
    char quants[BLOCK];
    char *dst = ((activation_block *)block)->quants + r * row_quant_bytes(encoding);
    if (DOT_INSTRUCTION != DOT_PMADDUBSW || encoding < ACT_INT8_FOR_Q6_K)
        return quantize_block(encoding, dst, x, inverse_scale);
    const f32x4 sums = quantize_block(encoding, quants, x, inverse_scale);
    if (encoding == ACT_INT8_FOR_Q6_K)
        interleave_byte_pairs(dst, quants, quants + BLOCK / 2);
    /* A pair of blocks shares its two `activation_block`: inputs 0 to 15 go to the first, and the rest to the second.
     * This writes only its own two bytes of each group, because another thread may be writing the other two. */
    if (encoding == ACT_INT8_FOR_Q4_K) {
        dst += index_in_pair * (2 - activation_block_bytes(encoding));
        UNROLLED for (int i = 0; i < BLOCK / 2; i++)
            memcpy(dst + i / 8 * activation_block_bytes(encoding) + i % 8 * 4, quants + 2 * i, 2);
    }
    return sums;
}

/* Write the scale and the sums of row `r` of an `activation_block`. */
INLINE void store_block_header(const int encoding, char *block, int64_t r, float one_sided_sum, float scale, f32x4 sums)
{
    activation_block *dst = (activation_block *)block;
    dst->scale[r] = scale;
    /* Q4_K needs no offset, so `offset_correction` holds the sum of the quants. In Q6_K, one accumulator covers both
     * halves of the block. */
    if (encoding == ACT_INT8_FOR_Q4_K) {
        dst->offset_correction[0][r] = (int32_t)sum_of_four(sums);
        dst->unit[r] = min_scale_unit(one_sided_sum, scale);
    } else if (encoding == ACT_INT8_FOR_Q6_K) {
        const int32_t first = (int32_t)(sums[0] + sums[1]) * -zero_point(FORMAT_Q6_K);
        const int32_t second = (int32_t)(sums[2] + sums[3]) * -zero_point(FORMAT_Q6_K);
        dst->offset_correction[0][r] = start_of_paired_sums(first, second);
    } else {
        dst->sum[r] = scale * sum_of_four(sums);
        dst->q4_0_correction[r] = dst->sum[r] * -(float)zero_point(FORMAT_Q4_0);
        UNROLLED for (int half = 0; half < 2; half++)
            dst->offset_correction[half][r] = offset_correction_for(encoding, sums[2 * half], sums[2 * half + 1]);
    }
}

#define MAX_BLOCKS_AT_ONCE 16
_Static_assert(TILE_ROWS <= MAX_BLOCKS_AT_ONCE, "the rows of a tile are quantised at once");

/* Quantise up to MAX_BLOCKS_AT_ONCE blocks of `x` into every encoding of `buffer`, starting at `row` and `first_input`.
 * With a ROW_STEP of 0 they are consecutive blocks of one row, and with 1 they are the same block of consecutive rows.
 *
 * Each step runs for all blocks before the next begins, because the CPU cannot overlap long dependency chains. */
INLINE void quantize_blocks(const activations *buffer, int64_t row, int64_t first_input, const float *x,
                            int64_t block_count, const int ROW_STEP)
{
    /* These are the positions within their Q4_K pairs of the even and of the odd blocks of `x`. */
    const int block_step = ROW_STEP ? 0 : 1;
    const int index_in_pair[] = {first_input / BLOCK % 2, (first_input / BLOCK + block_step) % 2};
    UNROLLED for (int encoding = 0; encoding < ENCODING_COUNT; encoding++) {
        if (!buffer->quants[encoding])
            continue;
        const float max_quant = encoding == ACT_INT16 ? 32767.0f : 127.0f;
        const int64_t r = row % TILE_ROWS;
        const int64_t block_stride = ROW_STEP ? 0 : activation_block_bytes(encoding);
        char *dst = activation_block_at(buffer, encoding, row, first_input);
        float one_sided_sums[MAX_BLOCKS_AT_ONCE], amax[MAX_BLOCKS_AT_ONCE], inverse_scales[MAX_BLOCKS_AT_ONCE];
        f32x4 sums[MAX_BLOCKS_AT_ONCE];
        for (int64_t b = 0; b < block_count; b++) {
            prefetch_next(buffer->prefetcher, /*bursts=*/1);
            one_sided_sums[b] = encoding == ACT_INT8_FOR_Q4_K ? max_one_sided_sum(x + b * BLOCK) : 0;
            amax[b] = safe_amax(encoding, x + b * BLOCK, one_sided_sums[b]);
        }
        for (int64_t b = 0; b < block_count; b++)
            inverse_scales[b] = amax[b] > MIN_INVERTIBLE ? max_quant / amax[b] : 0;
        for (int64_t b = 0; b < block_count; b++) {
            prefetch_next(buffer->prefetcher, /*bursts=*/1);
            sums[b] = store_block_quants(encoding, dst + b * block_stride, r + b * ROW_STEP, index_in_pair[b % 2],
                                         x + b * BLOCK, inverse_scales[b]);
        }
        for (int64_t b = 0; b < block_count; b++)
            store_block_header(encoding, dst + b * block_stride, r + b * ROW_STEP, one_sided_sums[b],
                               amax[b] * (1 / max_quant), sums[b]);
    }
}

/* Store `count` values, a multiple of BLOCK, in `row` from `first_input` on, in every encoding that `buffer` has. */
static void quantize_row(const activations *buffer, int64_t row, int64_t first_input, const float *x, int64_t count)
{
    if (buffer->values)
        memcpy(buffer->values + row * padded_stride(buffer->in_features) + first_input, x, (size_t)count * sizeof *x);
    for (int64_t i = 0; i < count; i += MAX_BLOCKS_AT_ONCE * BLOCK)
        quantize_blocks(buffer, row, first_input + i, x + i, min_i64(MAX_BLOCKS_AT_ONCE, (count - i) / BLOCK),
                        /*ROW_STEP=*/0);
}

/* Store x [row_count, BLOCK] in the same way, as one block of each row of the tile that begins at `row`. */
static void quantize_tile(const activations *buffer, int64_t row, int64_t first_input, const float *x,
                          int64_t row_count)
{
    for (int64_t r = 0; buffer->values && r < row_count; r++)
        memcpy(buffer->values + (row + r) * padded_stride(buffer->in_features) + first_input, x + r * BLOCK,
               BLOCK * sizeof *x);
    quantize_blocks(buffer, row, first_input, x, row_count, /*ROW_STEP=*/1);
}

/* Store the low halves of two vectors' lanes as pairs of int16. */
INLINE void store_int16_pairs(int32_t *dst, vec_i32 first, vec_i32 second)
{
    store((float *)dst, (vec_f32)((first & 0xffff) | second << 16));
}

/* Store `super_block_scales.sums` for the LANES rows from `r` on. */
INLINE void store_super_sums(super_block_scales *dst, int r, const vec_i32 sums[8])
{
    UNROLLED for (int word = 0; word < 4; word++) {
        if (!is_neon(DOT_INSTRUCTION)) {
            store_int16_pairs(dst->sums[word] + r, sums[2 * word], sums[2 * word + 1]);
            continue;
        }
        vec_i32 bytes = {0};
        UNROLLED for (int i = 0; i < 4; i++) {
            const vec_i32 sum = sums[word % 2 * 4 + i];
            bytes |= ((word < 2 ? (sum + 128) >> 8 : sum) & 255) << 8 * i;
        }
        store((float *)dst->sums[word] + r, (vec_f32)bytes);
    }
}

/* Compute the `super_block_scales` of the LANES rows from `r` on, from the eight blocks at `tile`. */
INLINE void compute_super_scales(int row_count, int r, const char *tile, super_block_scales *dst)
{
    static const int32_t lanes[] = {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15};
    /* The lanes of unused rows are masked, because they may hold subnormal numbers, which are slow. */
    const vec_i32 is_used_row = (vec_i32)load(lanes + r) < row_count;
    vec_i32 max_unit = (vec_i32)load(int8_block_at(tile, /*index=*/0)->unit + r);
    UNROLLED for (int b = 1; b < 8; b++)
        max_unit = vec_max_i32(max_unit, (vec_i32)load(int8_block_at(tile, b)->unit + r));
    const vec_f32 unit = (vec_f32)vec_max_i32(max_unit & is_used_row, (vec_i32)broadcast(MIN_INVERTIBLE / 0x1p16f));
    const vec_f32 inverse_unit = 1 / unit;
    vec_i32 multiples[8], sums[8];
    UNROLLED for (int b = 0; b < 8; b++) {
        const activation_block *block = int8_block_at(tile, b);
        const vec_f32 scale = (vec_f32)((vec_i32)load(block->scale + r) & is_used_row);
        /* ROUNDING_MAGIC leaves each multiple in the low bits of its lane. */
        multiples[b] = (vec_i32)fmadd(scale, inverse_unit, broadcast(ROUNDING_MAGIC)) & 0xffff;
        const vec_u32 product = (vec_u32)multiples[b] * (vec_u32)load(block->offset_correction[0] + r);
        sums[b] = (vec_i32)(product + 32) >> 6;
    }
    store(dst->unit + r, unit);
    UNROLLED for (int pair = 0; pair < 4; pair++)
        store_int16_pairs(dst->multiples[pair] + r, multiples[2 * pair], multiples[2 * pair + 1]);
    store_super_sums(dst, r, sums);
}

/* Compute the `super_block_scales` of rows that are completely quantised, if the buffer needs them. */
static void store_super_scales(const activations *buffer, int64_t row, int64_t end_row)
{
    for (; buffer->super_scales && row < end_row; row += TILE_ROWS) {
        const int row_count = (int)min_i64(TILE_ROWS, end_row - row);
        const char *tile = activation_block_at(buffer, ACT_INT8_FOR_Q4_K, row, /*input=*/0);
        super_block_scales *dst = super_scales_at(buffer, row);
        for (int i = 0; i < buffer->in_features / SUPER_BLOCK; i++)
            for (int r = 0; r < row_count; r += LANES)
                compute_super_scales(row_count, r, (const char *)int8_block_at(tile, 8 * i), dst + i);
    }
}

/* Prefetch the cache lines that `quantize_tile` will write. For interleaved Q4_K, those are in both blocks of a
 * pair. */
INLINE void prefetch_tile_for_write(const activations *buffer, int64_t row, int64_t first_input, int64_t row_count)
{
    UNROLLED for (int encoding = 0; encoding < ENCODING_COUNT; encoding++) {
        if (!buffer->quants[encoding])
            continue;
        const int64_t lines = (sizeof(activation_block) + row_count * row_quant_bytes(encoding)) / CACHE_LINE_BYTES + 2;
        prefetch_for_write(activation_block_at(buffer, encoding, row, first_input), lines, CACHE_LINE_BYTES);
        if (encoding == ACT_INT8_FOR_Q4_K && DOT_INSTRUCTION == DOT_PMADDUBSW)
            prefetch_for_write(activation_block_at(buffer, encoding, row, first_input ^ BLOCK), lines,
                               CACHE_LINE_BYTES);
    }
}

#endif
