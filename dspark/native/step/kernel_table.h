/* Includes all kernels and defines their `kernel_table`. Each file in isa/ compiles this once for its instruction set,
 * under its own KERNEL_TABLE_NAME, and step.c chooses among the tables at run time.
 */
#ifndef DSPARK_STEP_KERNEL_TABLE_H
#define DSPARK_STEP_KERNEL_TABLE_H

#include "encoder.h"
#include "forward.h"
#include "matmul/dequantize.h"
#include "matmul/row_major_matmul.h"
#include "simd/simd.h"
#include "single_ops.h"
#include "step.h"

const kernel_table KERNEL_TABLE_NAME = {
    .forward = run_pass,
    .encode = run_encoder,
    .matmul = run_matmul,
    .dequantize_column = dequantize_column,
    .row_major_matmul = run_row_major_matmul,
    .sum_experts = run_experts,
    .panel_columns = PANEL_COLUMNS,
    .dot_instruction = DOT_INSTRUCTION,
};

#endif
