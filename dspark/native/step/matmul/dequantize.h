/* Reads one column of a packed matrix back as fp32, like ggml's get_rows. This is the embedding lookup, so a tied
 * embedding and LM head need only one packed copy.
 */
#ifndef DSPARK_STEP_MATMUL_DEQUANTIZE_H
#define DSPARK_STEP_MATMUL_DEQUANTIZE_H

#include "../common.h"
#include "../simd/simd.h"
#include "../step.h"
#include "decode_weights.h"
#include "gemm_float.h"
#include "interleaved_k_quants.h"
#include "weight_layout.h"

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
        for (int64_t i = 0; i < weight->in_features; i++) {
            const int64_t field_start = layout == FORMAT_BF16 ? i & ~1 : i;
            const char *field = panel + field_start * element_size(layout) * PANEL_COLUMNS;
            out[i] = load_float_weights(layout, field, i % 2, v)[lane];
        }
        return;
    }
#if INTERLEAVE_K_QUANTS
    if (is_interleaved(layout, is_int8, INTERLEAVE_K_QUANTS)) {
        dequantize_interleaved_column(layout, panel, v, lane, weight->in_features, out);
        return;
    }
#endif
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
            const int32_t quants = decode_group(layout, is_int8, lookup_table, panel, group, v)[lane] ^ sign_flip;
            load_block_scales(layout, super_block, panel, group * group_size(is_int8) / 16, v, &scale, &min);
            for (int i = 0; i < group_size(is_int8); i++) {
                const int quant = is_int8 ? (int8_t)(quants >> 8 * i) : (int16_t)(quants >> 16 * i);
                *out++ = (float)(quant - zero_point(layout)) * (unit * scale[lane]) + min[lane];
            }
        }
    }
}

#endif
