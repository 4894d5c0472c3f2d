"""A tensor as its file has it: bytes, and the format that they are in."""

from __future__ import annotations

from dataclasses import dataclass, replace

import gguf
import numpy as np


@dataclass(frozen=True, slots=True)
class StoredTensor:
    """kind: GGUF's number of the format, also for tensors of other files; data: uint8 [rows, bytes of a row].

    paired: rows of rotary heads have the two numbers that are rotated together as neighbours. packed_kind: another
    format that the matrix gets when it is packed.
    """

    kind: int
    data: np.ndarray
    shape: tuple[int, ...]
    paired: bool = False
    packed_kind: int | None = None

    def rows(self, rows: slice) -> StoredTensor:
        """Some rows of a matrix, without a copy."""
        if len(self.shape) != 2:
            return self
        data = self.data[rows]
        return replace(self, data=data, shape=(len(data), self.shape[1]))

    def columns(self, columns: slice) -> StoredTensor:
        """A part of every row: without a copy, or in fp32 where the cut goes through a quantised block."""
        if columns == slice(None):
            return self
        values, size = gguf.GGML_QUANT_SIZES[gguf.GGMLQuantizationType(self.kind)]
        if columns.start % values or columns.stop % values:
            part = from_floats(np.ascontiguousarray(as_floats(self).reshape(self.shape)[..., columns]))
            return replace(self, kind=part.kind, data=part.data, shape=part.shape)
        data = self.data[..., columns.start // values * size : columns.stop // values * size]
        return replace(self, data=data, shape=(*self.shape[:-1], columns.stop - columns.start))


def as_floats(tensor: StoredTensor) -> np.ndarray:
    """All of it in fp32: for norms, and for a few rows at a time."""
    return gguf.dequantize(tensor.data, gguf.GGMLQuantizationType(tensor.kind)).astype(np.float32)


def from_floats(values: np.ndarray) -> StoredTensor:
    """An array in fp32, as if a file had it."""
    return StoredTensor(int(gguf.GGMLQuantizationType.F32), values.view(np.uint8), values.shape)
