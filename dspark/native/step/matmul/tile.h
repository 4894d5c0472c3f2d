/* The result type of the matmul micro-kernels, and the macros that specialise a kernel for its number of rows.
 *
 * A *tile* is up to TILE_ROWS rows (tokens) that are multiplied with one panel of weights at once. A kernel's first
 * parameter is that number as a constant, so that its accumulators can live in registers.
 */
#ifndef DSPARK_STEP_MATMUL_TILE_H
#define DSPARK_STEP_MATMUL_TILE_H

#include "../simd/simd.h"

/* The product of a tile and a panel. Element [r][v] holds row r's LANES outputs from column v * LANES on. */
typedef vec_f32 output_tile[TILE_ROWS][2];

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

/* These two macros have fewer specialisations, and round `row_count` up, which shortens the build at installation. A
 * tile of quantised activations always has memory for TILE_ROWS rows, and the results of the extra rows are ignored. */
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

#endif
