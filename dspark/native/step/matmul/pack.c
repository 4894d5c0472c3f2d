/* Repacks a weight matrix at load time, from the rows of a GGUF or float tensor into the panels that weight_layout.h
 * draws. Each row of the tensor becomes one column of a *panel*, which interleaves 8 to 32 columns for SIMD. Quants
 * (quantised integers) and scales are only reordered, so no value changes.
 *
 * A panel is written from front to back, 256 inputs at a time. gguf_blocks.h first unpacks those of every column into a
 * buffer that fits the L1 cache. Their quants are then transposed and packed for four columns at once.
 *
 * This file is compiled once. It takes the panel width and the layout variants from the chosen `kernel_table`.
 * Parameters in capitals are constants after inlining, and INT8 says that the matrix is for int8 activations.
 */
#ifdef __linux__
#include <sys/mman.h>
#include <unistd.h>
#endif

#include "../common.h"
#include "../step.h"
#include "../threads/threadpool.h"
#include "gguf_blocks.h"
#include "weight_layout.h"

/* The widest panel is that of AVX-512, with 32 columns. */
#define MAX_PANEL_COLUMNS BLOCK
/* A whole super-block is unpacked at once, because its blocks share a header. */
#define BLOCKS_AT_ONCE (SUPER_BLOCK / BLOCK)

/* One 32-bit word of each of four adjacent columns. Every x86-64 and ARM64 processor has vectors of this size. */
typedef uint32_t u32x4 __attribute__((vector_size(16)));

/* Alternate the first two, or the last two, lanes of `a` and `b`. */
INLINE u32x4 zip_low(u32x4 a, u32x4 b) { return SHUFFLE(u32x4, a, b, 0, 4, 1, 5); }
INLINE u32x4 zip_high(u32x4 a, u32x4 b) { return SHUFFLE(u32x4, a, b, 2, 6, 3, 7); }

/* The quants of one block in four columns. `groups[g]` has those of the four inputs from 4 * g on, one per byte. */
typedef struct {
    u32x4 groups[BLOCK / 4];
} block_quants;

/* Gather the quants of four adjacent `columns`, with two 4x4 transpositions. */
INLINE block_quants transpose_quants(const unpacked_block *columns)
{
    block_quants out;
    UNROLLED_BY(2) for (int half = 0; half < 2; half++) {
        u32x4 a, b, c, d;
        memcpy(&a, columns[0].quants + 2 * half, sizeof a);
        memcpy(&b, columns[1].quants + 2 * half, sizeof b);
        memcpy(&c, columns[2].quants + 2 * half, sizeof c);
        memcpy(&d, columns[3].quants + 2 * half, sizeof d);
        out.groups[4 * half] = zip_low(zip_low(a, c), zip_low(b, d));
        out.groups[4 * half + 1] = zip_high(zip_low(a, c), zip_low(b, d));
        out.groups[4 * half + 2] = zip_low(zip_high(a, c), zip_high(b, d));
        out.groups[4 * half + 3] = zip_high(zip_high(a, c), zip_high(b, d));
    }
    return out;
}

/* Gather the quants of four adjacent `columns` in the order that the dot product instruction `dot` needs. */
INLINE block_quants gather_quants(const unpacked_block *columns, enum dot_instruction dot)
{
    const block_quants quants = transpose_quants(columns);
    if (dot != DOT_SMMLA)
        return quants;
    block_quants zipped;
    UNROLLED_BY(4) for (int group = 0; group < BLOCK / 4; group += 2) {
        zipped.groups[group] = zip_low(quants.groups[group], quants.groups[group + 1]);
        zipped.groups[group + 1] = zip_high(quants.groups[group], quants.groups[group + 1]);
    }
    return zipped;
}

/* Interleave four groups of `first` with four groups of `second`, two quants at a time. */
INLINE block_quants interleave_groups(const u32x4 *first, const u32x4 *second)
{
    block_quants out;
    UNROLLED_BY(4) for (int group = 0; group < 4; group++) {
        out.groups[2 * group] = (first[group] & 0xffff) | second[group] << 16;
        out.groups[2 * group + 1] = first[group] >> 16 | (second[group] & 0xffff0000);
    }
    return out;
}

/* Reorder four quants for int16 activations: 0 and 2 go to the word's low half, and 1 and 3 to its high half. */
INLINE u32x4 to_int16_order(u32x4 quants, const int BITS)
{
    const u32x4 first = (quants & 0xff) | (quants & 0xff00) << 8;
    const u32x4 second = (quants >> 16 & 0xff) | (quants >> 8 & 0xff0000);
    return first | second << BITS;
}

INLINE void store_words(uint32_t *dst, u32x4 words) { memcpy(dst, &words, sizeof words); }

/* Write BITS bits of each quant, from `first_bit` on, as the field qs or qh. Return where the next field begins. */
INLINE uint32_t *pack_bit_plane(const int INT8, const int BITS, int first_bit, const u32x4 *groups, uint32_t *words,
                                int panel_columns)
{
    UNROLLED_BY(8) for (int w = 0; w < BITS; w++, words += panel_columns) {
        u32x4 word = {0};
        UNROLLED_BY(8) for (int i = 0; i < 8 / BITS; i++) {
            const uint32_t mask_in_each_byte = ((1u << BITS) - 1) * 0x01010101;
            const u32x4 quants = (groups[w * 8 / BITS + i] >> first_bit) & mask_in_each_byte;
            word |= INT8 ? quants << i * BITS : to_int16_order(quants, BITS) << 2 * i * BITS;
        }
        store_words(words, word);
    }
    return words;
}

/* Write 3-bit quants. Groups 0 to 5 fill the low six bits of each byte, and groups 6 and 7 the top two. */
INLINE void pack_three_bits(const u32x4 *groups, uint32_t *words, int panel_columns)
{
    /* Words 0 and 1 take the low two bits of groups 6 and 7, and word 2 takes the third bit of both. */
    const u32x4 third_bits = (groups[6] << 4 & 0x40404040) | (groups[7] << 5 & 0x80808080);
    const u32x4 top_bits[] = {groups[6] << 6, groups[7] << 6, third_bits};
    UNROLLED_BY(3) for (int w = 0; w < 3; w++)
        store_words(words + w * panel_columns, groups[2 * w] | groups[2 * w + 1] << 3 | (top_bits[w] & 0xc0c0c0c0));
}

/* Write Q6_K's quants, four groups in three words. Their spare top bits let FOURTH_GROUP recover the fourth group. */
INLINE void pack_six_bits(const u32x4 *groups, uint32_t *words, int panel_columns)
{
    UNROLLED_BY(2) for (int half = 0; half < 2; half++, groups += 4) {
        /* `missing` is what FOURTH_GROUP would get wrong without the top bits. Each word supplies two bits of it. */
        const u32x4 missing = groups[3] ^ FOURTH_GROUP(groups[0], groups[1], groups[2]);
        UNROLLED_BY(3) for (int w = 0; w < 3; w++, words += panel_columns)
            store_words(words, groups[w] | (missing << (2 + 2 * w) & ~(uint32_t)LOW_SIX_BITS));
    }
}

/* Write the quants of Q6_K for NEON: signed, in the top six bits of each byte, above two bits of every fourth group. */
INLINE void pack_signed_six_bits(const u32x4 *groups, uint32_t *words, int panel_columns)
{
    /* In six bits, subtracting the zero point flips the top one. */
    const uint32_t sign_bits = 0x20202020;
    UNROLLED_BY(2) for (int half = 0; half < 2; half++, groups += 4)
        UNROLLED_BY(3)
        for (int w = 0; w < 3; w++, words += panel_columns)
            store_words(words, (groups[w] ^ sign_bits) << 2 | ((groups[3] ^ sign_bits) >> 2 * w & 0x03030303));
}

/* Write all quants of one block in four columns. */
INLINE void pack_quants(const int LAYOUT, const int INT8, block_quants quants, uint32_t *words, int panel_columns)
{
    u32x4 *groups = quants.groups;
    /* Codebook indices for int16 activations have bytes 1 and 2 of every four swapped. */
    if (has_codebook(LAYOUT) && !INT8)
        for (int group = 0; group < BLOCK / 4; group++)
            groups[group] = to_int16_order(groups[group], /*BITS=*/8);
    if (low_bits(LAYOUT) == 3)
        pack_three_bits(groups, words, panel_columns);
    else
        words = pack_bit_plane(INT8 || has_codebook(LAYOUT), low_bits(LAYOUT), /*first_bit=*/0, groups, words,
                               panel_columns);
    if (high_bits(LAYOUT))
        pack_bit_plane(INT8, high_bits(LAYOUT), /*first_bit=*/4, groups, words, panel_columns);
}

/* Write the fp16 fields of all `columns`: none, only d, or d and dmin. */
INLINE void pack_f16_fields(const int FIELD_COUNT, const unpacked_block *columns, char *dst, int panel_columns)
{
    UNROLLED_BY(2) for (int field = 0; field < FIELD_COUNT; field++)
        for (int64_t column = 0; column < panel_columns; column++)
            ((uint16_t *)dst)[field * panel_columns + column] = field ? columns[column].min : columns[column].scale;
}

/* Write one block of all `columns`. */
INLINE void pack_block(const int LAYOUT, int int8_activations, const unpacked_block *columns, char *dst,
                       int panel_columns, enum dot_instruction dot)
{
    /* A block's own scales are bytes if the fp16 fields are in a header, and in MXFP4, which has none. */
    if (super_scale_bytes(LAYOUT) || LAYOUT == FORMAT_MXFP4) {
        for (int64_t column = 0; column < panel_columns; column++)
            for (int field = 0; field < scale_bytes(LAYOUT); field++)
                dst[field * panel_columns + column] = (char)columns[column].sub_scales[field];
    } else {
        pack_f16_fields(scale_bytes(LAYOUT) / 2, columns, dst, panel_columns);
    }
    uint32_t *words = (uint32_t *)(dst + scale_bytes(LAYOUT) * panel_columns);
    for (int64_t column = 0; column < panel_columns; column += 4) {
        const block_quants quants = gather_quants(columns + column, dot);
        if (has_int8_order(int8_activations, dot))
            pack_quants(LAYOUT, /*INT8=*/1, quants, words + column, panel_columns);
        else
            pack_quants(LAYOUT, /*INT8=*/0, quants, words + column, panel_columns);
    }
}

/* Write one block of Q6_K in the layout of gemm_k_quants.h. */
INLINE void pack_q6_k_block(const unpacked_block *columns, char *dst, int panel_columns, enum dot_instruction dot)
{
    for (int64_t column = 0; column < panel_columns; column++)
        memcpy(dst + 2 * column, columns[column].sub_scales, 2);
    uint32_t *words = (uint32_t *)(dst + scale_bytes(FORMAT_Q6_K) * panel_columns);
    for (int64_t column = 0; column < panel_columns; column += 4) {
        block_quants quants = gather_quants(columns + column, dot);
        if (dot == DOT_PMADDUBSW)
            quants = interleave_groups(quants.groups, quants.groups + 4);
        if (is_neon(dot))
            pack_signed_six_bits(quants.groups, words + column, panel_columns);
        else
            pack_six_bits(quants.groups, words + column, panel_columns);
    }
}

/* Write the first or the second HALF of a pair of Q4_K blocks, A and B, in the layout of gemm_k_quants.h. */
INLINE void pack_q4_k_block(const int HALF, const unpacked_block *a_columns, const unpacked_block *b_columns, char *dst,
                            int panel_columns, enum dot_instruction dot)
{
    uint32_t *words = (uint32_t *)(dst + scale_bytes(FORMAT_Q4_K) * panel_columns);
    for (int64_t column = 0; column < panel_columns; column += 4) {
        UNROLLED_BY(4) for (int i = 0; i < 4; i++) {
            dst[2 * (column + i)] = (char)a_columns[column + i].sub_scales[HALF];
            dst[2 * (column + i) + 1] = (char)b_columns[column + i].sub_scales[HALF];
        }
        block_quants quants;
        if (dot == DOT_PMADDUBSW) {
            const block_quants a = transpose_quants(a_columns + column);
            const block_quants b = transpose_quants(b_columns + column);
            quants = interleave_groups(a.groups + 4 * HALF, b.groups + 4 * HALF);
        } else {
            quants = gather_quants((HALF ? b_columns : a_columns) + column, dot);
        }
        pack_quants(FORMAT_Q4_K, /*INT8=*/1, quants, words + column, panel_columns);
    }
}

typedef struct {
    const matrix *weight; /* the destination */
    const uint8_t *rows;  /* the source tensor */
    const uint8_t *grid;  /* See `grid_point` in gguf_blocks.h. */
    size_t row_bytes;
    int gguf_type;
    /* These two are copied from the `kernel_table`. */
    int panel_columns;
    enum dot_instruction dot;
} pack_job;

/* Prefetch what the next panel will read in place of these bytes. A panel reads too many rows at once for the hardware
 * prefetcher. */
INLINE void prefetch_for_next_panel(const pack_job *job, const uint8_t *src, const int bytes)
{
    for (int i = 0; i < bytes; i += CACHE_LINE_BYTES)
        __builtin_prefetch(src + job->panel_columns * job->row_bytes + i, /*for_write=*/0, /*locality=*/2);
}

/* Pack `row_count` rows of floats into a panel. A field is one fp32, one fp16, or two bf16. */
INLINE void pack_float_panel(const int FIELD_BYTES, const pack_job *job, const uint8_t *rows, int row_count,
                             char *panel)
{
    enum { BYTES_AT_ONCE = 256 };
    const int64_t panel_columns = job->panel_columns;
    for (int64_t begin = 0; begin < job->weight->column_bytes; begin += BYTES_AT_ONCE) {
        const int64_t end = min_i64(begin + BYTES_AT_ONCE, job->weight->column_bytes);
        for (int64_t column = 0; column < row_count; column++) {
            const uint8_t *row = rows + column * job->row_bytes;
            prefetch_for_next_panel(job, row + begin, BYTES_AT_ONCE);
            UNROLLED_BY(4) for (int64_t i = begin; i < end; i += FIELD_BYTES)
                memcpy(panel + i * panel_columns + column * FIELD_BYTES, row + i, FIELD_BYTES);
        }
    }
}

/* Unpack the first `block_count` blocks at `src` into one column of `blocks`. */
INLINE void unpack_column(const int GGUF_TYPE, const int bytes_per_256, const pack_job *job, const uint8_t *src,
                          int block_count, unpacked_block blocks[][MAX_PANEL_COLUMNS], int64_t column)
{
    const uint64_t sign_flip = job->weight->int8_activations && !is_neon(job->dot) ? 128 * ONE_PER_BYTE : 0;
    /* Unrolling turns the offsets and shifts that depend on the block's number into constants. */
    UNROLLED_BY(8) for (int b = 0; b < BLOCKS_AT_ONCE; b++) {
        if (b == block_count)
            break;
        unpack_block(GGUF_TYPE, src, bytes_per_256, job->grid, b, &blocks[b][column]);
        if (GGUF_TYPE == GGUF_Q8_0)
            EACH_WORD(i)
                blocks[b][column].quants[i] ^= sign_flip;
    }
}

/* Pack `row_count` rows of quantised blocks into the panel at `dst`. */
INLINE void pack_quantized_panel(const int GGUF_TYPE, const int bytes_per_256, const int LAYOUT, const pack_job *job,
                                 const uint8_t *rows, int row_count, char *dst)
{
    const int panel_columns = job->panel_columns;
    const enum dot_instruction dot = job->dot;
    const int int8_activations = (int)job->weight->int8_activations;
    unpacked_block blocks[BLOCKS_AT_ONCE][MAX_PANEL_COLUMNS];
    /* Prefetching is fastest in the order of memory, so this cursor runs through the rows one after the other. */
    const uint8_t *prefetch_cursor = rows;
    /* The last panel is padded with columns of zeros. */
    if (row_count < panel_columns)
        memset(blocks, 0, sizeof blocks);
    for (int64_t input = 0; input < job->weight->in_features; input += SUPER_BLOCK, rows += bytes_per_256) {
        const int block_count = (int)min_i64(BLOCKS_AT_ONCE, (job->weight->in_features - input) / BLOCK);
        for (int64_t column = 0; column < row_count; column++, prefetch_cursor += bytes_per_256) {
            prefetch_for_next_panel(job, prefetch_cursor, bytes_per_256);
            unpack_column(GGUF_TYPE, bytes_per_256, job, rows + column * job->row_bytes, block_count, blocks, column);
        }
        for (int b = 0; b < block_count; b++, dst += block_bytes(LAYOUT) * panel_columns) {
            if (b % blocks_per_header(LAYOUT) == 0) {
                pack_f16_fields(super_scale_bytes(LAYOUT) / 2, blocks[b], dst, panel_columns);
                dst += super_scale_bytes(LAYOUT) * panel_columns;
            }
            if (!has_integer_scales(LAYOUT, int8_activations))
                pack_block(LAYOUT, int8_activations, blocks[b], dst, panel_columns, dot);
            else if (LAYOUT == FORMAT_Q6_K)
                pack_q6_k_block(blocks[b], dst, panel_columns, dot);
            else if (b % 2 == 0)
                pack_q4_k_block(/*HALF=*/0, blocks[b], blocks[b + 1], dst, panel_columns, dot);
            else
                pack_q4_k_block(/*HALF=*/1, blocks[b - 1], blocks[b], dst, panel_columns, dot);
        }
    }
}

/* Define pack_Q8_0, pack_Q4_0 and so on, each a specialisation of `pack_quantized_panel`. */
#define DEFINE_PACKER(name, type_id, format, bytes_per_256)                                                            \
    static void pack_##name(const pack_job *job, const uint8_t *rows, int row_count, char *panel)                      \
    {                                                                                                                  \
        pack_quantized_panel(type_id, bytes_per_256, layout_of(FORMAT_##format), job, rows, row_count, panel);         \
    }
GGUF_QUANT_TYPES(DEFINE_PACKER)
static void pack_16_bit_fields(const pack_job *job, const uint8_t *rows, int row_count, char *panel)
{
    pack_float_panel(/*FIELD_BYTES=*/2, job, rows, row_count, panel);
}
static void pack_32_bit_fields(const pack_job *job, const uint8_t *rows, int row_count, char *panel)
{
    pack_float_panel(/*FIELD_BYTES=*/4, job, rows, row_count, panel);
}

/* The table `packers` gives the function and the packed format for each ggml_type number. */
#define LIST_PACKER(name, type_id, format, bytes_per_256) [type_id] = {pack_##name, FORMAT_##format},
static const struct {
    void (*pack_panel)(const pack_job *, const uint8_t *rows, int row_count, char *panel);
    int format;
} packers[] = {[GGUF_F32] = {pack_32_bit_fields, FORMAT_F32},
               [GGUF_F16] = {pack_16_bit_fields, FORMAT_F16},
               [GGUF_BF16] = {pack_32_bit_fields, FORMAT_BF16},
               GGUF_QUANT_TYPES(LIST_PACKER)};

/* Map a file's pages in one call. That saves page faults, and a prefetch of an unmapped page would be dropped. */
static void prefault(const uint8_t *src, size_t bytes)
{
#ifdef __linux__
    /* Older headers lack MADV_POPULATE_READ. Kernels before 5.14 refuse it, which does no harm. */
    enum { POPULATE_READ = 22 };
    const size_t offset_in_page = (uintptr_t)src % (size_t)sysconf(_SC_PAGESIZE);
    madvise((void *)(src - offset_in_page), offset_in_page + bytes, POPULATE_READ);
#endif
    (void)src, (void)bytes;
}

/* Pack one thread's share of the panels. */
static void pack_share(void *context, int thread_index, int thread_count)
{
    const pack_job *job = context;
    const matrix *weight = job->weight;
    const int64_t panel_count = ceil_div(weight->out_features, job->panel_columns);
    const int64_t begin = panel_count * thread_index / thread_count * job->panel_columns;
    const int64_t end =
        min_i64(panel_count * (thread_index + 1) / thread_count * job->panel_columns, weight->out_features);
    prefault(job->rows + (size_t)begin * job->row_bytes, (size_t)(end - begin) * job->row_bytes);
    for (int64_t row = begin; row < end; row += job->panel_columns) {
        const int row_count = (int)min_i64(job->panel_columns, end - row);
        char *panel = (char *)weight->panels + row * weight->column_bytes;
        packers[job->gguf_type].pack_panel(job, job->rows + (size_t)row * job->row_bytes, row_count, panel);
    }
}

/* Return the packed size of a matrix, or 0 if its GGUF type is not supported. */
EXPORT int64_t dspark_step_matrix_bytes(int gguf_type, int64_t out_features, int64_t in_features)
{
    if ((size_t)gguf_type >= sizeof packers / sizeof *packers || !packers[gguf_type].pack_panel)
        return 0;
    return round_up(out_features, BLOCK) * column_bytes(layout_of(packers[gguf_type].format), in_features);
}

/* Pack `rows`, which are `row_bytes` apart, for one instruction set. No other instruction set can read the result.
 *
 * The caller sets the sizes of `weight`, its zeroed `panels` and the requested `int8_activations`, and this fills in
 * the rest. Only the IQ1, IQ2 and IQ3 types need a `grid`. */
EXPORT void dspark_step_pack(int instruction_set, matrix *weight, int gguf_type, const uint8_t *rows, size_t row_bytes,
                             const uint8_t *grid, int threads)
{
    const kernel_table *kernels = kernel_tables[instruction_set];
    weight->format = packers[gguf_type].format;
    weight->int8_activations = weight->int8_activations && !is_float(weight->format);
    weight->column_bytes = column_bytes(layout_of(weight->format), weight->in_features);
    dspark_threadpool_run(
        pack_share,
        &(pack_job){weight, rows, grid, row_bytes, gguf_type, kernels->panel_columns, kernels->dot_instruction},
        threads);
}
