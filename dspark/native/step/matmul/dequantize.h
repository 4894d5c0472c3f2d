/* Reads one column of a packed matrix back as fp32, like ggml's get_rows. This is the embedding lookup, so a tied
 * embedding and LM head need only one packed copy.
 *
 * A *panel* is PANEL_COLUMNS columns (output features), interleaved with one per SIMD lane. A *group* is the two or
 * four consecutive inputs whose quantised weights (*quants*) fill one lane.
 */
#ifndef DSPARK_STEP_MATMUL_DEQUANTIZE_H
#define DSPARK_STEP_MATMUL_DEQUANTIZE_H

#include "../common.h"
#include "../simd/simd.h"
#include "../step.h"
#include "decode_weights.h"
#include "gemm_float.h"
#include "k_quant_sums.h"
#include "weight_layout.h"

/* Return the group and the lane in which a column's group is stored. Only the layout for ARM's SMMLA moves them. */
INLINE int stored_group(int group, int lane) { return DOT_INSTRUCTION == DOT_SMMLA ? (group & ~1) + lane / 2 : group; }
INLINE int stored_lane(int group, int lane) { return DOT_INSTRUCTION == DOT_SMMLA ? lane % 2 * 2 + group % 2 : lane; }

/* Dequantise the column in `lane` of vector `v`, from a Q4_K or Q6_K panel that is packed for int8 activations. */
static void dequantize_k_quant_column(int layout, const char *super_block, int v, int lane, int64_t in_features,
                                      float *out)
{
    const int block_stride = block_bytes(layout) * PANEL_COLUMNS;
    const int is_q4_k = layout == FORMAT_Q4_K;
    const int sub_block_size = is_q4_k ? BLOCK : BLOCK / 2;
    const int stored_zero_point = is_neon(DOT_INSTRUCTION) ? 0 : zero_point(layout);
    for (; in_features > 0; in_features -= SUPER_BLOCK, out += SUPER_BLOCK,
                            super_block += column_bytes(layout, SUPER_BLOCK) * PANEL_COLUMNS) {
        const float scale = load_f16(super_block + 2 * v * LANES)[lane];
        const float min = is_q4_k ? load_f16(super_block + 2 * (PANEL_COLUMNS + v * LANES))[lane] : 0;
        for (int first_input = 0; first_input < SUPER_BLOCK; first_input += 2 * sub_block_size) {
            const char *pair =
                super_block + super_scale_bytes(layout) * PANEL_COLUMNS + first_input / BLOCK * block_stride;
            const int8_t *sub_scales = (const int8_t *)pair + 2 * (v * LANES + lane);
            for (int group = 0; group < sub_block_size / 2; group++) {
                const vec_i32 quants =
                    load_k_quant_group(layout, pair + group / 8 * block_stride, stored_group(group % 8, lane), v);
                for (int i = 0; i < 4; i++) {
                    /* For PMADDUBSW, a group has two inputs of each sub-block of the pair. */
                    const int input =
                        DOT_INSTRUCTION == DOT_PMADDUBSW ? i / 2 * sub_block_size + 2 * group + i % 2 : 4 * group + i;
                    const int sub_block = input < sub_block_size ? 0 : 1;
                    const int quant = (int8_t)(quants[stored_lane(group, lane)] >> 8 * i) - stored_zero_point;
                    const float offset = is_q4_k ? min * -(float)sub_scales[block_stride + sub_block] : 0;
                    out[first_input + input] = (float)quant * (scale * sub_scales[sub_block]) + offset;
                }
            }
        }
    }
}

/* Write the `in_features` weights of one output feature to `out`. It decodes whole vectors, and keeps one lane. */
static void dequantize_column(const matrix *weight, int64_t column, float *out)
{
    const int layout = layout_of(weight->format);
    const int is_int8 = has_int8_order(weight->int8_activations, DOT_INSTRUCTION);
    const int v = column % PANEL_COLUMNS / LANES;
    const int lane = column % LANES;
    const char *panel = panel_at(weight, column - column % PANEL_COLUMNS);
    const char *super_block = panel;
    if (is_float(layout)) {
        for (int64_t i = 0; i < weight->in_features; i++) {
            const int64_t field_start = layout == FORMAT_BF16 ? i & ~1 : i;
            const char *field = panel + field_start * element_size(layout) * PANEL_COLUMNS;
            out[i] = load_float_weights(layout, field, i % 2, v)[lane];
        }
        return;
    }
    if (has_integer_scales(layout, weight->int8_activations)) {
        dequantize_k_quant_column(layout, panel, v, lane, weight->in_features, out);
        return;
    }
    const vec_i32 lookup_table = load_codebook(layout, /*INT8=*/0, weight->format);
    /* Flipping the top bit of each byte removes the offset of unsigned Q8_0. */
    const int32_t sign_flip = layout == FORMAT_Q8_0 && HAS_UNSIGNED_OFFSET(layout, is_int8) ? (int32_t)0x80808080 : 0;
    const float unit = (has_codebook(layout) ? codebooks[weight->format].unit : 1) *
                       (weight->output_scales ? weight->output_scales[column / BLOCK] : 1);
    for (int64_t b = 0; b < weight->in_features / BLOCK; b++, panel += block_bytes(layout) * PANEL_COLUMNS) {
        if (super_scale_bytes(layout) && b % blocks_per_header(layout) == 0) {
            super_block = panel;
            panel += super_scale_bytes(layout) * PANEL_COLUMNS;
        }
        for (int group = 0; group < BLOCK / group_size(is_int8); group++) {
            vec_f32 scale, min;
            const vec_i32 decoded = decode_group(layout, is_int8, lookup_table, panel, stored_group(group, lane), v);
            const int32_t quants = decoded[stored_lane(group, lane)] ^ sign_flip;
            load_block_scales(layout, super_block, panel, group * group_size(is_int8) / 16, v, &scale, &min);
            for (int i = 0; i < group_size(is_int8); i++) {
                const int quant = is_int8 ? (int8_t)(quants >> 8 * i) : (int16_t)(quants >> 16 * i);
                *out++ = (float)(quant - zero_point(layout)) * (unit * scale[lane]) + min[lane];
            }
        }
    }
}

#endif
