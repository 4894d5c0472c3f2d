/* A multithreaded matmul of fp32 activations with FP8 (E4M3) or bf16 weights that are not packed. The torch engine uses
 * it for DeepSeek-V4's drafter.
 *
 * Unlike in the other kernels, SIMD lanes run along the inputs. So the weights are read straight from the mapped file,
 * and need no second copy. They are converted to fp32 exactly, except that FP8's two NaNs count as +-480, and a scale
 * of 2^-127 as zero.
 *
 * Each output has eight partial sums, each over every eighth input. A vector of 4, 8 or 16 lanes holds half of an
 * output's partial sums, all of them, or those of two outputs. So a row's result is bit-identical with any vector
 * width, any other rows and any number of threads.
 */
#ifndef DSPARK_STEP_MATMUL_ROW_MAJOR_MATMUL_H
#define DSPARK_STEP_MATMUL_ROW_MAJOR_MATMUL_H

#include <stdatomic.h>

#include "../common.h"
#include "../simd/simd.h"
#include "../step.h"
#include "../threads/threadpool.h"
#include "tile.h"

/* A *band* of outputs is multiplied with one chunk of the inputs at a time, so that the chunk stays in the L1 cache. */
#define BAND_OUTPUTS 8
#define CHUNK_INPUTS 1024
#define PARTIAL_SUMS 8
/* The vectors that hold the partial sums of a band, output after output. */
#define BAND_VECTORS (BAND_OUTPUTS * PARTIAL_SUMS / LANES)

typedef struct {
    const row_major_matmul_args *args;
    int64_t outputs_per_claim;
    _Atomic int64_t next_output; /* the first output that no thread has claimed */
} row_major_job;

/* Return how many outputs a thread claims at once. With about eight claims each, a slow thread causes little delay. */
INLINE int64_t claim_size(const openmp_threads *openmp, int64_t count, int64_t multiple)
{
    return round_up(count / (8 * openmp->threads) + 1, multiple);
}

/* Load 2 * LANES of the 64 FP8 weights from `first_input` on, sign-extended, for dst[j][v] in `fp8_to_f16`. */
INLINE vec_u16 load_fp8(const uint8_t *const weight_rows[], int64_t first_input, int j, int v)
{
#if LANES > PARTIAL_SUMS
    /* A vector takes eight weights of each of two outputs, and pairing them is cheapest while they are bytes. */
    uint64_t __attribute__((vector_size(32))) a, b, paired;
    memcpy(&a, weight_rows[j & ~1] + first_input + j % 2 * sizeof a, sizeof a);
    memcpy(&b, weight_rows[j | 1] + first_input + j % 2 * sizeof b, sizeof b);
    paired = v ? SHUFFLE(__typeof__(a), a, b, 1, 5, 3, 7) : SHUFFLE(__typeof__(a), a, b, 0, 4, 2, 6);
    return load_i8_as_i16(&paired);
#else
    return load_i8_as_i16(weight_rows[j] + first_input + 2 * LANES * v);
#endif
}

/* Move the bit fields of 64 FP8 weights per output into fp16 numbers, which then have 1/256 of their values.
 *
 * The result is forced into memory. Converting fp16 from there is free beside the multiplications, while converting it
 * from a register would take a quarter of their time. */
INLINE void fp8_to_f16(const int output_count, const uint8_t *const weight_rows[], int64_t first_input,
                       vec_u16 dst[BAND_OUTPUTS][32 / LANES])
{
    UNROLLED for (int j = 0; j < output_count; j++) {
        UNROLLED for (int v = 0; v < 32 / LANES; v++)
            /* The shift leaves the extended sign in bits 15 and 14, and the mask clears bit 14. */
            dst[j][v] = load_fp8(weight_rows, first_input, j, v) << 7 & 0xbfff;
    }
    __asm__("" : "+m"(*(char (*)[BAND_OUTPUTS * 128]) dst));
}

/* Load the weights for accumulator `j` from the result of `fp8_to_f16`, starting at its `input`. */
INLINE vec_f32 load_weights_f16(vec_u16 weights[BAND_OUTPUTS][32 / LANES], int j, int input)
{
#if LANES > PARTIAL_SUMS
    return load_f16((const char *)&weights[2 * j + input / 32][input / 8 % 2] + input / 16 % 2 * sizeof(half_vec_u16));
#else
    return load_f16((const char *)weights[j * LANES / PARTIAL_SUMS] + 2 * (input + j * LANES % PARTIAL_SUMS));
#endif
}

/* Load the weights for accumulator `j` from rows of bf16, starting at `input`. */
INLINE vec_f32 load_weights_bf16(const uint8_t *const weight_rows[], int j, int64_t input)
{
#if LANES > PARTIAL_SUMS
    const half_vec_u16 both = load_two_eights(weight_rows[2 * j] + 2 * input, weight_rows[2 * j + 1] + 2 * input);
    return load_bf16(&both);
#else
    return load_bf16(weight_rows[j * LANES / PARTIAL_SUMS] + 2 * (input + j * LANES % PARTIAL_SUMS));
#endif
}

/* Load the inputs for accumulator `j`: all eight at `x`, or half of them if a vector has four lanes. */
INLINE vec_f32 load_inputs(const float *x, int j)
{
#if LANES > PARTIAL_SUMS
    (void)j;
    return load_eight_twice(x);
#else
    return load(x + j * LANES % PARTIAL_SUMS);
#endif
}

/* Return the scale of the square block that holds this weight, times 256, by which `fp8_to_f16` has divided. */
INLINE vec_f32 load_fp8_scale(const uint64_t scale_block, const row_major_matrix *weight, uint64_t output,
                              uint64_t input)
{
    const int32_t exponent = weight->scales[output / scale_block * weight->scale_stride + input / scale_block];
    return (vec_f32)((vec_i32){0} + (exponent << 23)) * 256.0f;
}

/* Add the products of one band with ROWS rows, over the inputs [input_begin, input_end), to totals[row].
 *
 * SCALE_BLOCK is the matrix's `scale_block` as a constant, so 0 means bf16. The scale of a large block is applied to
 * its sums, and that of a small block to its weights. */
INLINE void gemm_row_major(const int ROWS, const int SCALE_BLOCK, const row_major_matmul_args *args, const float *x,
                           int64_t first_output, int64_t input_begin, int64_t input_end,
                           vec_f32 totals[TILE_ROWS][BAND_VECTORS])
{
    /* This gives enough accumulators to keep the FMA units busy, and no more than there are registers. */
    const int vectors_at_once = ROWS <= 2 ? 4 : 2;
    const int outputs_at_once = vectors_at_once * LANES / PARTIAL_SUMS;
    const int weight_bytes = SCALE_BLOCK ? 1 : 2;
    const row_major_matrix *weight = &args->weight;
    const int64_t in_features = args->in_features;
    const int64_t inputs_per_sum = SCALE_BLOCK == FP8_LARGE_BLOCK ? FP8_LARGE_BLOCK : input_end - input_begin;
    /* The next band is prefetched in address order while this one is computed. */
    const uint8_t *next_band =
        weight->data + (first_output + BAND_OUTPUTS) * weight->stride + input_begin * weight_bytes * BAND_OUTPUTS;
    for (int o = 0; o < BAND_OUTPUTS; o += outputs_at_once) {
        const uint8_t *weight_rows[BAND_OUTPUTS];
        UNROLLED for (int j = 0; j < outputs_at_once; j++)
            weight_rows[j] = weight->data + min_i64(first_output + o + j, args->out_features - 1) * weight->stride;
        for (int64_t start = input_begin; start < input_end; start += inputs_per_sum) {
            vec_f32 acc[4][TILE_ROWS];
            UNROLLED for (int j = 0; j < vectors_at_once; j++)
                EACH_ROW(r, ROWS)
                    acc[j][r] = (vec_f32){0};
            /* Each iteration consumes one cache line of weights for each output. */
            for (int64_t line_start = start; line_start < start + inputs_per_sum;
                 line_start += CACHE_LINE_BYTES / weight_bytes) {
                UNROLLED for (int j = 0; j < outputs_at_once; j++, next_band += CACHE_LINE_BYTES)
                    __builtin_prefetch(next_band);
                vec_u16 f16_weights[BAND_OUTPUTS][32 / LANES];
                vec_f32 small_block_scales[2];
                UNROLLED for (int block = 0; block < 2; block++)
                    small_block_scales[block] =
                        SCALE_BLOCK == BLOCK ? load_fp8_scale(BLOCK, weight, first_output, line_start + block * BLOCK)
                                             : broadcast(1.0f);
                if (SCALE_BLOCK)
                    fp8_to_f16(outputs_at_once, weight_rows, line_start, f16_weights);
                UNROLLED for (int step = 0; step < CACHE_LINE_BYTES / weight_bytes; step += PARTIAL_SUMS) {
                    const int64_t i = line_start + step;
                    vec_f32 weights[4];
                    UNROLLED for (int j = 0; j < vectors_at_once; j++)
                        weights[j] =
                            SCALE_BLOCK ? load_weights_f16(f16_weights, j, step) : load_weights_bf16(weight_rows, j, i);
                    UNROLLED for (int j = 0; j < vectors_at_once; j++)
                        if (SCALE_BLOCK == BLOCK)
                            weights[j] *= small_block_scales[step / BLOCK];
                    EACH_ROW(r, ROWS) {
                        vec_f32 value;
                        UNROLLED for (int j = 0; j < vectors_at_once; j++) {
                            if (j == 0 || LANES < PARTIAL_SUMS) {
                                value = load_inputs(x + r * in_features + i, j);
                                PIN_REGISTER(value);
                            }
                            acc[j][r] = fmadd(weights[j], value, acc[j][r]);
                        }
                    }
                }
            }
            const vec_f32 scale = SCALE_BLOCK == FP8_LARGE_BLOCK
                                      ? load_fp8_scale(FP8_LARGE_BLOCK, weight, first_output, start)
                                      : broadcast(1.0f);
            UNROLLED for (int j = 0; j < vectors_at_once; j++)
                EACH_ROW(r, ROWS) {
                    vec_f32 *total = &totals[r][o * PARTIAL_SUMS / LANES + j];
                    *total = fmadd(acc[j][r], scale, *total);
                }
        }
    }
}

/* Add up the eight partial sums of one output of a band. */
INLINE float sum_of_output(const vec_f32 totals[BAND_VECTORS], int output)
{
    float __attribute__((vector_size(16))) halves[2];
    memcpy(halves, (const char *)totals + output * sizeof halves, sizeof halves);
    halves[0] += halves[1];
    return (halves[0][0] + halves[0][2]) + (halves[0][1] + halves[0][3]);
}

/* Compute one band of outputs for one tile of rows, and store it in `y`. */
static void multiply_band(const row_major_matmul_args *args, int64_t first_output, int64_t row, int row_count)
{
    vec_f32 totals[TILE_ROWS][BAND_VECTORS];
    const float *x = args->x + row * args->in_features;
    for (int r = 0; r < row_count; r++) {
        UNROLLED for (int j = 0; j < BAND_VECTORS; j++)
            totals[r][j] = (vec_f32){0};
    }
    for (int64_t input_begin = 0; input_begin < args->in_features; input_begin += CHUNK_INPUTS) {
        const int64_t input_end = min_i64(input_begin + CHUNK_INPUTS, args->in_features);
        if (args->weight.scale_block == FP8_LARGE_BLOCK) {
            DISPATCH_ROWS(row_count, gemm_row_major, FP8_LARGE_BLOCK, args, x, first_output, input_begin, input_end,
                          totals)
        } else if (args->weight.scale_block) {
            DISPATCH_ROWS(row_count, gemm_row_major, BLOCK, args, x, first_output, input_begin, input_end, totals)
        } else {
            DISPATCH_ROWS(row_count, gemm_row_major, /*SCALE_BLOCK=*/0, args, x, first_output, input_begin, input_end,
                          totals)
        }
    }
    for (int r = 0; r < row_count; r++)
        for (int o = 0; o < min_i64(BAND_OUTPUTS, args->out_features - first_output); o++)
            args->y[(row + r) * args->out_features + first_output + o] = sum_of_output(totals[r], o);
}

/* Claim and compute bands until none is left. Every thread runs this. The rows are cut into tiles of even size. */
static void multiply_claimed_bands(void *context)
{
    row_major_job *job = context;
    const row_major_matmul_args *args = job->args;
    const int64_t tiles = ceil_div(args->rows, TILE_ROWS);
    const int64_t rows_per_tile = ceil_div(args->rows, tiles);
    for (int64_t start; (start = atomic_fetch_add(&job->next_output, job->outputs_per_claim)) < args->out_features;)
        for (int64_t first_output = start; first_output < min_i64(start + job->outputs_per_claim, args->out_features);
             first_output += BAND_OUTPUTS)
            for (int64_t row = 0; row < args->rows; row += rows_per_tile)
                multiply_band(args, first_output, row, (int)min_i64(rows_per_tile, args->rows - row));
}

static void run_row_major_matmul(const row_major_matmul_args *args, const openmp_threads *openmp)
{
    if (args->rows)
        dspark_openmp_run(openmp, multiply_claimed_bands,
                          &(row_major_job){args, claim_size(openmp, args->out_features, BAND_OUTPUTS), 0});
}

#endif
