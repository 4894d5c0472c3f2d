"""A tensor as its file has it: bytes, and the format that they are in."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import cache

import gguf
import numpy as np

from dspark.models.config import ModelConfigError

_BLOCKS = {int(kind): sizes for kind, sizes in gguf.GGML_QUANT_SIZES.items()}
"""The numbers and the bytes of a block, by format."""


@dataclass(frozen=True, slots=True)
class StoredTensor:
    """kind: GGUF's number of the format, also for tensors of other files; data: uint8 [rows, bytes of a row].

    paired: rows of rotary heads have the two numbers that are rotated together as neighbours. packed_kind: another
    format that the matrix gets when it is packed.

    Compiled code reads as many bytes as format and shape call for, so there is no tensor that has another number.
    """

    kind: int
    data: np.ndarray
    shape: tuple[int, ...]
    paired: bool = False
    packed_kind: int | None = None

    def __post_init__(self) -> None:
        in_rows = len(self.shape) != 2 or self.data.shape[:-1] == self.shape[:1]
        if self.data.dtype != np.uint8 or self.data.size != stored_bytes(self.kind, self.shape) or not in_rows:
            raise ModelConfigError(
                f"{self.data.dtype} {list(self.data.shape)} is no tensor {list(self.shape)} in GGUF format {self.kind}"
            )

    def rows(self, rows: slice) -> StoredTensor:
        """Some rows of a matrix, without a copy."""
        if len(self.shape) != 2:
            return self
        data = self.data[rows]
        return replace(self, data=data, shape=(len(data), self.shape[1]))


def stored_bytes(kind: int, shape: tuple[int, ...]) -> int | None:
    """Of a tensor in one of GGUF's formats. None for an unknown format, and for rows that are no whole blocks of it."""
    numbers, block_bytes = _BLOCKS.get(kind, (0, 0))
    if not numbers or (shape[-1] if shape else 1) % numbers:
        return None
    return math.prod(shape) // numbers * block_bytes


def check_format(name: str, tensor: StoredTensor) -> None:
    """Raises ModelConfigError unless `as_floats` can read it."""
    if not _has_floats(tensor.kind):
        raise ModelConfigError(
            f"{name} is stored in GGUF format {tensor.kind}, which is not supported: use a Q8_0 or Q4_K_M file"
        )


@cache
def _has_floats(kind: int) -> bool:
    try:
        gguf.dequantize(np.zeros(_BLOCKS[kind][1], np.uint8), gguf.GGMLQuantizationType(kind))
    except NotImplementedError:
        return False
    return True


def as_floats(tensor: StoredTensor) -> np.ndarray:
    """All of it in fp32: for norms, and for a few rows at a time."""
    # Joined rows: gguf works on 16 at a time, and a norm can come as a thousand rows of one number.
    joined = math.gcd(math.prod(tensor.data.shape[:-1]), 32) * tensor.data.shape[-1]
    values = gguf.dequantize(tensor.data.reshape(-1, joined), gguf.GGMLQuantizationType(tensor.kind))
    return values.astype(np.float32).reshape(*tensor.data.shape[:-1], -1)


def from_floats(values: np.ndarray) -> StoredTensor:
    """An array in fp32, as if a file had it."""
    return StoredTensor(int(gguf.GGMLQuantizationType.F32), np.atleast_1d(values).view(np.uint8), values.shape)
