/* The matmul micro-kernel for quantised weights. It multiplies one tile of activations (up to TILE_ROWS tokens) with
 * one panel of weights (PANEL_COLUMNS output features). matmul.h instantiates it for every layout.
 *
 * For each block of 32 inputs, it computes exact integer dot products, multiplies them by the scales of both sides, and
 * adds them to the fp32 result. Every row goes through the same operations, so its bits do not depend on the other
 * rows.
 *
 * Parameters in capitals are constants after inlining. ROWS is the number of rows, LAYOUT the weights' layout (see
 * weight_layout.h), and INT8 says whether the activations are int8 or int16.
 */
#include "activations.h"

/* Kernels prefetch this many bytes ahead, because the hardware prefetcher stops at every 4 KiB page boundary. */
#define PREFETCH_DISTANCE 4096

/* A third value of INT8, besides 0 and 1: the activations are int8, and the weights are in the cache and need no
 * pacing. */
#define INT8_CACHED 2

/* The product of a tile and a panel. Element [r][v] holds row r's LANES outputs from column v * LANES on. */
typedef vec_f32 output_tile[TILE_ROWS][2];

/* Insert NOPs where a kernel has too little work between its prefetches. AMD's Zen 3 reads memory a sixth faster with
 * about 25 instructions per cache line than with 8. It seems to drop prefetches that follow each other too closely. */
INLINE void pace_prefetches(const int ROWS, const int LAYOUT, const int INT8)
{
#if defined(STEP_X86) && LANES == 8
    const int pauses = INT8 != 1 ? 0 : LAYOUT == FORMAT_Q8_0 ? 3 - ROWS : LAYOUT == FORMAT_Q4_0 ? 2 - ROWS : 0;
    UNROLLED for (int i = 0; i < pauses; i++)
        __asm__ volatile(".rept 8; nop; .endr");
#endif
    (void)ROWS, (void)LAYOUT, (void)INT8;
}

/* Return how many bytes ahead to prefetch. A memory-bound kernel is faster with fewer lines in flight. On Zen 3, one
 * row of Q8_0 takes a tenth less time with half the distance, and three or four rows gain a percent. */
INLINE int prefetch_distance(const int ROWS, const int LAYOUT, const int INT8)
{
#if defined(STEP_X86) && LANES == 8
    if (INT8 && ROWS <= 2)
        return PREFETCH_DISTANCE / 2;
    if (INT8 && ROWS <= 5 && LAYOUT == FORMAT_Q8_0)
        return PREFETCH_DISTANCE / 8 * 5;
#endif
    (void)ROWS, (void)LAYOUT, (void)INT8;
    return PREFETCH_DISTANCE;
}

INLINE int block_cache_lines(const int LAYOUT) { return (block_bytes(LAYOUT) * PANEL_COLUMNS + 63) / 64; }

/* Issue one group's part of the prefetches for a later block. Spreading them evenly is a percent faster than bursts. */
INLINE void prefetch_for_group(const int ROWS, const int LAYOUT, const int INT8, const char *block, int group)
{
    const int groups = BLOCK / group_size(INT8);
    const int first_line = group * block_cache_lines(LAYOUT) / groups;
    UNROLLED for (int i = 0; i <= block_cache_lines(LAYOUT) / groups; i++)
        if (first_line + i < (group + 1) * block_cache_lines(LAYOUT) / groups) {
            prefetch(block + prefetch_distance(ROWS, LAYOUT, INT8) + (first_line + i) * 64, 64);
            pace_prefetches(ROWS, LAYOUT, INT8);
        }
}

/* Sign-extend the even or the odd bytes to int16. */
INLINE vec_i32 sign_extend_alternate_bytes(vec_u16 word, unsigned odd)
{
    return (vec_i32)((vec_i16)(odd ? word : word << 8) >> 8);
}

/* Extract one group from the field qs or qh, which has BITS bits per quant, and shift it to start at `dst_bit`. */
INLINE vec_i32 extract_bit_plane(const int INT8, const int BITS, const char *words, unsigned group,
                                 const unsigned dst_bit)
{
    const unsigned groups_per_word = (INT8 ? 8 : 16) / BITS;
    const unsigned src_bit = group % groups_per_word * BITS;
    const vec_u16 word = (vec_u16)load(words + group / groups_per_word * 4 * PANEL_COLUMNS);
    if (BITS == 8)
        return INT8 ? (vec_i32)word : sign_extend_alternate_bytes(word, group % 2);
    const int32_t mask = ((1 << BITS) - 1) * (INT8 ? 0x01010101 : 0x00010001);
    /* The int16 kernels are not unrolled, so `group` is not a constant there, and two shifts avoid a branch. */
    if (!INT8)
        return ((vec_i32)(word >> src_bit) & mask) << dst_bit;
    return (vec_i32)(src_bit > dst_bit ? word >> (src_bit - dst_bit) : word << (dst_bit - src_bit)) & mask << dst_bit;
}

/* Extract the codebook indices of the four inputs from 4 * group on, one per byte. */
INLINE vec_i32 extract_codebook_indices(const int BITS, const char *words, unsigned group)
{
    if (BITS == 3 && group >= 6) {
        const vec_u16 low = (vec_u16)load(words + group % 2 * 4 * PANEL_COLUMNS);
        const vec_u16 high = (vec_u16)load(words + 8 * PANEL_COLUMNS);
        return ((vec_i32)(low >> 6) & 0x03030303) | ((vec_i32)(high >> (4 + group % 2)) & 0x04040404);
    }
    const unsigned groups_per_word = 8 / BITS;
    return (vec_i32)((vec_u16)load(words + group / groups_per_word * 4 * PANEL_COLUMNS) >>
                     group % groups_per_word * BITS) &
           ((1 << BITS) - 1) * 0x01010101;
}

/* Return the quants of one group, or their values in `lookup_table` if the layout has a codebook. */
INLINE vec_i32 decode_group(const int LAYOUT, const int INT8, vec_i32 lookup_table, const char *block, unsigned group,
                            int v)
{
    const char *qs = block + scale_bytes(LAYOUT) * PANEL_COLUMNS + v * 4 * LANES;
    if (has_codebook(LAYOUT)) {
        const vec_i32 values =
            lookup_bytes(lookup_table, extract_codebook_indices(low_bits(LAYOUT), qs, INT8 ? group : group / 2));
        return INT8 ? values : sign_extend_alternate_bytes((vec_u16)values, group % 2);
    }
    const vec_i32 quants = extract_bit_plane(INT8, low_bits(LAYOUT), qs, group, 0);
    return high_bits(LAYOUT) ? quants | extract_bit_plane(INT8, high_bits(LAYOUT), qs + 16 * PANEL_COLUMNS, group, 4)
                             : quants;
}

/* This says whether signed weights are multiplied as weight + `unsigned_offset`, because `dot_i8` needs them unsigned.
 * The accumulators then start from the activations' `offset_correction`. */
#ifdef UNSIGNED_WEIGHTS
#define HAS_UNSIGNED_OFFSET(LAYOUT, INT8)                                                                              \
    ((INT8) && ((LAYOUT) == FORMAT_Q8_0 || (LAYOUT) == FORMAT_Q6_K || has_codebook(LAYOUT)))
#else
#define HAS_UNSIGNED_OFFSET(LAYOUT, INT8) 0
#endif

/* Return one group as the dot product needs it. Q6_K loses its zero point here, unless that is its unsigned offset. */
INLINE vec_i32 load_weight_group(const int LAYOUT, const int INT8, vec_i32 lookup_table, const char *block,
                                 unsigned group, int v)
{
    const vec_i32 quants = decode_group(LAYOUT, INT8, lookup_table, block, group, v);
    const int32_t sign_bits = (int32_t)0x80808080;
    if (HAS_UNSIGNED_OFFSET(LAYOUT, INT8) || LAYOUT != FORMAT_Q6_K)
        return quants;
    /* For bytes, (q + 96) ^ 128 equals q - 32, and cannot carry into the next byte. */
    return INT8 ? (vec_i32)((vec_u16)quants + 0x0101 * (128 - 32)) ^ sign_bits : (vec_i32)((vec_u16)quants - 32);
}

/* Load the factors of weight = scale * (quant - zero_point) + min. `half` matters only with `has_half_block_scales`. */
INLINE void load_block_scales(const int LAYOUT, const char *super_block, const char *block, int half, int v,
                              vec_f32 *scale, vec_f32 *min)
{
    const char *f16_fields = (super_scale_bytes(LAYOUT) ? super_block : block) + 2 * v * LANES;
    const char *byte_fields = block + (has_half_block_scales(LAYOUT) ? half * PANEL_COLUMNS : 0) + v * LANES;
    /* MXFP4's exponent 0, which blocks of zeros have, gives 0 instead of 2^-127. */
    if (LAYOUT == FORMAT_MXFP4)
        *scale = (vec_f32)(load_u8_as_i32(byte_fields) << 23);
    else
        *scale = load_f16(f16_fields + (LAYOUT == FORMAT_NVFP4 ? half * 2 * PANEL_COLUMNS : 0));
    *min = has_min(LAYOUT) ? load_f16(f16_fields + 2 * PANEL_COLUMNS) : (vec_f32){0};
    if (LAYOUT == FORMAT_Q2_K) {
        *scale *= i32_to_f32(load_u8_as_i32(byte_fields) & 15);
        *min *= -i32_to_f32(load_u8_as_i32(byte_fields) >> 4);
    } else if (super_scale_bytes(LAYOUT)) {
        *scale *= load_i8_as_f32(byte_fields);
        if (has_min(LAYOUT))
            *min *= -load_i8_as_f32(byte_fields + PANEL_COLUMNS);
    }
}

/* This says whether the loop over a block is unrolled. The int16 kernels have twice the code, and unrolling all of them
 * would fill the instruction cache. Q8_0 is the exception, because LM heads use it with int16 by default. In the plain
 * backend, unrolling every layout would triple the compile time. */
#ifdef PLAIN_VECTORS
#define UNROLLS_BLOCK(LAYOUT, INT8) (((INT8) && (LAYOUT) < FORMAT_Q2_K) || (LAYOUT) == FORMAT_Q8_0)
#else
#define UNROLLS_BLOCK(LAYOUT, INT8) ((INT8) || (LAYOUT) == FORMAT_Q8_0)
#endif

/* Add the dot products of a block's inputs 8 * octet to 8 * octet + 7 to `acc`. */
INLINE void dot_eight_inputs(const int ROWS, const int LAYOUT, const int INT8, vec_i32 lookup_table, const char *block,
                             const activation_block *x_block, unsigned octet, vec_i32 acc[][2])
{
    const unsigned groups = 8 / group_size(INT8);
    int rows_done = 0;
    if (!UNROLLS_BLOCK(LAYOUT, INT8))
        prefetch(block + PREFETCH_DISTANCE + octet * round_up(block_cache_lines(LAYOUT), 4) * 16,
                 (int)round_up(block_cache_lines(LAYOUT), 4) * 16);
#ifdef HAS_I8MM
    /* SMMLA takes two rows at a time, and leaves an odd last row to the loop below. The bound is a variable, because a
     * branch in the loop's condition would separate the loop from its pragma. */
    const int paired_rows = INT8 ? ROWS - ROWS % 2 : 0;
    UNROLLED for (; rows_done < paired_rows; rows_done += 2) {
        const char *x_pair = x_block->quants + rows_done * BLOCK + 8 * octet;
        EACH_VECTOR(v)
            mmla_i8(&acc[rows_done][v], &acc[rows_done + 1][v],
                    load_weight_group(LAYOUT, INT8, lookup_table, block, 2 * octet, v),
                    load_weight_group(LAYOUT, INT8, lookup_table, block, 2 * octet + 1, v), x_pair, x_pair + BLOCK);
    }
#endif
    UNROLLED for (unsigned i = 0; i < groups; i++) {
        const unsigned group = groups * octet + i;
        vec_i32 w[2];
        if (UNROLLS_BLOCK(LAYOUT, INT8))
            prefetch_for_group(ROWS, LAYOUT, INT8, block, (int)group);
        EACH_VECTOR(v)
            w[v] = load_weight_group(LAYOUT, INT8, lookup_table, block, group, v);
        EACH_ROW(r, ROWS)
            if (r >= rows_done) {
                const vec_i32 x = broadcast_word(x_block->quants + r * row_quant_bytes(INT8) + 4 * (size_t)group);
                EACH_VECTOR(v) {
                    acc[r][v] = INT8 ? dot_i8(acc[r][v], w[v], x) : dot_i16(acc[r][v], w[v], x);
                    PIN_INT_ACCUMULATOR(acc[r][v]);
                }
            }
    }
}

/* A block is summed in one part of 32 inputs, or in two parts of 16. It needs two if each half has its own scale, or if
 * quants above 16 could overflow an int16 accumulator over the whole block. */
#ifdef INT16_ACCUMULATORS
#define HAS_LARGE_QUANTS(LAYOUT)                                                                                       \
    (low_bits(LAYOUT) + high_bits(LAYOUT) > 4 || (LAYOUT) == FORMAT_IQ4_NL || (LAYOUT) == FORMAT_IQ4_XS)
#define PARTS_PER_BLOCK(LAYOUT, INT8) (has_half_block_scales(LAYOUT) || ((INT8) && HAS_LARGE_QUANTS(LAYOUT)) ? 2 : 1)
#define ADD_ACCUMULATORS(a, b) (vec_i32)((vec_u16)(a) + (vec_u16)(b))
#else
#define PARTS_PER_BLOCK(LAYOUT, INT8) (has_half_block_scales(LAYOUT) ? 2 : 1)
#define ADD_ACCUMULATORS(a, b) ((a) + (b))
#endif

/* Set `acc` to the dot products of one part of a block, still in the instructions' own accumulator format. */
INLINE void accumulate_block_part(const int ROWS, const int LAYOUT, const int INT8, vec_i32 lookup_table,
                                  const char *block, const activation_block *x_block, unsigned part, vec_i32 acc[][2])
{
    const unsigned octets = 4 / PARTS_PER_BLOCK(LAYOUT, INT8);
    EACH_ROW(r, ROWS) {
        vec_i32 initial =
            HAS_UNSIGNED_OFFSET(LAYOUT, INT8) ? broadcast_word(x_block->offset_correction[part] + r) : (vec_i32){0};
        if (HAS_UNSIGNED_OFFSET(LAYOUT, INT8) && PARTS_PER_BLOCK(LAYOUT, INT8) == 1)
            initial = ADD_ACCUMULATORS(initial, broadcast_word(x_block->offset_correction[1] + r));
        EACH_VECTOR(v)
            acc[r][v] = initial;
    }
    if (UNROLLS_BLOCK(LAYOUT, INT8)) {
        UNROLLED for (unsigned i = 0; i < octets; i++)
            dot_eight_inputs(ROWS, LAYOUT, INT8, lookup_table, block, x_block, part * octets + i, acc);
    } else {
        NOT_UNROLLED for (unsigned i = 0; i < octets; i++)
            dot_eight_inputs(ROWS, LAYOUT, INT8, lookup_table, block, x_block, part * octets + i, acc);
    }
}

/* Set `acc` to the dot products of one part of a block, as one int32 for each row and column. */
INLINE void dot_block_part(const int ROWS, const int LAYOUT, const int INT8, vec_i32 lookup_table, const char *block,
                           const activation_block *x_block, unsigned part, vec_i32 acc[][2])
{
    accumulate_block_part(ROWS, LAYOUT, INT8, lookup_table, block, x_block, part, acc);
#ifdef HAS_I8MM
    EACH_ROW(r, ROWS)
        if (INT8 && r % 2)
            EACH_VECTOR(v)
                unzip_mmla_sums(&acc[r - 1][v], &acc[r][v]);
#endif
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            acc[r][v] = INT8 ? widen_dot_i8(acc[r][v]) : acc[r][v];
}

/* Recover the sum of row r's quants in one half of a block from its `offset_correction`. Q2_K's mins need it. */
INLINE vec_f32 half_block_quant_sum(const int INT8, const activation_block *x_block, int half, int r)
{
    const vec_i32 correction = broadcast_word(x_block->offset_correction[half] + r);
    return i32_to_f32(INT8 ? widen_dot_i8(correction) : correction) * (-1.0f / (float)unsigned_offset(ACT_INT8));
}

/* Multiply the integer dot products of a block, or of one `half`, by the scales of both sides, and add them to `y`. A
 * min or a zero point contributes its product with the sum of the activations. */
INLINE void scale_and_accumulate(const int ROWS, const int LAYOUT, const int INT8, const char *super_block,
                                 const char *block, const activation_block *x_block, int half, vec_i32 acc[][2],
                                 output_tile y)
{
    vec_f32 scale[2], min[2];
    EACH_VECTOR(v)
        load_block_scales(LAYOUT, super_block, block, half, v, scale + v, min + v);
    EACH_ROW(r, ROWS) {
        const vec_f32 x_scale = broadcast(x_block->scale[r]);
        const vec_f32 x_sum = broadcast(LAYOUT == FORMAT_Q4_0 ? x_block->q4_0_correction[r] : x_block->sum[r]);
        EACH_VECTOR(v) {
            const vec_f32 dot_product = i32_to_f32(acc[r][v]);
            if (LAYOUT == FORMAT_Q4_0)
                y[r][v] = fmadd(fmadd(dot_product, x_scale, x_sum), scale[v], y[r][v]);
            else if (LAYOUT == FORMAT_Q2_K)
                y[r][v] = fmadd(fmadd(min[v], half_block_quant_sum(INT8, x_block, half, r), dot_product * scale[v]),
                                x_scale, y[r][v]);
            else if (has_min(LAYOUT))
                y[r][v] = fmadd(min[v], x_sum, fmadd(dot_product, scale[v] * x_scale, y[r][v]));
            else
                y[r][v] = fmadd(dot_product, scale[v] * x_scale, y[r][v]);
        }
        COMPILER_BARRIER();
    }
}

#include "woven.h"

/* Compute y = x_tile @ panel^T. The integer accumulators fill the registers, so `y` stays in memory. */
INLINE void gemm_quantized(const int ROWS, const int LAYOUT, const int INT8, const char *panel, const char *x_tile,
                           int64_t block_count, output_tile y, vec_i32 lookup_table,
                           const super_block_scales *super_scales)
{
    const char *super_block = panel;
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            y[r][v] = (vec_f32){0};
#if INTERLEAVE_K_QUANTS
    if (is_interleaved(LAYOUT, INT8, INTERLEAVE_K_QUANTS)) {
        gemm_interleaved(ROWS, LAYOUT, panel, x_tile, super_scales, block_count / 8, y);
        return;
    }
#endif
    (void)super_scales;
    for (int64_t b = 0; b < block_count;
         b++, x_tile += activation_block_bytes(INT8), panel += block_bytes(LAYOUT) * PANEL_COLUMNS) {
        const activation_block *x_block = (const activation_block *)x_tile;
        vec_i32 acc[TILE_ROWS][2], second_acc[TILE_ROWS][2];
        if (super_scale_bytes(LAYOUT) && b % 8 == 0) {
            super_block = panel;
            panel += super_scale_bytes(LAYOUT) * PANEL_COLUMNS;
        }
        dot_block_part(ROWS, LAYOUT, INT8, lookup_table, panel, x_block, 0, acc);
        if (has_half_block_scales(LAYOUT)) {
            scale_and_accumulate(ROWS, LAYOUT, INT8, super_block, panel, x_block, 0, acc, y);
            dot_block_part(ROWS, LAYOUT, INT8, lookup_table, panel, x_block, 1, acc);
        } else if (PARTS_PER_BLOCK(LAYOUT, INT8) == 2) {
            dot_block_part(ROWS, LAYOUT, INT8, lookup_table, panel, x_block, 1, second_acc);
            EACH_ROW(r, ROWS)
                EACH_VECTOR(v)
                    acc[r][v] += second_acc[r][v];
        }
        scale_and_accumulate(ROWS, LAYOUT, INT8, super_block, panel, x_block, 1, acc, y);
    }
}

/* These two formats occur only in the KV cache. The attention kernels apply their scales. */
#define FORMAT_KV_INT8 FORMAT_COUNT
#define FORMAT_KV_INT16 (FORMAT_COUNT + 1)

/* Return the bytes per element of a float or KV cache format. */
INLINE int element_size(const int FORMAT) { return FORMAT == FORMAT_F32 ? 4 : FORMAT == FORMAT_KV_INT8 ? 1 : 2; }

/* Load one input's weights for vector `v` of a panel, as fp32. bf16 stores inputs in pairs, and needs
 * `index_in_pair`. */
INLINE vec_f32 load_float_weights(const int FORMAT, const char *src, int index_in_pair, int v)
{
    if (FORMAT == FORMAT_BF16) {
        const vec_i32 pair = (vec_i32)load(src + 4 * v * LANES);
        return (vec_f32)(index_in_pair ? pair & (int32_t)0xffff0000 : pair << 16);
    }
    src += element_size(FORMAT) * v * LANES;
    return FORMAT == FORMAT_F32 ? load(src) : FORMAT == FORMAT_F16 ? load_f16(src) : load_i8_as_f32(src);
}

/* Compute y = x @ panel^T, or add that to `y` if ACCUMULATE is set. */
INLINE void gemm_float(const int ROWS, const int FORMAT, const int ACCUMULATE, const char *panel, const float *x,
                       int64_t x_stride, int64_t in_features, output_tile y)
{
    const int inputs_per_step = FORMAT == FORMAT_BF16 ? 2 : 1;
    const int step_bytes = inputs_per_step * element_size(FORMAT) * PANEL_COLUMNS;
    output_tile acc;
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            acc[r][v] = ACCUMULATE ? y[r][v] : (vec_f32){0};
    for (int64_t i = 0; i < in_features; i += inputs_per_step, panel += step_bytes) {
        prefetch(panel + PREFETCH_DISTANCE, step_bytes);
        UNROLLED for (int j = 0; j < inputs_per_step; j++) {
            vec_f32 w[2];
            EACH_VECTOR(v)
                w[v] = load_float_weights(FORMAT, panel, j, v);
            EACH_ROW(r, ROWS) {
                /* Load this once. After a PIN_REGISTER, clang would load it again and spill the accumulators. */
                const vec_f32 input = broadcast(x[r * x_stride + i + j]);
                EACH_VECTOR(v) {
                    vec_f32 sum = fmadd(w[v], input, acc[r][v]);
                    PIN_REGISTER(sum);
                    acc[r][v] = sum;
                }
            }
        }
    }
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            y[r][v] = acc[r][v];
}

#define ROWS_CASE(ROWS, kernel, ...)                                                                                   \
    case ROWS:                                                                                                         \
        if (ROWS <= TILE_ROWS)                                                                                         \
            kernel(ROWS, __VA_ARGS__);                                                                                 \
        break;

/* Call `kernel(ROWS, ...)`, where ROWS is `row_count` as a constant. */
#define DISPATCH_ROWS(row_count, ...)                                                                                  \
    switch (row_count) {                                                                                               \
        ROWS_CASE(1, __VA_ARGS__)                                                                                      \
        ROWS_CASE(2, __VA_ARGS__)                                                                                      \
        ROWS_CASE(3, __VA_ARGS__)                                                                                      \
        ROWS_CASE(4, __VA_ARGS__)                                                                                      \
        ROWS_CASE(5, __VA_ARGS__)                                                                                      \
        ROWS_CASE(6, __VA_ARGS__)                                                                                      \
        ROWS_CASE(7, __VA_ARGS__)                                                                                      \
        ROWS_CASE(8, __VA_ARGS__)                                                                                      \
    }

/* These two round `row_count` up to fewer specialisations, which shortens the compilation at every installation. A tile
 * of quantised activations always has memory for TILE_ROWS rows, and the results of the extra rows are ignored. */
#define DISPATCH_1_OR_FULL(row_count, kernel, ...)                                                                     \
    (row_count) == 1 ? kernel(1, __VA_ARGS__) : kernel(TILE_ROWS, __VA_ARGS__);
#ifdef PLAIN_VECTORS
#define DISPATCH_1_2_4_OR_FULL DISPATCH_1_OR_FULL
#else
#define DISPATCH_1_2_4_OR_FULL(row_count, kernel, ...)                                                                 \
    if ((row_count) == 2)                                                                                              \
        kernel(2, __VA_ARGS__);                                                                                        \
    else if ((row_count) == 3 || (row_count) == 4)                                                                     \
        kernel(4, __VA_ARGS__);                                                                                        \
    else                                                                                                               \
        DISPATCH_1_OR_FULL(row_count, kernel, __VA_ARGS__)
#endif

/* Return a format's codebook as a table for `lookup_bytes`, with the unsigned offset added where the kernel needs
 * it. */
INLINE vec_i32 load_codebook(const int LAYOUT, const int INT8, int64_t format)
{
    const uint8_t offset = HAS_UNSIGNED_OFFSET(LAYOUT, INT8) ? (uint8_t)unsigned_offset(encoding_for(format, INT8)) : 0;
    return has_codebook(LAYOUT) ? (vec_i32)((vec_u8)load(codebooks[format].values) + offset) : (vec_i32){0};
}

typedef void quantized_kernel(int row_count, const char *panel, const char *x_tile, int64_t block_count, output_tile y,
                              int64_t format, const super_block_scales *super_scales);
typedef void float_kernel(int row_count, const char *panel, const float *x, int64_t stride, int64_t in_features,
                          output_tile y);

/* Each layout gets an int16 and an int8 kernel, as X(layout, INT8, dispatch macro). Less common layouts are specialised
 * for fewer row counts, to save compile time. Low-bit weights are seldom worth int16 activations. */
#define COMMON_LAYOUT(X, name)                                                                                         \
    X(name, 0, DISPATCH_ROWS)                                                                                          \
    X(name, 1, DISPATCH_ROWS)
#define LOW_BIT_LAYOUT(X, name)                                                                                        \
    X(name, 0, DISPATCH_1_OR_FULL)                                                                                     \
    X(name, 1, DISPATCH_1_2_4_OR_FULL)
#define RARE_LAYOUT(X, name)                                                                                           \
    X(name, 0, DISPATCH_1_OR_FULL)                                                                                     \
    X(name, 1, DISPATCH_1_OR_FULL)
#define QUANTIZED_KERNELS(X)                                                                                           \
    COMMON_LAYOUT(X, Q8_0)                                                                                             \
    COMMON_LAYOUT(X, Q4_0)                                                                                             \
    COMMON_LAYOUT(X, Q4_1)                                                                                             \
    COMMON_LAYOUT(X, Q5_1)                                                                                             \
    COMMON_LAYOUT(X, Q4_K)                                                                                             \
    COMMON_LAYOUT(X, Q5_K)                                                                                             \
    COMMON_LAYOUT(X, Q6_K)                                                                                             \
    LOW_BIT_LAYOUT(X, MXFP4)                                                                                           \
    LOW_BIT_LAYOUT(X, IQ4_NL)                                                                                          \
    LOW_BIT_LAYOUT(X, IQ4_XS)                                                                                          \
    LOW_BIT_LAYOUT(X, Q3_K)                                                                                            \
    LOW_BIT_LAYOUT(X, Q2_K)                                                                                            \
    RARE_LAYOUT(X, NVFP4)                                                                                              \
    RARE_LAYOUT(X, TQ)
#define FLOAT_KERNELS(X)                                                                                               \
    X(F32)                                                                                                             \
    X(F16)                                                                                                             \
    X(BF16)

/* This defines, for example, gemm_Q4_K_1 for int8 activations. `format` selects among the layout's codebooks. */
#define DEFINE_QUANTIZED_KERNEL(name, INT8, DISPATCH)                                                                  \
    static void gemm_##name##_##INT8(int row_count, const char *panel, const char *x_tile, int64_t block_count,        \
                                     output_tile y, int64_t format, const super_block_scales *super_scales)            \
    {                                                                                                                  \
        const vec_i32 lookup_table = load_codebook(FORMAT_##name, INT8, format);                                       \
        DISPATCH(row_count, gemm_quantized, FORMAT_##name, INT8, panel, x_tile, block_count, y, lookup_table,          \
                 super_scales)                                                                                         \
        for (int r = 0; has_codebook(FORMAT_##name) && r < row_count; r++)                                             \
            EACH_VECTOR(v)                                                                                             \
                y[r][v] *= codebooks[format].unit;                                                                     \
    }
#define DEFINE_FLOAT_KERNEL(name)                                                                                      \
    static void gemm_##name(int row_count, const char *panel, const float *x, int64_t stride, int64_t in_features,     \
                            output_tile y)                                                                             \
    {                                                                                                                  \
        DISPATCH_ROWS(row_count, gemm_float, FORMAT_##name, 0, panel, x, stride, in_features, y)                       \
    }
#define LIST_QUANTIZED_KERNEL(name, INT8, DISPATCH) [FORMAT_##name][INT8] = gemm_##name##_##INT8,
#define LIST_FLOAT_KERNEL(name) [FORMAT_##name] = gemm_##name,

QUANTIZED_KERNELS(DEFINE_QUANTIZED_KERNEL)
FLOAT_KERNELS(DEFINE_FLOAT_KERNEL)
static quantized_kernel *const quantized_kernels[FORMAT_COUNT][2] = {QUANTIZED_KERNELS(LIST_QUANTIZED_KERNEL)};
static float_kernel *const float_kernels[] = {FLOAT_KERNELS(LIST_FLOAT_KERNEL)};

/* Do `count` scalar multiply-adds, in fp32 or in int8, with as many accumulators as a full tile has. */
INLINE void multiply_in_registers(const int IN_FLOATS, int64_t count)
{
    const int ROWS = TILE_ROWS;
    /* This is volatile, so that the compiler can neither predict nor drop the results. */
    volatile vec_i32 opaque = {0};
    vec_i32 acc[TILE_ROWS][2] = {{{0}}};
    const vec_i32 w = opaque;
    for (int64_t remaining = count; remaining > 0; remaining -= TILE_ROWS * PANEL_COLUMNS * (IN_FLOATS ? 1 : 4)) {
        vec_i32 x = opaque;
        EACH_ROW(r, ROWS)
            EACH_VECTOR(v) {
                PIN_REGISTER(x);
                acc[r][v] =
                    IN_FLOATS ? (vec_i32)fmadd((vec_f32)w, (vec_f32)x, (vec_f32)acc[r][v]) : dot_i8(acc[r][v], w, x);
                PIN_REGISTER(acc[r][v]);
            }
    }
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            opaque = acc[r][v];
}

/* Run one thread's share of a `peak_benchmark`. */
static void benchmark_multiply(void *context, int thread_index, int thread_count)
{
    const peak_benchmark *args = context;
    (void)thread_index;
    if (args->in_floats)
        multiply_in_registers(1, args->count / thread_count);
    else
        multiply_in_registers(0, args->count / thread_count);
}

/* Return the panel that begins at `column`, which must be a multiple of the panel width. */
INLINE const char *panel_at(const matrix *weight, int64_t column)
{
    return (const char *)weight->panels + column * weight->column_bytes;
}

/* Compute one tile of y = x @ weight^T + bias: `row_count` rows from `row` on, and PANEL_COLUMNS outputs from `column`
 * on. `row` must be the start of a tile, and `column` the start of a panel. */
static void matmul_tile(const matrix *weight, int64_t column, const activations *x, int64_t row, int row_count,
                        output_tile y)
{
    const int64_t block_count = weight->in_features / BLOCK;
    const int64_t stride = padded_stride(weight->in_features);
    const int int8_activations = (int)weight->int8_activations;
    const int encoding = encoding_for(weight->format, int8_activations);
    if (is_float(weight->format))
        float_kernels[weight->format](row_count, panel_at(weight, column), x->values + row * stride, stride,
                                      weight->in_features, y);
    else
        quantized_kernels[layout_of(weight->format)][int8_activations](
            row_count, panel_at(weight, column),
            x->quants[encoding] + row / TILE_ROWS * block_count * activation_block_bytes(int8_activations), block_count,
            y, weight->format, super_scales_at(x, row));
    if (weight->output_scales)
        for (int r = 0; r < row_count; r++)
            EACH_VECTOR(v)
                y[r][v] *= weight->output_scales[column / BLOCK];
    if (weight->bias)
        for (int r = 0; r < row_count; r++)
            EACH_VECTOR(v)
                y[r][v] += load(weight->bias + column + v * LANES);
}

/* Write the `in_features` weights of one output feature to `out`. It decodes whole vectors, and keeps one lane. */
static void dequantize_column(const matrix *weight, int64_t column, float *out)
{
    const int layout = layout_of(weight->format);
    const int is_int8 = (int)weight->int8_activations;
    const int v = column % PANEL_COLUMNS / LANES;
    const int lane = column % LANES;
    const char *panel = panel_at(weight, column - column % PANEL_COLUMNS);
    const char *super_block = panel;
    if (is_float(layout)) {
        for (int64_t i = 0; i < weight->in_features; i++)
            out[i] = load_float_weights(
                layout, panel + (layout == FORMAT_BF16 ? i & ~1 : i) * element_size(layout) * PANEL_COLUMNS, i % 2,
                v)[lane];
        return;
    }
#if INTERLEAVE_K_QUANTS
    if (is_interleaved(layout, is_int8, INTERLEAVE_K_QUANTS)) {
        dequantize_interleaved_column(layout, panel, v, lane, weight->in_features, out);
        return;
    }
#endif
    const vec_i32 lookup_table = load_codebook(layout, 0, weight->format);
    const int32_t sign_flip = layout == FORMAT_Q8_0 && HAS_UNSIGNED_OFFSET(layout, is_int8) ? (int32_t)0x80808080 : 0;
    const float unit = (has_codebook(layout) ? codebooks[weight->format].unit : 1) *
                       (weight->output_scales ? weight->output_scales[column / BLOCK] : 1);
    for (int64_t b = 0; b < weight->in_features / BLOCK; b++, panel += block_bytes(layout) * PANEL_COLUMNS) {
        if (super_scale_bytes(layout) && b % 8 == 0) {
            super_block = panel;
            panel += super_scale_bytes(layout) * PANEL_COLUMNS;
        }
        for (int group = 0; group < BLOCK / group_size(is_int8); group++) {
            vec_f32 scale, min;
            const int32_t quants = decode_group(layout, is_int8, lookup_table, panel, group, v)[lane] ^ sign_flip;
            load_block_scales(layout, super_block, panel, group * group_size(is_int8) / 16, v, &scale, &min);
            for (int i = 0; i < group_size(is_int8); i++) {
                const int quant = is_int8 ? (int8_t)(quants >> 8 * i) : (int16_t)(quants >> 16 * i);
                *out++ = (float)(quant - zero_point(layout)) * (unit * scale[lane]) + min[lane];
            }
        }
    }
}
