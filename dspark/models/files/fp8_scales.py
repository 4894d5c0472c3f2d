"""Relates the scales of an FP8 matrix to its weights, and chooses the 16-bit format that their products are kept in.

A scale for the whole tensor, one for each row and one for each block are all a grid of blocks here.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from gguf import GGMLQuantizationType as Kind

from dspark.models.families.quantization_config import MIN_BLOCK_COLUMNS

_MAX_FP8 = 448.0
_MAX_FP16 = 65504.0
_MIN_BOUND_FOR_FP16 = 2.0**-12
"""The bound on a matrix's weights below which most are subnormal in fp16, and keep fewer bits than in bf16."""


@dataclass(frozen=True, slots=True)
class ScaleGrid:
    """The scales of a matrix's blocks. The last block of each axis may reach beyond the matrix."""

    scales: np.ndarray
    """The scales in fp32, as [blocks along the rows, blocks along the columns]."""
    block_rows: int
    block_columns: int

    @classmethod
    def fit(cls, scales: np.ndarray, rows: int, columns: int) -> ScaleGrid | None:
        """Return the grid that scales of this shape make over a matrix, or None if they make none."""
        if scales.size == 1:
            return cls(scales.reshape(1, 1), rows, columns)
        if scales.shape[0] == scales.size == rows:
            return cls(scales.reshape(rows, 1), 1, columns)
        if scales.ndim == 4 and scales.shape[1::2] == (1, 1):  # ModelOpt keeps the axes that it has reduced
            scales = scales[:, 0, :, 0]
        if scales.ndim != 2 or not scales.size:
            return None
        block_rows = _find_block_size(rows, scales.shape[0])
        block_columns = _find_block_size(columns, scales.shape[1])
        if block_rows is None or block_columns is None or block_columns < min(MIN_BLOCK_COLUMNS, columns):
            return None
        return cls(scales, block_rows, block_columns)

    def expand(self, rows: range, columns: int) -> np.ndarray:
        """Return the scale of each weight in some rows, as an array that broadcasts to [rows, columns]."""
        scales: np.ndarray = self.scales[np.arange(rows.start, rows.stop) // self.block_rows]
        if scales.shape[1] == 1:
            return scales
        return scales.repeat(self.block_columns, axis=1)[:, :columns]

    def choose_16_bit_format(self) -> Kind:
        """Return fp16, which has three more bits than bf16, unless the weights may lie outside its range."""
        bound = _MAX_FP8 * float(self.scales.max())
        is_outside = bound > _MAX_FP16 or 0 < bound < _MIN_BOUND_FOR_FP16
        return Kind.BF16 if is_outside else Kind.F16


def _find_block_size(length: int, block_count: int) -> int | None:
    """Return the power of two that divides an axis into so many blocks, of which the last may be short.

    For two or more blocks at most one power of two does so. That is why no config is needed here, and why
    `families.quantization_config` refuses blocks of any other size.
    """
    size = 1 << (math.ceil(length / block_count) - 1).bit_length()
    return size if math.ceil(length / size) == block_count else None
