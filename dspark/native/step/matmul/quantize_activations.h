/* Quantises fp32 rows into the matmul inputs of activations.h. The entry points are `quantize_row` and `quantize_tile`.
 *
 * A block's scale is amax / 127, or amax / 32767 for int16. Normally amax is the block's largest magnitude. AVX2
 * accumulates int8 products in 16 bits, so amax is raised just enough that no weights can overflow such a sum. All
 * instruction sets raise it, in order to get the same quants.
 *
 * A vector processes QUADS blocks at once, one in each *quad* of four lanes. So `groups[g]` holds the inputs 4g to 4g +
 * 3 of each block, and a result for a block, such as its scale, is repeated in all lanes of its quad.
 *
 * A *tile* is up to TILE_ROWS rows (tokens) that are multiplied at once. A *block* is 32 inputs that share a scale. A
 * *quant* is the integer that stands for a quantised value.
 */
#ifndef DSPARK_STEP_MATMUL_QUANTIZE_ACTIVATIONS_H
#define DSPARK_STEP_MATMUL_QUANTIZE_ACTIVATIONS_H

#include <string.h>

#include "../common.h"
#include "../simd/prefetch.h"
#include "../simd/quads.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "../step.h"
#include "activations.h"
#include "weight_layout.h"

#define GROUPS_PER_BLOCK (BLOCK / 4)
/* This sizes the stack buffer of one call. It must cover the rows of a tile, and the blocks of one KV split for
 * attend_int8.h. */
#define MAX_BLOCKS_AT_ONCE 16
_Static_assert(TILE_ROWS <= MAX_BLOCKS_AT_ONCE, "the rows of a tile are quantised at once");

/* Load QUADS consecutive blocks. If only `block_count` are left, the last one repeats. */
INLINE void load_groups(const float *x, int64_t block_count, vec_f32 groups[GROUPS_PER_BLOCK])
{
    UNROLLED for (int group = 0; group < GROUPS_PER_BLOCK; group += QUADS) {
        UNROLLED for (int quad = 0; quad < QUADS; quad++)
            groups[group + quad] = load(x + (quad ? min_i64(quad, block_count - 1) : 0) * BLOCK + 4 * group);
        transpose_quads(groups + group);
    }
}

/* Return the absolute values. Compared as integers, these bits have the order of the floats, with NaNs on top. */
INLINE vec_i32 magnitude_bits(vec_f32 v) { return (vec_i32)v & 0x7fffffff; }

/* Return the sums of adjacent lanes: a0 + a1, a2 + a3, b0 + b1 and b2 + b3. */
INLINE vec_f32 add_neighbours(vec_f32 a, vec_f32 b)
{
    return SHUFFLE_IN_QUADS(a, b, 0, 2, 4, 6) + SHUFFLE_IN_QUADS(a, b, 1, 3, 5, 7);
}

/* Sum a block's values by the int16 accumulator that AVX2 will add them to. Of each group of four inputs, the first two
 * go to a lane's low accumulator and the others to its high one. The result is {low, high} for the block's first 16
 * inputs, followed by {low, high} for the last 16. */
INLINE vec_f32 sum_per_accumulator(const vec_f32 groups[GROUPS_PER_BLOCK])
{
    return add_neighbours((groups[0] + groups[1]) + (groups[2] + groups[3]),
                          (groups[4] + groups[5]) + (groups[6] + groups[7]));
}

/* Return the largest of each block's `magnitudes` and `bounds`, or NaN if one is not finite. */
INLINE vec_f32 max_with_bounds(const vec_f32 magnitudes[GROUPS_PER_BLOCK], vec_i32 bounds)
{
    vec_i32 halves[] = {(vec_i32)magnitudes[0], (vec_i32)magnitudes[1]};
    UNROLLED for (int group = 2; group < GROUPS_PER_BLOCK; group++)
        halves[group % 2] = vec_max_i32(halves[group % 2], (vec_i32)magnitudes[group]);
    const vec_f32 max = (vec_f32)max_in_quads(vec_max_i32(vec_max_i32(halves[0], halves[1]), bounds));
    /* This turns infinity into NaN without a branch. */
    return max + max * 0;
}

/* Return the amax for ACT_INT8_BOUNDED, with which no 8-bit weights can overflow an int16 accumulator.
 *
 * Two adjacent quants then sum to at most 128, which fits when multiplied by an unsigned weight of 255. The magnitudes
 * of an accumulator's eight quants sum to at most 255, which fits when multiplied by a signed weight of 128. The code
 * uses 251, because rounding may add a half to each. This costs about one of the eight bits. */
INLINE vec_f32 bounded_amax(const vec_f32 groups[GROUPS_PER_BLOCK], const vec_f32 magnitudes[GROUPS_PER_BLOCK])
{
    vec_i32 bounds = (vec_i32)(sum_per_accumulator(magnitudes) * (127 / 251.0f));
    UNROLLED for (int group = 0; group < GROUPS_PER_BLOCK; group += 2)
        bounds = vec_max_i32(bounds, magnitude_bits(add_neighbours(groups[group], groups[group + 1])));
    return max_with_bounds(magnitudes, bounds);
}

/* Return the sum of a block's positive values or the magnitude of the sum of its negative ones, whichever is larger. */
INLINE vec_f32 max_one_sided_sum(const vec_f32 groups[GROUPS_PER_BLOCK], const vec_f32 magnitudes[GROUPS_PER_BLOCK])
{
    const vec_f32 sum = sum_in_quads(sum_per_accumulator(groups));
    return (sum_in_quads(sum_per_accumulator(magnitudes)) + (vec_f32)magnitude_bits(sum)) / 2;
}

/* Return the value that maps to the largest quant in this encoding.
 *
 * An int16 accumulator of Q6_K sums 16 weights of magnitude up to 32, so the quants' magnitudes may sum to 1,023. One
 * of Q4_K sums 32 weights from 0 to 15, so the quants of one sign may sum to 2,184. Only a block of nearly equal
 * magnitudes reaches these two limits. Eight softmax weights multiply values of up to 127, so their quants may sum to
 * 258. The constants leave a margin for rounding. */
INLINE vec_f32 safe_amax(const int encoding, const vec_f32 groups[GROUPS_PER_BLOCK],
                         const vec_f32 magnitudes[GROUPS_PER_BLOCK], vec_f32 one_sided_sum)
{
    const vec_f32 sums = sum_per_accumulator(magnitudes);
    switch (encoding) {
    case ACT_INT8_BOUNDED:
        return bounded_amax(groups, magnitudes);
    case ACT_INT8_FOR_Q6_K:
        return max_with_bounds(magnitudes, (vec_i32)((sums + SWAP_NEIGHBOURS(sums)) * (127 / 1014.0f)));
    case ACT_INT8_FOR_Q4_K:
        return max_with_bounds(magnitudes, (vec_i32)(one_sided_sum * (127 / 2167.0f)));
    case ACT_SOFTMAX_WEIGHTS:
        return max_with_bounds(magnitudes, (vec_i32)(sums * (127 / 253.0f)));
    default:
        return max_with_bounds(magnitudes, (vec_i32)magnitudes[0]);
    }
}

/* Return the smallest `super_block_scales.unit` that a block allows. Its multiple must stay below 2^9, so that it fits
 * int16 when multiplied by a 6-bit scale. Its dot product must stay below 2^28, so that eight of them fit int32. */
INLINE vec_f32 min_scale_unit(vec_f32 one_sided_sum, vec_f32 scale)
{
    const vec_f32 max_dot = (one_sided_sum + BLOCK / 2 * scale) * (15 * 63 * 1.01f);
    return (vec_f32)vec_max_i32(magnitude_bits(scale * (1 / 511.0f)), magnitude_bits(max_dot * 0x1p-28f));
}

/* Return whether a kernel reads the encoding's `offset_correction`. NEON's weights are signed and have no offset. */
INLINE int has_offset_correction(const int encoding)
{
    if (encoding == ACT_INT8_BOUNDED || encoding == ACT_INT8_FOR_Q6_K)
        return !is_neon(DOT_INSTRUCTION);
    return encoding != ACT_SOFTMAX_WEIGHTS;
}

/* The intermediate results of quantising QUADS blocks, which are later stored in an `activation_block`. */
typedef struct {
    vec_f32 groups[GROUPS_PER_BLOCK];
    vec_f32 inverse_scale;
    vec_f32 scale, sum, q4_0_correction, unit;
    vec_i32 offset_correction; /* Lanes 0 and 2 of a quad are those of the block's two halves. */
    vec_i32 quants[4];         /* a row's bytes, 16 in each quad */
} pending_blocks;

/* Load the blocks at `x`, of which `block_count` are left, and choose their scales. */
INLINE void choose_scales(const int encoding, const float *x, int64_t block_count, pending_blocks *blocks)
{
    const float max_quant = encoding == ACT_INT16 ? 32767.0f : 127.0f;
    vec_f32 groups[GROUPS_PER_BLOCK], magnitudes[GROUPS_PER_BLOCK];
    load_groups(x, block_count, groups);
    UNROLLED for (int group = 0; group < GROUPS_PER_BLOCK; group++) {
        magnitudes[group] = (vec_f32)magnitude_bits(groups[group]);
        if (QUADS > 1)
            blocks->groups[group] = groups[group];
    }
    const vec_f32 one_sided_sum = max_one_sided_sum(groups, magnitudes);
    const vec_f32 amax = safe_amax(encoding, groups, magnitudes, one_sided_sum);
    blocks->scale = amax * (1 / max_quant);
    blocks->inverse_scale = (vec_f32)((vec_i32)(max_quant / amax) & (amax > MIN_INVERTIBLE));
    if (encoding == ACT_INT8_FOR_Q4_K)
        blocks->unit = min_scale_unit(one_sided_sum, blocks->scale);
}

/* Add up the lanes of `first` in lanes 0 and 1 of each quad, and those of `second` in lanes 2 and 3. With IN_INT16, a
 * lane is two separate sums. */
INLINE vec_i32 sum_halves(const int IN_INT16, vec_i32 first, vec_i32 second)
{
    const vec_i32 low = SHUFFLE_IN_QUADS(first, second, 0, 1, 4, 5);
    const vec_i32 high = SHUFFLE_IN_QUADS(first, second, 2, 3, 6, 7);
    const vec_i32 sums = IN_INT16 ? (vec_i32)((vec_u16)low + (vec_u16)high) : low + high;
    return IN_INT16 ? (vec_i32)((vec_u16)sums + (vec_u16)SWAP_NEIGHBOURS(sums)) : sums + SWAP_NEIGHBOURS(sums);
}

/* Compute the header's sums from those of the quants. `first` and `second` are accumulators of `dot_i8` or `dot_i16`,
 * with parts of the block's first and second half.
 *
 * Q2_K recovers the sum of the quants from `offset_correction`, so ACT_INT16 has it too. Q4_K needs no offset, and
 * keeps the sum of the quants there. In Q6_K, one accumulator covers both halves of the block. */
INLINE void compute_sums(const int encoding, vec_i32 first, vec_i32 second, pending_blocks *blocks)
{
    const int in_int16 = DOT_INSTRUCTION == DOT_PMADDUBSW && encoding != ACT_INT16;
    const int offset = unsigned_offset(encoding);
    const vec_i32 accumulators = sum_halves(in_int16, first, second);
    const vec_i32 halves = in_int16 ? widen_dot_i8(accumulators) : accumulators;
    const vec_i32 total = halves + SWAP_QUAD_HALVES(halves);
    if (encoding == ACT_INT8_FOR_Q4_K)
        blocks->offset_correction = total;
    else if (encoding == ACT_INT8_FOR_Q6_K)
        blocks->offset_correction = start_of_paired_sums(halves * -offset, SWAP_QUAD_HALVES(halves) * -offset);
    else
        blocks->offset_correction = in_int16 ? (vec_i32)((vec_u16)accumulators * (uint16_t)-offset) : halves * -offset;
    if (encoding == ACT_INT16 || encoding == ACT_INT8) {
        blocks->sum = blocks->scale * i32_to_f32(total);
        blocks->q4_0_correction = blocks->sum * -(float)zero_point(FORMAT_Q4_0);
    }
}

/* Round the blocks at `x`, whose scales are chosen, to their quants, and sum those. */
INLINE void round_blocks(const int encoding, const float *x, pending_blocks *blocks)
{
    const vec_i32 zero = {0};
    vec_i32 octets[4];
    UNROLLED for (int i = 0; i < 4; i++) {
        /* A single block needed no transposition, and so no copy. */
        const vec_f32 first = QUADS > 1 ? blocks->groups[2 * i] : load(x + 8 * i);
        const vec_f32 second = QUADS > 1 ? blocks->groups[2 * i + 1] : load(x + 8 * i + 4);
        octets[i] = round_to_i16(first * blocks->inverse_scale, second * blocks->inverse_scale);
    }
    vec_i32 sums[2];
    UNROLLED for (int half = 0; half < 2; half++) {
        const vec_i32 first = octets[2 * half];
        const vec_i32 second = octets[2 * half + 1];
        if (encoding != ACT_INT16) {
            blocks->quants[half] = narrow_to_i8(first, second);
            sums[half] = dot_i8(zero, zero + 0x01010101, blocks->quants[half]);
        } else if (is_neon(DOT_INSTRUCTION)) {
            blocks->quants[half] = narrow_to_i8((vec_i32)((vec_i16)first >> 8), (vec_i32)((vec_i16)second >> 8));
            blocks->quants[2 + half] = (vec_i32)((vec_u8)narrow_to_i8(first, second) ^ LOW_BYTE_OFFSET);
        } else {
            blocks->quants[2 * half] = first;
            blocks->quants[2 * half + 1] = second;
        }
        if (encoding == ACT_INT16)
            sums[half] = dot_i16(dot_i16(zero, first, zero + 0x00010001), second, zero + 0x00010001);
    }
    if (has_offset_correction(encoding))
        compute_sums(encoding, sums[0], sums[1], blocks);
}

/* Return 16 bytes of one block's quants, from 16 * `part` on. */
INLINE const char *pending_quants(const pending_blocks *blocks, int quad, int part)
{
    return (const char *)&blocks->quants[part] + 16 * quad;
}

/* Interleave 16 bytes of `first` with 16 bytes of `second`, two bytes at a time. */
INLINE void interleave_byte_pairs(char *dst, const char *first, const char *second)
{
    uint16_t __attribute__((vector_size(16))) a, b;
    memcpy(&a, first, sizeof a);
    memcpy(&b, second, sizeof b);
    const __typeof__(a) low = SHUFFLE(__typeof__(a), a, b, 0, 8, 1, 9, 2, 10, 3, 11);
    const __typeof__(a) high = SHUFFLE(__typeof__(a), a, b, 4, 12, 5, 13, 6, 14, 7, 15);
    memcpy(dst, &low, sizeof low);
    memcpy(dst + sizeof low, &high, sizeof high);
}

/* Write the quants of one block to row `r` of an `activation_block`, in the encoding's order. */
INLINE void store_block_quants(const int encoding, const pending_blocks *blocks, int quad, activation_block *dst,
                               int64_t r)
{
    char *row = dst->quants + quant_offset(encoding, r, /*byte=*/0);
    if (encoding == ACT_INT8_FOR_Q6_K && DOT_INSTRUCTION == DOT_PMADDUBSW) {
        interleave_byte_pairs(row, pending_quants(blocks, quad, /*part=*/0), pending_quants(blocks, quad, /*part=*/1));
        return;
    }
    UNROLLED for (int byte = 0; byte < row_quant_bytes(encoding); byte += ADJACENT_QUANT_BYTES)
        memcpy(row + quant_offset(encoding, /*r=*/0, byte), pending_quants(blocks, quad, byte / 16) + byte % 16,
               ADJACENT_QUANT_BYTES);
}

/* Like `store_block_quants`, for Q4_K with PMADDUBSW. A pair of blocks shares its two `activation_block`: inputs 0 to
 * 15 go to the first, and the rest to the second. `has_partner` says whether the quads 0 and 1, and 2 and 3, are such
 * pairs. */
INLINE void store_interleaved_q4_k(const pending_blocks *blocks, int quad, int index_in_pair, int has_partner,
                                   activation_block *dst, int64_t r)
{
    const int64_t block_stride = activation_block_bytes(ACT_INT8_FOR_Q4_K);
    char *row = dst->quants + r * BLOCK;
    if (has_partner) {
        interleave_byte_pairs(row, pending_quants(blocks, quad & ~1, quad % 2),
                              pending_quants(blocks, quad | 1, quad % 2));
        return;
    }
    /* This writes only its own two bytes of each group, because another thread may be writing the other two. */
    row += index_in_pair * (2 - block_stride);
    FORCE_TO_MEMORY(blocks);
    UNROLLED for (int i = 0; i < BLOCK / 2; i++)
        memcpy(row + i / 8 * block_stride + i % 8 * 4, pending_quants(blocks, quad, i / 8) + i % 8 * 2, 2);
}

/* Write the scale and the sums of one block to row `r` of an `activation_block`, as far as the encoding has them. */
INLINE void store_block_header(const int encoding, const pending_blocks *src, int quad, activation_block *dst,
                               int64_t r)
{
    const int lane = 4 * quad;
    dst->scale[r] = src->scale[lane];
    if (encoding == ACT_INT8_FOR_Q4_K)
        dst->unit[r] = src->unit[lane];
    if (encoding == ACT_INT16 || encoding == ACT_INT8) {
        dst->sum[r] = src->sum[lane];
        dst->q4_0_correction[r] = src->q4_0_correction[lane];
    }
    if (has_offset_correction(encoding))
        dst->offset_correction[0][r] = src->offset_correction[lane];
    if (has_offset_correction(encoding) && encoding <= ACT_INT8_BOUNDED)
        dst->offset_correction[1][r] = src->offset_correction[lane + 2];
}

/* Quantise up to MAX_BLOCKS_AT_ONCE blocks of `x`, starting at row `r` of the `activation_block` at `dst`, which holds
 * `first_input`. With a ROW_STEP of 0 they are consecutive blocks of one row, and with 1 they are the same block of
 * consecutive rows.
 *
 * All scales are chosen before any block is rounded, because the CPU cannot overlap long dependency chains. */
INLINE void quantize_blocks(const int encoding, const int ROW_STEP, const float *x, int64_t block_count, char *dst,
                            int64_t r, uint64_t first_input, weight_prefetcher *prefetcher)
{
    pending_blocks all_blocks[MAX_BLOCKS_AT_ONCE / QUADS];
    for (int64_t first = 0, i = 0; first < block_count; first += QUADS, i++) {
        prefetch_next(prefetcher, /*bursts=*/QUADS);
        choose_scales(encoding, x + first * BLOCK, block_count - first, all_blocks + i);
    }
    pending_blocks *blocks = all_blocks;
    for (int64_t first = 0; first < block_count; first += QUADS, blocks++) {
        prefetch_next(prefetcher, /*bursts=*/QUADS);
        round_blocks(encoding, x + first * BLOCK, blocks);
        UNROLLED for (int quad = 0; quad < QUADS; quad++) {
            const int64_t b = first + quad;
            if (b >= block_count)
                continue;
            activation_block *block = (activation_block *)(dst + (ROW_STEP ? 0 : b * activation_block_bytes(encoding)));
            const int64_t row = r + b * ROW_STEP;
            store_block_header(encoding, blocks, quad, block, row);
            if (encoding == ACT_INT8_FOR_Q4_K && DOT_INSTRUCTION == DOT_PMADDUBSW) {
                const int index_in_pair = (first_input / BLOCK + (ROW_STEP ? 0 : b)) % 2;
                const int has_partner = QUADS > 1 && !ROW_STEP && index_in_pair == quad % 2 && (b | 1) < block_count;
                store_interleaved_q4_k(blocks, quad, index_in_pair, has_partner, block, row);
            } else {
                store_block_quants(encoding, blocks, quad, block, row);
            }
        }
    }
}

/* Run `quantize_blocks` for every encoding of `buffer`, starting at `row` and `first_input`. */
INLINE void quantize_in_all_encodings(const int ROW_STEP, const activations *buffer, int64_t row, int64_t first_input,
                                      const float *x, int64_t block_count)
{
    UNROLLED for (int encoding = 0; encoding < ENCODING_COUNT; encoding++)
        if (buffer->quants[encoding])
            quantize_blocks(encoding, ROW_STEP, x, block_count, activation_block_at(buffer, encoding, row, first_input),
                            row % TILE_ROWS, first_input, buffer->prefetcher);
}

/* Store `count` values, a multiple of BLOCK, in `row` from `first_input` on, in every encoding that `buffer` has. */
static void quantize_row(const activations *buffer, int64_t row, int64_t first_input, const float *x, int64_t count)
{
    if (buffer->values)
        memcpy(buffer->values + row * padded_stride(buffer->in_features) + first_input, x, (size_t)count * sizeof *x);
    for (int64_t i = 0; i < count; i += MAX_BLOCKS_AT_ONCE * BLOCK)
        quantize_in_all_encodings(/*ROW_STEP=*/0, buffer, row, first_input + i, x + i,
                                  min_i64(MAX_BLOCKS_AT_ONCE, (count - i) / BLOCK));
}

/* Store x [row_count, BLOCK] in the same way, as one block of each row of the tile that begins at `row`. */
static void quantize_tile(const activations *buffer, int64_t row, int64_t first_input, const float *x,
                          int64_t row_count)
{
    for (int64_t r = 0; buffer->values && r < row_count; r++)
        memcpy(buffer->values + (row + r) * padded_stride(buffer->in_features) + first_input, x + r * BLOCK,
               BLOCK * sizeof *x);
    quantize_in_all_encodings(/*ROW_STEP=*/1, buffer, row, first_input, x, row_count);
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

/* Prefetch the cache lines that `quantize_tile` will write. Interleaved Q4_K writes to both blocks of a pair. */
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
