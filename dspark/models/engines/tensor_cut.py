"""Cuts a tensor-parallel rank's rows or columns out of a weight tensor.

The tensor is either a torch tensor, or a `StoredTensor`, which is still in its file and may be quantised.
"""

import math
from collections.abc import Sequence
from copy import replace
from typing import TYPE_CHECKING

import numpy as np
from gguf import GGMLQuantizationType as Kind
from msgspec import Struct

from dspark.models.files.mapped_pages import read_once
from dspark.models.files.stored_tensor import StackedTensors, StoredTensor, as_floats, block_sizes, from_floats

if TYPE_CHECKING:
    from torch import Tensor

_MAX_PIECE_ROWS = 256
"""The number of rows whose columns are cut at a time."""


class TensorCut(Struct, frozen=True):
    """The spans of either the rows (outputs) or the columns (inputs) that a rank keeps. With neither, it keeps all."""

    rows: Sequence[range] = ()
    columns: Sequence[range] = ()
    is_zeroed: bool = False
    """Whether the rank has zeros in place of this bias, because rank 0 adds it to the sum."""

    def of_tensor(self, whole: Tensor) -> Tensor:
        """Return the part as a copy, so that the rest can be freed."""
        import torch

        if self.is_zeroed:
            return torch.zeros_like(whole)
        axis = 1 if self.columns else 0
        parts = [whole.narrow(axis, span.start, len(span)) for span in self.columns or self.rows]
        return torch.cat(parts, axis) if parts else whole.clone()

    def of_stored(self, whole: StoredTensor) -> StoredTensor:
        """Return the part without reading a matrix yet, so that a rank never holds a second copy of its share."""
        if self.is_zeroed:
            return from_floats(np.zeros(whole.shape, np.float32))
        if self.columns:
            return _cut_columns(whole, self.columns)
        if not self.rows:
            return whole
        if len(whole.shape) == 2:
            return _cut_rows(whole, self.rows)
        return replace(from_floats(_join(as_floats(whole).reshape(-1), self.rows)), paired=whole.paired)


def block_columns(tensor: StoredTensor) -> int:
    """Return the number of columns in a quantisation block, which a cut should not divide."""
    return block_sizes(tensor.kind)[0]


def _join(values: np.ndarray, spans: Sequence[range]) -> np.ndarray:
    """Concatenate these spans of the last axis."""
    return np.concatenate([values[..., span.start : span.stop] for span in spans], axis=-1)


def _cut_rows(whole: StoredTensor, spans: Sequence[range]) -> StoredTensor:
    if len(spans) == 1:
        return whole.lazy_rows(slice(spans[0].start, spans[0].stop))
    piece_rows = math.gcd(*map(len, spans))
    starts = [start for span in spans for start in span[::piece_rows]]
    return replace(
        whole,
        storage=StackedTensors(
            len(starts), piece_rows, lambda index: whole.storage[starts[index] : starts[index] + piece_rows]
        ),
        shape=(len(starts) * piece_rows, whole.shape[1]),
        factors=None if whole.factors is None else _join(whole.factors, spans),
    )


def _cut_columns(whole: StoredTensor, spans: Sequence[range]) -> StoredTensor:
    """Cut out columns, in the file's format. If a span divides a quantisation block, convert to fp32 instead.

    That happens only to narrow matrices.
    """
    block_width, block_bytes = block_sizes(whole.kind)
    keeps_blocks = not any(span.start % block_width or span.stop % block_width for span in spans)
    byte_spans = [
        range(span.start // block_width * block_bytes, span.stop // block_width * block_bytes) for span in spans
    ]
    rows = whole.shape[0]
    shape = (rows, sum(map(len, spans)))
    if keeps_blocks and len(spans) == 1 and not isinstance(whole.storage, StackedTensors):
        return replace(whole, storage=whole.storage[:, byte_spans[0].start : byte_spans[0].stop], shape=shape)
    piece_rows = whole.storage.rows if isinstance(whole.storage, StackedTensors) else math.gcd(rows, _MAX_PIECE_ROWS)

    def read_piece(index: int) -> np.ndarray:
        piece = whole.rows(slice(index * piece_rows, (index + 1) * piece_rows))
        with read_once(piece.data):
            return _join(piece.data, byte_spans) if keeps_blocks else _join(as_floats(piece), spans).view(np.uint8)

    part = replace(whole, storage=StackedTensors(rows // piece_rows, piece_rows, read_piece), shape=shape)
    if keeps_blocks:
        return part
    # Requantise to Q8_0 at load: its blocks are small, and it is more precise than any format with large blocks.
    default_kind = Kind.F32 if whole.forbids_rounding else Kind.Q8_0
    packed_kind = int(default_kind) if whole.packed_kind is None else whole.packed_kind
    return replace(part, kind=int(Kind.F32), packed_kind=packed_kind, factors=None)
