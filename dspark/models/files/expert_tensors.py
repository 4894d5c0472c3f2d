"""Converts the many layouts of MoE weights in files to one matrix that holds all experts.

Files store experts one by one, stacked, transposed or with gate and up fused. The engines read only one layout.
`factors` are the per-row scales of a quantised `StoredTensor`.

The intermediate form is a tensor [experts, outputs, inputs]. A tensor whose shape does not fit is passed on unchanged,
so that the check against the config reports it.

Conversions are lazy. A `StackedTensors` converts one expert when it is read, so no second copy of all experts is held.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from copy import replace

import numpy as np
from gguf import GGMLQuantizationType as Kind

from dspark.models.config import ModelConfigError
from dspark.models.files.mapped_pages import read_once
from dspark.models.files.safetensors_file import RawTensor
from dspark.models.files.small_floats import interleave_nibbles
from dspark.models.files.stored_tensor import StackedTensors, StoredTensor, as_floats, from_floats

_SINGLE_EXPERT_NAME = re.compile(r"(.+\.experts)\.(\d{1,9})\.(\w+\.weight)")
_FLOATS = (Kind.F32, Kind.F16, Kind.BF16)


def _expert_reader(tensor: StoredTensor) -> Callable[[int], np.ndarray]:
    """Return a function that gives the bytes of one expert's matrix, by the expert's index."""
    if isinstance(tensor.storage, StackedTensors):
        return tensor.storage.matrix
    return tensor.storage.reshape(*tensor.shape[:2], -1).__getitem__


def joined(tensor: StoredTensor, count: int, outputs: slice = slice(None)) -> StoredTensor:
    """Concatenate the matrices or biases of all `count` experts along their outputs.

    `outputs` selects a part of each expert, which splits a fused gate and up projection.
    """
    if tensor.shape[:1] != (count,) or len(tensor.shape) not in (2, 3):
        return tensor
    if len(tensor.shape) == 2:  # biases
        return from_floats(as_floats(tensor).reshape(tensor.shape)[:, outputs].flatten())
    rows = len(range(tensor.shape[1])[outputs])
    shape = (count * rows, tensor.shape[2])
    matrix = _expert_reader(tensor)
    if tensor.factors is not None:
        tensor = replace(tensor, factors=tensor.factors.reshape(count, -1)[:, outputs].reshape(-1))
    if rows == tensor.shape[1] and not isinstance(tensor.storage, StackedTensors):
        return replace(tensor, storage=tensor.storage.reshape(shape[0], -1), shape=shape)
    return replace(tensor, storage=StackedTensors(count, rows, lambda index: matrix(index)[outputs]), shape=shape)


def outputs_first(tensor: StoredTensor) -> StoredTensor:
    """Transpose float experts from [experts, inputs, outputs] to [experts, outputs, inputs]."""
    if len(tensor.shape) != 3 or tensor.kind not in _FLOATS:
        return tensor
    count, inputs, outputs = tensor.shape
    matrix = _expert_reader(tensor)
    element_dtype = np.uint32 if tensor.kind == Kind.F32 else np.uint16

    def transposed(index: int) -> np.ndarray:
        with read_once(data := matrix(index)):
            return data.view(element_dtype).T.copy().view(np.uint8)

    return replace(tensor, storage=StackedTensors(count, outputs, transposed), shape=(count, outputs, inputs))


def stacked(tensors: Mapping[str, StoredTensor]) -> dict[str, StoredTensor]:
    """Return the tensors, with `experts.0.NAME`, `experts.1.NAME` and so on stacked into `experts.NAME`."""
    other_tensors: dict[str, StoredTensor] = {}
    experts_by_name: dict[str, dict[int, StoredTensor]] = {}
    for name, tensor in tensors.items():
        if match := _SINGLE_EXPERT_NAME.fullmatch(name):
            experts_by_name.setdefault(f"{match[1]}.{match[3]}", {})[int(match[2])] = tensor
        else:
            other_tensors[name] = tensor
    return other_tensors | {name: _stack(name, experts) for name, experts in experts_by_name.items()}


def _have_same_layout(expert: StoredTensor, first: StoredTensor) -> bool:
    has_same_format = (expert.kind, expert.shape) == (first.kind, first.shape)
    return len(expert.shape) == 2 and has_same_format and (expert.factors is None) == (first.factors is None)


def _stack(name: str, experts: Mapping[int, StoredTensor]) -> StoredTensor:
    first = experts.get(0)
    for index in range(len(experts)):
        expert = experts.get(index)
        if expert is None or first is None or not _have_same_layout(expert, first):
            raise ModelConfigError(f"{name} of expert {index} is missing or unlike the others: fetch the weights again")
    count = len(experts)
    outputs, inputs = experts[0].shape
    factors = [factors for index in range(count) if (factors := experts[index].factors) is not None]
    # FP8 experts are all converted to one 16-bit format, so if any expert needs bf16's range, all get bf16.
    needs_bf16 = any(expert.packed_kind == Kind.BF16 for expert in experts.values())
    return replace(
        experts[0],
        packed_kind=int(Kind.BF16) if needs_bf16 else experts[0].packed_kind,
        storage=StackedTensors(count, outputs, lambda index: experts[index].data),
        shape=(count, outputs, inputs),
        factors=np.concatenate(factors) if factors else None,
    )


def from_mxfp4(name: str, parts: Sequence[RawTensor]) -> StoredTensor:
    """Convert MXFP4 experts as gpt-oss publishes them to GGUF's layout.

    `parts` are `NAME_blocks` [experts, outputs, blocks, 16] and `NAME_scales`.
    """
    blocks, scales = parts
    has_byte_dtypes = blocks.dtype == "U8" and scales.dtype in ("U8", "F8_E8M0") and blocks.data.size
    if not has_byte_dtypes or len(scales.shape) != 3 or blocks.shape != (*scales.shape, 16):
        raise ModelConfigError(f"{name}_blocks and {name}_scales are no MXFP4 matrices: fetch the weights again")
    count, outputs, blocks_per_row = scales.shape

    def matrix(index: int) -> np.ndarray:
        return mxfp4_rows(blocks.data[index], scales.data[index]).reshape(outputs, -1)

    return StoredTensor(int(Kind.MXFP4), StackedTensors(count, outputs, matrix), (count, outputs, blocks_per_row * 32))


def mxfp4_rows(codes: np.ndarray, scales: np.ndarray) -> np.ndarray:
    """Return GGUF's MXFP4 blocks, as bytes [blocks, 17]."""
    out = np.empty((scales.size, 17), np.uint8)
    with read_once(codes, scales):
        first, second = codes.view("<u8").reshape(-1, 2).T
        interleave_nibbles(first, second, out[:, 1:])
        out[:, 0] = scales.reshape(-1)
    return out
