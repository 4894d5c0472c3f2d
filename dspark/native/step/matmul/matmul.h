/* Instantiates the matmul micro-kernels for every weight layout, and picks one at run time in `matmul_tile`.
 *
 * One call multiplies a tile of up to TILE_ROWS tokens with a panel of PANEL_COLUMNS output features, on one thread.
 * `matmul_tiles` does that for many tiles. stages/parallel_matmul.h and the layers loop over the panels.
 */
#ifndef DSPARK_STEP_MATMUL_MATMUL_H
#define DSPARK_STEP_MATMUL_MATMUL_H

#include "../common.h"
#include "../simd/simd.h"
#include "../step.h"
#include "activations.h"
#include "decode_weights.h"
#include "gemm_float.h"
#include "gemm_quantized.h"
#include "gemm_strips.h"
#include "gemm_ternary.h"
#include "tile.h"
#include "weight_layout.h"

typedef void quantized_kernel(int row_count, const char *panel, const char *x_tile, int64_t block_count, output_tile y,
                              int64_t format, const super_block_scales *super_scales);
typedef void float_kernel(int row_count, const char *panel, const float *x, int64_t stride, int64_t in_features,
                          output_tile y);

/* Each layout gets an int16 and an int8 kernel, as X(layout, INT8, dispatch macro). Less common layouts are specialised
 * for fewer row counts, to save compile time. Low-bit weights are seldom worth int16 activations. MXFP4 gets every row
 * count, because it is common in large MoE models, where verifying five rows would cost as much as a full tile. */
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
    X(MXFP4, 0, DISPATCH_1_OR_FULL)                                                                                    \
    X(MXFP4, 1, DISPATCH_ROWS)                                                                                         \
    LOW_BIT_LAYOUT(X, IQ4_NL)                                                                                          \
    LOW_BIT_LAYOUT(X, IQ4_XS)                                                                                          \
    LOW_BIT_LAYOUT(X, Q3_K)                                                                                            \
    LOW_BIT_LAYOUT(X, Q2_K)                                                                                            \
    RARE_LAYOUT(X, NVFP4)                                                                                              \
    RARE_LAYOUT(X, TQ)
/* These layouts also have the prefill kernel of gemm_strips.h. Q4_1 would gain nothing from it. */
#ifdef HAS_STRIP_KERNELS
#define STRIP_KERNELS(X)                                                                                               \
    X(Q8_0)                                                                                                            \
    X(Q4_0)                                                                                                            \
    X(Q5_1)                                                                                                            \
    X(Q4_K)                                                                                                            \
    X(Q5_K)                                                                                                            \
    X(Q6_K)                                                                                                            \
    X(MXFP4)                                                                                                           \
    X(IQ4_NL)                                                                                                          \
    X(IQ4_XS)
#else
#define STRIP_KERNELS(X)
#endif
#define FLOAT_KERNELS(X)                                                                                               \
    X(F32)                                                                                                             \
    X(F16)                                                                                                             \
    X(BF16)

INLINE void scale_tile(output_tile y, int row_count, float factor)
{
    for (int r = 0; r < row_count; r++)
        EACH_VECTOR(v)
            y[r][v] *= factor;
}

/* This defines, for example, gemm_Q4_K_1 for int8 activations. `format` selects among the layout's codebooks. */
#define DEFINE_QUANTIZED_KERNEL(name, INT8, DISPATCH)                                                                  \
    static void gemm_##name##_##INT8(int row_count, const char *panel, const char *x_tile, int64_t block_count,        \
                                     output_tile y, int64_t format, const super_block_scales *super_scales)            \
    {                                                                                                                  \
        const vec_i32 lookup_table = load_codebook(FORMAT_##name, INT8, format);                                       \
        DISPATCH(row_count, gemm_quantized, FORMAT_##name, INT8, panel, x_tile, block_count, y, lookup_table,          \
                 super_scales)                                                                                         \
        if (has_codebook(FORMAT_##name))                                                                               \
            scale_tile(y, row_count, codebooks[format].unit);                                                          \
    }
#define DEFINE_STRIP_KERNEL(name)                                                                                      \
    static void multiply_strip_##name(const strip_operands *operands, int64_t format, output_tile *y)                  \
    {                                                                                                                  \
        multiply_strip(FORMAT_##name, load_codebook(FORMAT_##name, /*INT8=*/1, format), operands, y);                  \
    }
#define DEFINE_TERNARY_KERNEL(INT8)                                                                                    \
    static void gemm_ternary_##INT8(int row_count, const char *panel, const char *x_tile, int64_t block_count,         \
                                    output_tile y, int64_t format, const super_block_scales *super_scales)             \
    {                                                                                                                  \
        (void)super_scales;                                                                                            \
        DISPATCH_ROWS(row_count, gemm_ternary, INT8, panel, x_tile, block_count, blocks_per_header(format), y)         \
    }
#define DEFINE_FLOAT_KERNEL(name)                                                                                      \
    static void gemm_##name(int row_count, const char *panel, const float *x, int64_t stride, int64_t in_features,     \
                            output_tile y)                                                                             \
    {                                                                                                                  \
        DISPATCH_ROWS(row_count, gemm_float, FORMAT_##name, /*ACCUMULATE=*/0, panel, x, stride, in_features, y)        \
    }
#define LIST_QUANTIZED_KERNEL(name, INT8, DISPATCH) [FORMAT_##name][INT8] = gemm_##name##_##INT8,
#define LIST_STRIP_KERNEL(name) [FORMAT_##name] = multiply_strip_##name,
#define LIST_FLOAT_KERNEL(name) [FORMAT_##name] = gemm_##name,

QUANTIZED_KERNELS(DEFINE_QUANTIZED_KERNEL)
STRIP_KERNELS(DEFINE_STRIP_KERNEL)
DEFINE_TERNARY_KERNEL(0)
DEFINE_TERNARY_KERNEL(1)
FLOAT_KERNELS(DEFINE_FLOAT_KERNEL)
static quantized_kernel *const quantized_kernels[FORMAT_COUNT][2] = {
    [FORMAT_Q2_G128] = {gemm_ternary_0, gemm_ternary_1},
    [FORMAT_Q2_G64] = {gemm_ternary_0, gemm_ternary_1},
    QUANTIZED_KERNELS(LIST_QUANTIZED_KERNEL)};
static strip_kernel *const strip_kernels[FORMAT_COUNT] = {[FORMAT_F32] = NULL, STRIP_KERNELS(LIST_STRIP_KERNEL)};
static float_kernel *const float_kernels[] = {FLOAT_KERNELS(LIST_FLOAT_KERNEL)};

/* Apply the tensor scale and the bias, if there are any, to a tile's PANEL_COLUMNS outputs from `column` on. */
INLINE void apply_output_scale_and_bias(const matrix *weight, int64_t column, int row_count, output_tile y)
{
    /* NVFP4 has a scale for a whole tensor, but a matrix may concatenate several tensors, such as experts. So it keeps
     * one scale for every BLOCK output features, and a panel lies within one such run. */
    if (weight->output_scales)
        scale_tile(y, row_count, weight->output_scales[column / BLOCK]);
    if (weight->bias)
        for (int r = 0; r < row_count; r++)
            EACH_VECTOR(v)
                y[r][v] += load(weight->bias + column + v * LANES);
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
    const char *panel = panel_at(weight, column);
    if (is_float(weight->format)) {
        float_kernels[weight->format](row_count, panel, x->values + row * stride, stride, weight->in_features, y);
    } else {
        quantized_kernel *const kernel = quantized_kernels[layout_of(weight->format)][int8_activations];
        const char *x_tile =
            x->quants[encoding] + row / TILE_ROWS * block_count * activation_block_bytes(int8_activations);
        kernel(row_count, panel, x_tile, block_count, y, weight->format, super_scales_at(x, row));
    }
    apply_output_scale_and_bias(weight, column, row_count, y);
}

/* With fewer tiles than this, the prefill kernel's unpacking of the weights costs more than it saves. */
#define MIN_STRIP_TILES 5

/* Return the kernel of gemm_strips.h for this many rows of a matrix, or NULL if each tile is computed on its own. */
INLINE strip_kernel *strip_kernel_for(const matrix *weight, int64_t row_count)
{
    const int may_use_strips = row_count >= MIN_STRIP_TILES * TILE_ROWS && weight->int8_activations;
    return may_use_strips ? strip_kernels[layout_of(weight->format)] : NULL;
}

/* Do the same as `matmul_tile` for all tiles of `rows`, each into its own element of `y`. */
INLINE void matmul_tiles(const matrix *weight, int64_t column, const activations *x, range rows, output_tile *y)
{
    strip_kernel *const kernel = strip_kernel_for(weight, rows.end - rows.begin);
    if (kernel) {
        const int64_t full_tiles = (rows.end - rows.begin) / TILE_ROWS;
        gemm_strips(kernel, weight, column, x, rows.begin, full_tiles, y);
        for (int64_t tile = 0; tile < full_tiles; tile++, rows.begin += TILE_ROWS, y++) {
            if (has_codebook(weight->format))
                scale_tile(*y, TILE_ROWS, codebooks[weight->format].unit);
            apply_output_scale_and_bias(weight, column, TILE_ROWS, *y);
        }
    }
    for (; rows.begin < rows.end; rows.begin += TILE_ROWS)
        matmul_tile(weight, column, x, rows.begin, (int)min_i64(TILE_ROWS, rows.end - rows.begin), *y++);
}

/* Return the two vectors of one row among consecutive tiles. */
INLINE const vec_f32 *row_of_tiles(output_tile *tiles, int64_t row) { return (const vec_f32 *)tiles + 2 * row; }

#endif
