/* The matmul micro-kernel for fp32, fp16 and bf16 weights, with fp32 activations. It multiplies one tile of rows with
 * one panel (see weight_layout.h). Attention uses it too, with keys or values as the weights.
 *
 * Parameters in capitals are constants after inlining. Each output is summed in the order of the inputs, so a row's
 * result is bit-identical with any other rows.
 *
 * A *tile* is up to TILE_ROWS rows (tokens) that are multiplied at once. A *panel* is PANEL_COLUMNS columns (output
 * features), interleaved with one per SIMD lane.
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

/* Load one input's weights for vector `v` of a panel, as fp32. Only bf16, stored in pairs, uses `index_in_pair`. */
INLINE vec_f32 load_float_weights(const int FORMAT, const char *src, int index_in_pair, int v)
{
    if (FORMAT == FORMAT_BF16) {
        const vec_i32 pair = (vec_i32)load(src + 4 * v * LANES);
        return (vec_f32)(index_in_pair ? pair & (int32_t)0xffff0000 : pair << 16);
    }
    src += element_size(FORMAT) * v * LANES;
    return FORMAT == FORMAT_F32 ? load(src) : FORMAT == FORMAT_F16 ? load_f16(src) : load_i8_as_f32(src);
}

#ifdef NEON_VECTORS
/* Compute sum += w * x[lane]. From the intrinsic, GCC 12 makes a broadcast and a full multiplication. */
#define FMADD_BY_LANE(sum, w, x, lane)                                                                                 \
    __asm__ volatile("fmla %0.4s, %1.4s, %2.s[" #lane "]" : "+w"(sum) : "w"(w), "w"(x))

/* Add the products of four inputs to `acc`, with one load for each row. */
INLINE void accumulate_four_inputs(const int ROWS, const int FORMAT, const char *panel, const float *x,
                                   int64_t x_stride, output_tile acc)
{
    const int input_bytes = element_size(FORMAT) * PANEL_COLUMNS;
    vec_f32 w[4][2];
    prefetch(panel + PREFETCH_DISTANCE, 4 * input_bytes);
    UNROLLED for (int j = 0; j < 4; j++) {
        const int index_in_pair = FORMAT == FORMAT_BF16 ? j % 2 : 0;
        EACH_VECTOR(v)
            w[j][v] = load_float_weights(FORMAT, panel + (j - index_in_pair) * input_bytes, index_in_pair, v);
    }
    EACH_ROW(r, ROWS) {
        const vec_f32 inputs = load(x + r * x_stride);
        EACH_VECTOR(v) {
            vec_f32 sum = acc[r][v];
            FMADD_BY_LANE(sum, w[0][v], inputs, 0);
            FMADD_BY_LANE(sum, w[1][v], inputs, 1);
            FMADD_BY_LANE(sum, w[2][v], inputs, 2);
            FMADD_BY_LANE(sum, w[3][v], inputs, 3);
            acc[r][v] = sum;
        }
    }
}
#endif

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
    int64_t i = 0;
#ifdef NEON_VECTORS
    for (; i + 4 <= in_features; i += 4, panel += 4 / inputs_per_step * step_bytes)
        accumulate_four_inputs(ROWS, FORMAT, panel, x + i, x_stride, acc);
#endif
    for (; i < in_features; i += inputs_per_step, panel += step_bytes) {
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
