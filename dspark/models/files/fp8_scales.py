"""Maps the scales of an FP8 matrix to its weights, and chooses fp16 or bf16 for the dequantised matrix.

Per-tensor, per-row and per-block scales are all represented as a grid of blocks.
"""

import math
from collections.abc import Iterable

import numpy as np
from gguf import GGMLQuantizationType as Kind
from msgspec import Struct

from dspark.models.families.quantization_config import BlockSize

_MAX_FP8 = 448.0
_MAX_FP16 = 65504.0
_FP16_UNDERFLOW_BOUND = 2.0**-12
"""If the scales allow no weight above this, most weights are subnormal in fp16, and keep fewer bits than in bf16."""


class ScaleGrid(Struct, frozen=True):
    """The scales of a matrix's blocks. The last block of each axis may reach beyond the matrix."""

    scales: np.ndarray
    """The scales in fp32, as [blocks along the rows, blocks along the columns]."""
    block_rows: int
    block_columns: int

    @classmethod
    def fit(cls, scales: np.ndarray, rows: int, columns: int, block_sizes: Iterable[BlockSize]) -> ScaleGrid | None:
        """Return the grid of these scales over a matrix of `rows` by `columns`, or None if their shape does not fit.

        Blocks must have one of `block_sizes`, which the config states, and exactly one of them must fit.
        """
        if scales.size == 1:
            return cls(scales.reshape(1, 1), rows, columns)
        if scales.shape[0] == scales.size == rows:
            return cls(scales.reshape(rows, 1), 1, columns)
        if scales.ndim == 4 and scales.shape[1::2] == (1, 1):  # ModelOpt keeps the axes that it has reduced
            scales = scales[:, 0, :, 0]
        fitting_sizes = {
            (min(block_rows, rows), min(block_columns, columns))
            for block_rows, block_columns in block_sizes
            if scales.shape == (math.ceil(rows / block_rows), math.ceil(columns / block_columns))
        }
        return cls(scales, *fitting_sizes.pop()) if len(fitting_sizes) == 1 else None

    def of_rows(self, rows: range) -> np.ndarray:
        """Return the scales of some rows, as [rows, blocks along the columns]."""
        scales: np.ndarray = self.scales[np.arange(rows.start, rows.stop) // self.block_rows]
        return scales

    def expand(self, rows: range, columns: int) -> np.ndarray:
        """Return the scale of each weight in some rows, as an array that broadcasts to [rows, columns]."""
        scales = self.of_rows(rows)
        if scales.shape[1] == 1:
            return scales
        return scales.repeat(self.block_columns, axis=1)[:, :columns]

    def choose_16_bit_format(self) -> Kind:
        """Return fp16, which has three more bits than bf16, unless the weights may lie outside its range."""
        max_weight = _MAX_FP8 * float(self.scales.max())
        is_outside = max_weight > _MAX_FP16 or 0 < max_weight < _FP16_UNDERFLOW_BOUND
        return Kind.BF16 if is_outside else Kind.F16
