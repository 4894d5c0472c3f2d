"""Matmuls with *coded* matrices, which stay in their checkpoint's number format: block-scaled FP8, FP4 or bf16.

DeepSeek-V4's drafter is stored in these formats. A matrix is a numpy array of its stored bytes, [out, bytes of a row].
It may be memory-mapped, and may be a slice of rows or columns that begins at the boundary of a scale's block.

On a CPU, dspark's C kernels multiply FP8 and bf16 with fp32 activations if the input width is a multiple of 128.
Otherwise, or without the compiled library, torch does. FP4 experts are repacked at load for the C kernels. Their
activations have 8 bits with `--dtype packed`, else 16.
"""
