"""A tensor as its file has it: bytes, and the format that they are in."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import cache

import gguf
import numpy as np

from dspark.models.config import ModelConfigError
from dspark.models.files.mapped_pages import read_once


class NewerFormat(IntEnum):
    """Those of llama.cpp that the `gguf` package does not know yet."""

    Q2_0 = 42
    F8_E4M3 = 43


_BLOCKS: dict[int, tuple[int, int]] = {NewerFormat.Q2_0: (64, 18), NewerFormat.F8_E4M3: (1, 1)}
_BLOCKS |= {int(kind): sizes for kind, sizes in gguf.GGML_QUANT_SIZES.items()}
"""The numbers and the bytes of a block, by format."""


@dataclass(frozen=True, slots=True)
class Stack:
    """The rows of `count` matrices, one below the other, which their file has apart or in another order. They are put
    together when they are read: all experts of a model at once would be a second copy of it.

    matrix: of each, uint8 [rows, bytes of a row].
    """

    count: int
    rows: int
    matrix: Callable[[int], np.ndarray]

    def __getitem__(self, wanted: slice) -> np.ndarray:
        begin, end, _ = wanted.indices(self.count * self.rows)
        firsts = range(begin - begin % self.rows, end, self.rows)
        parts = [self.matrix(at // self.rows)[max(begin - at, 0) : end - at] for at in firsts]
        with read_once(*parts):
            return np.concatenate(parts)

    def any(self) -> bool:
        return any(self.matrix(index).any() for index in range(self.count))


@dataclass(frozen=True, slots=True)
class StoredTensor:
    """kind: GGUF's number of the format, also for tensors of other files; held: uint8 [rows, bytes of a row].

    paired: rows of rotary heads have the two numbers that are rotated together as neighbours. packed_kind: another
    format that the matrix gets when it is packed. factors: of an NVFP4 matrix, one for the values of each row.

    Compiled code reads as many bytes as format and shape call for, so there is no tensor that has another number.
    """

    kind: int
    held: np.ndarray | Stack
    shape: tuple[int, ...]
    paired: bool = False
    packed_kind: int | None = None
    factors: np.ndarray | None = None

    def __post_init__(self) -> None:
        if isinstance(data := self.held, Stack):  # what is read of it is checked as a tensor of its own
            return
        in_rows = len(self.shape) != 2 or data.shape[:-1] == self.shape[:1]
        if data.dtype != np.uint8 or data.size != stored_bytes(self.kind, self.shape) or not in_rows:
            raise ModelConfigError(
                f"{data.dtype} {list(data.shape)} is no tensor {list(self.shape)} in GGUF format {self.kind}"
            )

    @property
    def data(self) -> np.ndarray:
        """The bytes; those of a stack are copied each time."""
        return replace(self, held=self.held[:]).data if isinstance(self.held, Stack) else self.held

    def rows(self, rows: slice) -> StoredTensor:
        """Some rows of a matrix, without a copy unless it is a stack."""
        if len(self.shape) != 2 or rows == slice(None):
            return self
        data = self.held[rows]
        factors = None if self.factors is None else self.factors[rows]
        return replace(self, held=data, shape=(len(data), self.shape[1]), factors=factors)


def stored_bytes(kind: int, shape: tuple[int, ...]) -> int | None:
    """Of a tensor in one of GGUF's formats. None for an unknown format, and for rows that are no whole blocks of it."""
    numbers, block_bytes = _BLOCKS.get(kind, (0, 0))
    if not numbers or (shape[-1] if shape else 1) % numbers:
        return None
    return math.prod(shape) // numbers * block_bytes


def check_format(name: str, kind: int) -> None:
    """Raises ModelConfigError unless `as_floats` can read it."""
    if not _has_floats(kind):
        raise ModelConfigError(
            f"{name} is stored in GGUF format {kind}, which is not supported: use a Q8_0 or Q4_K_M file"
        )


@cache
def _has_floats(kind: int) -> bool:
    try:
        gguf.dequantize(np.zeros(_BLOCKS[kind][1], np.uint8), gguf.GGMLQuantizationType(kind))
    except (NotImplementedError, ValueError):
        return False
    return True


def as_floats(tensor: StoredTensor) -> np.ndarray:
    """All of it in fp32: for norms, and for a few rows at a time."""
    # Joined rows: gguf works on 16 at a time, and a norm can come as a thousand rows of one number.
    data = tensor.data
    joined = math.gcd(math.prod(data.shape[:-1]), 32) * data.shape[-1]
    values = gguf.dequantize(data.reshape(-1, joined), gguf.GGMLQuantizationType(tensor.kind))
    floats: np.ndarray = values.astype(np.float32).reshape(*data.shape[:-1], -1)
    return floats if tensor.factors is None else floats * tensor.factors[:, None]


def from_floats(values: np.ndarray) -> StoredTensor:
    """An array in fp32, as if a file had it."""
    return StoredTensor(int(gguf.GGMLQuantizationType.F32), np.atleast_1d(values).view(np.uint8), values.shape)
