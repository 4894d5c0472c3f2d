/* The matmul micro-kernel for fp32, fp16 and bf16 weights, with fp32 activations. It multiplies one tile of rows with
 * one panel (see weight_layout.h). Attention uses it too, with keys or values as the weights.
 *
 * Parameters in capitals are constants after inlining. Each output is summed in the order of the inputs, so a row's
 * bits do not depend on the other rows.
 */
#ifndef DSPARK_STEP_MATMUL_GEMM_FLOAT_H
#define DSPARK_STEP_MATMUL_GEMM_FLOAT_H

#include "../common.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../step.h"
#include "tile.h"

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

#endif
