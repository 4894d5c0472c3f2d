"""A tensor that is still in the format of its file, which is how all readers hand weights to the engines.

Its bytes are usually memory-mapped, and may be quantised in blocks. Each engine converts them as it needs, one tensor
at a time. The packed (CPU) engine *packs* a matrix, which means that it reorders the blocks for its kernels.
"""

import math
from collections.abc import Callable
from copy import replace
from enum import IntEnum
from functools import cache

import gguf
import numpy as np
from msgspec import Struct

from dspark.models.config import ModelConfigError
from dspark.models.files.hadamard_rotation import HadamardRotation
from dspark.models.files.mapped_pages import read_once
from dspark.models.files.small_floats import FP8_VALUES
from dspark.models.files.ternary_blocks import dequantize_base_3, dequantize_two_bits


class NewerFormat(IntEnum):
    """The formats of llama.cpp, and of PrismML's fork of it, that the `gguf` package does not know yet."""

    Q2_0 = 42
    F8_E4M3 = 43
    PQ2_0 = 142
    PTQ1_0 = 143


class Fp8Format(IntEnum):
    """The FP8 (E4M3) matrices of a checkpoint, for an engine that keeps them. No GGUF can have these numbers."""

    ROWS = -1
    """One byte for each weight. The scale of the tensor or of each row is in `StoredTensor.factors`."""
    BLOCKS = -2
    """Blocks of a scale in fp32, and then `FP8_BLOCK_WEIGHTS` weights of one row."""


FP8_BLOCK_WEIGHTS = 128
_TERNARY_READERS: dict[int, Callable[[np.ndarray], np.ndarray]] = {
    NewerFormat.Q2_0: dequantize_two_bits,
    NewerFormat.PQ2_0: dequantize_two_bits,
    NewerFormat.PTQ1_0: dequantize_base_3,
}
TERNARY_FORMATS = frozenset(_TERNARY_READERS)
_BLOCKS: dict[int, tuple[int, int]] = {
    NewerFormat.Q2_0: (64, 18),
    NewerFormat.F8_E4M3: (1, 1),
    NewerFormat.PQ2_0: (128, 34),
    NewerFormat.PTQ1_0: (128, 28),
    Fp8Format.ROWS: (1, 1),
    Fp8Format.BLOCKS: (FP8_BLOCK_WEIGHTS, 4 + FP8_BLOCK_WEIGHTS),
}
_BLOCKS |= {int(kind): sizes for kind, sizes in gguf.GGML_QUANT_SIZES.items()}
"""The number of weights and of bytes in a quantisation block, by format."""
_16_BIT_FLOATS = (gguf.GGMLQuantizationType.F16, gguf.GGMLQuantizationType.BF16)
_MAX_PIECE_ROWS = 256
"""The most rows that a lazy matrix reads at a time."""


class StackedTensors(Struct, frozen=True):
    """A lazy concatenation of `count` matrices of `rows` rows each, which are not contiguous in their file.

    Rows are assembled only when they are read, because joining all experts at once would be a second copy of the model.
    `matrix` returns one of the matrices, as uint8 [rows, bytes of a row].
    """

    count: int
    rows: int
    matrix: Callable[[int], np.ndarray]

    @classmethod
    def of_rows(cls, row_count: int, read_rows: Callable[[slice], np.ndarray]) -> StackedTensors:
        """Make one lazy matrix, which calls `read_rows` for a few of its rows at a time."""
        piece_rows = next(size for size in range(_MAX_PIECE_ROWS, 0, -1) if row_count % size == 0)

        def read_piece(index: int) -> np.ndarray:
            return read_rows(slice(index * piece_rows, (index + 1) * piece_rows))

        return cls(row_count // piece_rows, piece_rows, read_piece)

    def __getitem__(self, row_slice: slice) -> np.ndarray:
        begin, end, _ = row_slice.indices(self.count * self.rows)
        first_rows = range(begin - begin % self.rows, end, self.rows)
        parts = [self.matrix(start // self.rows)[max(begin - start, 0) : end - start] for start in first_rows]
        with read_once(*parts):
            return np.concatenate(parts)

    def any(self) -> bool:
        return any(self.matrix(index).any() for index in range(self.count))


class StoredTensor(Struct, frozen=True):
    """A tensor's bytes, with their format and shape.

    Compiled code reads as many bytes as format and shape call for, so the constructor refuses any other number.
    """

    kind: int
    """GGUF's number for the format, which is also used for tensors of other files."""
    storage: np.ndarray | StackedTensors
    """The data, as uint8 [rows, bytes of a row]."""
    shape: tuple[int, ...]
    paired: bool = False
    """Whether the two rows of a head that RoPE rotates together are adjacent."""
    packed_kind: int | None = None
    """The format to convert the matrix to when it is packed, or None to keep `kind`."""
    factors: np.ndarray | None = None
    """The scale factor of each row of a matrix in NVFP4, or of an FP8 matrix that is widened to fp16.

    It is the same for all rows of one matrix of the file, so it changes only from one expert to the next. Only in
    `Fp8Format.ROWS` may each row have its own.
    """
    rotation: HadamardRotation | None = None
    """The rotation that is folded into the matrix's rows. `as_floats` does not undo it."""
    forbids_rounding: bool = False
    """Whether a tensor-parallel cut through its blocks must give fp32, instead of being requantised to Q8_0."""

    def __post_init__(self) -> None:
        if isinstance(data := self.storage, StackedTensors):  # its rows are checked when they are read
            return
        has_matching_rows = len(self.shape) != 2 or data.shape[:-1] == self.shape[:1]
        if data.dtype != np.uint8 or data.size != stored_bytes(self.kind, self.shape) or not has_matching_rows:
            raise ModelConfigError(
                f"{data.dtype} {list(data.shape)} is no tensor {list(self.shape)} in GGUF format {self.kind}"
            )

    @property
    def is_rounded_to_16_bits(self) -> bool:
        """Whether it is an FP8 matrix whose scaled weights are rounded to fp16 or bf16 when it is packed."""
        return len(self.shape) == 2 and self.packed_kind in _16_BIT_FLOATS

    @property
    def data(self) -> np.ndarray:
        """The bytes. For `StackedTensors`, each access reads and copies them."""
        return replace(self, storage=self.storage[:]).data if isinstance(self.storage, StackedTensors) else self.storage

    def rows(self, rows: slice) -> StoredTensor:
        """Return some rows of a matrix. They are a view, unless the storage is `StackedTensors`."""
        if len(self.shape) != 2 or rows == slice(None):
            return self
        data = self.storage[rows]
        factors = None if self.factors is None else self.factors[rows]
        return replace(self, storage=data, shape=(len(data), self.shape[1]), factors=factors)

    def lazy_rows(self, rows: slice) -> StoredTensor:
        """Return consecutive rows as `rows` does, but without reading a `StackedTensors` yet."""
        stack = self.storage
        if not isinstance(stack, StackedTensors) or len(self.shape) != 2 or rows == slice(None):
            return self.rows(rows)
        row_range = range(self.shape[0])[rows]
        storage = StackedTensors.of_rows(
            len(row_range), lambda part: stack[row_range.start + part.start : row_range.start + part.stop]
        )
        factors = None if self.factors is None else self.factors[rows]
        return replace(self, storage=storage, shape=(len(row_range), self.shape[1]), factors=factors)


def format_name(kind: int) -> str:
    """Return the name of a GGUF format, such as Q4_K."""
    return (gguf.GGMLQuantizationType(kind) if kind in gguf.GGML_QUANT_SIZES else NewerFormat(kind)).name


def block_sizes(kind: int) -> tuple[int, int]:
    """Return the number of weights and the number of bytes in a block of a GGUF format."""
    return _BLOCKS[kind]


def stored_bytes(kind: int, shape: tuple[int, ...]) -> int | None:
    """Return the size of a tensor in a GGUF format, or None if that is unknown or a row is not whole blocks."""
    block_weights, block_bytes = _BLOCKS.get(kind, (0, 0))
    if not block_weights or (shape[-1] if shape else 1) % block_weights:
        return None
    return math.prod(shape) // block_weights * block_bytes


def check_format(name: str, kind: int) -> None:
    """Raise ModelConfigError unless `as_floats` can read this format."""
    if not _can_dequantize(kind):
        raise ModelConfigError(
            f"{name} is stored in GGUF format {kind}, which is not supported: use a Q8_0 or Q4_K_M file"
        )


@cache
def _can_dequantize(kind: int) -> bool:
    try:
        _dequantize(np.zeros(_BLOCKS[kind][1], np.uint8), kind)
    except NotImplementedError, ValueError:
        return False
    return True


def _dequantize(data: np.ndarray, kind: int) -> np.ndarray:
    if kind in _TERNARY_READERS:
        _, block_bytes = block_sizes(kind)
        return _TERNARY_READERS[kind](data.reshape(-1, block_bytes))
    if kind == Fp8Format.ROWS:
        values: np.ndarray = FP8_VALUES.take(data)
        return values
    if kind == Fp8Format.BLOCKS:
        blocks = data.reshape(-1, block_sizes(kind)[1])
        weights: np.ndarray = FP8_VALUES.take(blocks[:, 4:]) * blocks[:, :4].view(np.float32)
        return weights
    return gguf.dequantize(data, gguf.GGMLQuantizationType(kind))


def as_floats(tensor: StoredTensor) -> np.ndarray:
    """Dequantise the whole tensor to fp32. This is meant for norms, and for a few rows at a time."""
    # Join up to 32 rows, because `gguf` loops over 16 rows at a time, and a norm may be 1,000 rows of one number.
    data = tensor.data
    joined_row_bytes = math.gcd(math.prod(data.shape[:-1]), 32) * data.shape[-1]
    values = _dequantize(data.reshape(-1, joined_row_bytes), tensor.kind)
    floats: np.ndarray = values.astype(np.float32).reshape(*data.shape[:-1], -1)
    return floats if tensor.factors is None else floats * tensor.factors[:, None]


def from_floats(values: np.ndarray) -> StoredTensor:
    """Wrap an fp32 array as a `StoredTensor`."""
    return StoredTensor(int(gguf.GGMLQuantizationType.F32), np.atleast_1d(values).view(np.uint8), values.shape)
