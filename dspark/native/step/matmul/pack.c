/* Repacks a weight matrix at load time, from the rows of a GGUF or float tensor into the panels that weight_layout.h
 * draws. Each row of the tensor becomes one column of a panel. Quants and scales are only reordered, so no value
 * changes.
 *
 * This file is compiled once. It takes the panel width and the layout variants from the chosen `kernel_table`.
 * Parameters in capitals are constants after inlining, and INT8 says that the matrix will meet int8 activations.
 */
#include "../common.h"
#include "../step.h"
#include "../threads/threadpool.h"
#include "gguf_blocks.h"
#include "weight_layout.h"

/* Return the quants of the four inputs from 4 * group on, one per byte. */
INLINE uint32_t group_quants(const unpacked_block *block, int group)
{
    return (uint32_t)(block->quants[group / 2] >> group % 2 * 32);
}

/* Rearrange four quants into two groups for int16 activations: 0 and 2 in the low half, and 1 and 3 in the high
 * half. */
INLINE uint32_t to_int16_order(uint32_t quants, const int BITS)
{
    const uint32_t first = (quants & 0xff) | (quants & 0xff00) << 8;
    const uint32_t second = (quants >> 16 & 0xff) | (quants >> 8 & 0xff0000);
    return first | second << BITS;
}

/* Write BITS bits of each quant, from `first_bit` on, as one column's field qs or qh. Return where the next field
 * begins. */
INLINE uint32_t *pack_bit_plane(const int INT8, const int BITS, int first_bit, const unpacked_block *block,
                                uint32_t *words, int panel_columns)
{
    UNROLLED_BY(8) for (int w = 0; w < BITS; w++, words += panel_columns) {
        uint32_t word = 0;
        UNROLLED_BY(8) for (int i = 0; i < 8 / BITS; i++) {
            const uint32_t mask_in_each_byte = ((1u << BITS) - 1) * 0x01010101;
            const uint32_t quants = (group_quants(block, w * 8 / BITS + i) >> first_bit) & mask_in_each_byte;
            word |= INT8 ? quants << i * BITS : to_int16_order(quants, BITS) << 2 * i * BITS;
        }
        *words = word;
    }
    return words;
}

/* Write 3-bit quants. Groups 0 to 5 fill the low six bits of each byte, and groups 6 and 7 the top two. */
INLINE void pack_three_bits(const unpacked_block *block, uint32_t *words, int panel_columns)
{
    const uint32_t group6 = group_quants(block, /*group=*/6);
    const uint32_t group7 = group_quants(block, /*group=*/7);
    /* Words 0 and 1 take the low two bits of these groups, and word 2 takes the third bit of both. */
    const uint32_t top_bits[] = {group6 << 6, group7 << 6, (group6 << 4 & 0x40404040) | (group7 << 5 & 0x80808080)};
    UNROLLED_BY(3) for (int w = 0; w < 3; w++)
        words[w * panel_columns] =
            group_quants(block, 2 * w) | group_quants(block, 2 * w + 1) << 3 | (top_bits[w] & 0xc0c0c0c0);
}

/* Write the quants of interleaved Q6_K, with top bits from which FOURTH_GROUP recovers every fourth group. */
INLINE void pack_six_bits(const unpacked_block *block, uint32_t *words, int panel_columns)
{
    UNROLLED_BY(2) for (int group = 0; group < 8; group += 4, words += 3 * panel_columns) {
        const uint32_t a = group_quants(block, group);
        const uint32_t b = group_quants(block, group + 1);
        const uint32_t c = group_quants(block, group + 2);
        /* These are the six bits that the XOR still gets wrong. Each word supplies two of them. */
        const uint32_t missing = group_quants(block, group + 3) ^ FOURTH_GROUP(a, b, c);
        words[0] = a | (missing << 2 & ~LOW_SIX_BITS);
        words[panel_columns] = b | (missing << 4 & ~LOW_SIX_BITS);
        words[2 * panel_columns] = c | (missing << 6 & ~LOW_SIX_BITS);
    }
}

/* Write all quants of one block and column. This may reorder `block`. */
INLINE void pack_quants(const int LAYOUT, const int INT8, unpacked_block *block, uint32_t *words, int panel_columns)
{
    /* Codebook indices for int16 activations have bytes 1 and 2 of every four swapped. */
    if (has_codebook(LAYOUT) && !INT8)
        EACH_WORD(i) {
            const uint64_t swap_mask = (block->quants[i] ^ block->quants[i] >> 8) & 0x0000ff000000ff00;
            block->quants[i] ^= swap_mask | swap_mask << 8;
        }
    if (low_bits(LAYOUT) == 3)
        pack_three_bits(block, words, panel_columns);
    else
        words = pack_bit_plane(INT8 || has_codebook(LAYOUT), low_bits(LAYOUT), /*first_bit=*/0, block, words,
                               panel_columns);
    if (high_bits(LAYOUT))
        pack_bit_plane(INT8, high_bits(LAYOUT), /*first_bit=*/4, block, words, panel_columns);
}

typedef struct {
    const matrix *weight; /* the destination */
    const uint8_t *rows;  /* the source tensor */
    const uint8_t *grid;  /* See `grid_point` in gguf_blocks.h. */
    size_t row_bytes;
    int gguf_type;
    int panel_columns, interleaves_k_quants, q8_is_unsigned; /* copied from the `kernel_table` */
} pack_job;

/* Pack a row of floats into `column` of the panel at `dst`. A field is one fp32, one fp16, or two bf16. */
INLINE void pack_floats(const size_t field_bytes, const pack_job *job, const uint8_t *row, char *dst, int column)
{
    const size_t stride_bytes = field_bytes * (size_t)job->panel_columns;
    for (const uint8_t *end = row + job->weight->column_bytes; row < end; row += field_bytes, dst += stride_bytes)
        memcpy(dst + field_bytes * (size_t)column, row, field_bytes);
}

/* Pack a row of Q4_K or Q6_K in the layout of interleaved_k_quants.h, two blocks at a time. */
INLINE void pack_interleaved(const int GGUF_TYPE, const int bytes_per_256, const int LAYOUT, const pack_job *job,
                             const uint8_t *row, char *dst, int column)
{
    const int panel_columns = job->panel_columns;
    for (uint64_t b = 0, end = (uint64_t)job->weight->in_features / BLOCK; b < end; b += 2) {
        unpacked_block pair[2] = {{0}};
        unpacked_block interleaved;
        UNROLLED_BY(2) for (int i = 0; i < 2; i++)
            unpack_block(GGUF_TYPE, row + b / 8 * (size_t)bytes_per_256, bytes_per_256, /*grid=*/NULL, (int)(b % 8) + i,
                         pair + i);
        for (int i = 0; b % 8 == 0 && i < super_scale_bytes(LAYOUT) / 2; i++, dst += 2 * panel_columns)
            ((uint16_t *)dst)[column] = i ? pair->min : pair->scale;
        UNROLLED_BY(2) for (int i = 0; i < 2; i++, dst += block_bytes(LAYOUT) * panel_columns) {
            uint32_t *words = (uint32_t *)(dst + scale_bytes(LAYOUT) * panel_columns) + column;
            if (LAYOUT == FORMAT_Q6_K) {
                memcpy(dst + 2 * column, pair[i].sub_scales, 2);
                interleave_byte_pairs(interleaved.quants, pair[i].quants, pair[i].quants + 2);
                pack_six_bits(&interleaved, words, panel_columns);
            } else {
                dst[2 * column] = (char)pair[0].sub_scales[i];
                dst[2 * column + 1] = (char)pair[1].sub_scales[i];
                interleave_byte_pairs(interleaved.quants, pair[0].quants + 2 * i, pair[1].quants + 2 * i);
                pack_quants(LAYOUT, /*INT8=*/1, &interleaved, words, panel_columns);
            }
        }
    }
}

/* Pack a row of quantised blocks into `column` of the panel at `dst`. */
INLINE void pack_blocks(const int GGUF_TYPE, const int bytes_per_256, const int LAYOUT, const pack_job *job,
                        const uint8_t *row, char *dst, int column)
{
    const int panel_columns = job->panel_columns;
    const int int8_activations = (int)job->weight->int8_activations;
    const int f16_fields = (super_scale_bytes(LAYOUT) ? super_scale_bytes(LAYOUT) : scale_bytes(LAYOUT)) / 2;
    const int byte_fields = super_scale_bytes(LAYOUT) || !f16_fields ? scale_bytes(LAYOUT) : 0;
    const uint64_t sign_flip = int8_activations && job->q8_is_unsigned ? 0x8080808080808080 : 0;
    if (is_interleaved(LAYOUT, int8_activations, job->interleaves_k_quants)) {
        pack_interleaved(GGUF_TYPE, bytes_per_256, LAYOUT, job, row, dst, column);
        return;
    }
    for (uint64_t b = 0, end = (uint64_t)job->weight->in_features / BLOCK; b < end;
         b++, dst += block_bytes(LAYOUT) * panel_columns) {
        unpacked_block block = {0};
        unpack_block(GGUF_TYPE, row + b / 8 * (size_t)bytes_per_256, bytes_per_256, job->grid, (int)(b % 8), &block);
        /* The fp16 fields are in the super-block's header if there is one, and otherwise in every block. */
        if (!super_scale_bytes(LAYOUT) || b % 8 == 0) {
            for (int i = 0; i < f16_fields; i++)
                ((uint16_t *)dst)[i * panel_columns + column] = i ? block.min : block.scale;
            dst += super_scale_bytes(LAYOUT) * panel_columns;
        }
        for (int i = 0; i < byte_fields; i++)
            dst[i * panel_columns + column] = (char)block.sub_scales[i];
        if (LAYOUT == FORMAT_Q8_0)
            EACH_WORD(i)
                block.quants[i] ^= sign_flip;
        uint32_t *words = (uint32_t *)(dst + scale_bytes(LAYOUT) * panel_columns) + column;
        if (int8_activations)
            pack_quants(LAYOUT, /*INT8=*/1, &block, words, panel_columns);
        else
            pack_quants(LAYOUT, /*INT8=*/0, &block, words, panel_columns);
    }
}

/* Define pack_Q8_0, pack_Q4_0 and so on, each a specialisation of `pack_blocks`. */
#define DEFINE_PACKER(name, type_id, format, bytes_per_256)                                                            \
    static void pack_##name(const pack_job *job, const uint8_t *row, char *panel, int column)                          \
    {                                                                                                                  \
        pack_blocks(type_id, bytes_per_256, layout_of(FORMAT_##format), job, row, panel, column);                      \
    }
GGUF_QUANT_TYPES(DEFINE_PACKER)
static void pack_16_bit_fields(const pack_job *job, const uint8_t *row, char *panel, int column)
{
    pack_floats(/*field_bytes=*/2, job, row, panel, column);
}
static void pack_32_bit_fields(const pack_job *job, const uint8_t *row, char *panel, int column)
{
    pack_floats(/*field_bytes=*/4, job, row, panel, column);
}

/* The table `packers` gives the function and the packed format for each ggml_type number. */
#define LIST_PACKER(name, type_id, format, bytes_per_256) [type_id] = {pack_##name, FORMAT_##format},
static const struct {
    void (*pack_row)(const pack_job *, const uint8_t *row, char *panel, int column);
    int format;
} packers[] = {[GGUF_F32] = {pack_32_bit_fields, FORMAT_F32},
               [GGUF_F16] = {pack_16_bit_fields, FORMAT_F16},
               [GGUF_BF16] = {pack_32_bit_fields, FORMAT_BF16},
               GGUF_QUANT_TYPES(LIST_PACKER)};

/* Pack one thread's share of the rows. */
static void pack_share(void *context, int thread_index, int thread_count)
{
    const pack_job *job = context;
    const matrix *weight = job->weight;
    for (int64_t i = weight->out_features * thread_index / thread_count;
         i < weight->out_features * (thread_index + 1) / thread_count; i++) {
        const int column = (int)(i % job->panel_columns);
        char *panel = (char *)weight->panels + (i - column) * weight->column_bytes;
        packers[job->gguf_type].pack_row(job, job->rows + (size_t)i * job->row_bytes, panel, column);
    }
}

/* Return the packed size of a matrix, or 0 if its GGUF type is not supported. */
EXPORT int64_t dspark_step_matrix_bytes(int gguf_type, int64_t out_features, int64_t in_features)
{
    if ((size_t)gguf_type >= sizeof packers / sizeof *packers || !packers[gguf_type].pack_row)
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
    dspark_threadpool_run(pack_share,
                          &(pack_job){weight, rows, grid, row_bytes, gguf_type, kernels->panel_columns,
                                      kernels->interleaves_k_quants, kernels->q8_is_unsigned},
                          threads);
}
