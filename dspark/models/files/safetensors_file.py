"""Tensors of a safetensors file where they lie, without a copy and without torch.

The `safetensors` library hands out bf16 as torch tensors only, and torch takes seconds and 200 MB of a process that
computes nothing with it. The container is a header in JSON, after its length, and then the bytes.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Kind

from dspark.models.config import ModelConfigError
from dspark.models.files.stored_tensor import StoredTensor

_KINDS = {"F32": Kind.F32, "F16": Kind.F16, "BF16": Kind.BF16}
_CODED = {kind.name: kind for kind in (Kind.Q8_0, Kind.Q4_0)}
"""A compact drafter keeps a matrix NAME as the bytes of GGUF's blocks, in a tensor NAME:Q8_0 or NAME:Q4_0."""
_INTEGERS: dict[str, type[np.integer[Any]]] = {"I64": np.int64, "I32": np.int32}
_LONGEST_HEADER = 100_000_000
"""The bound of the library."""
FLOATS = frozenset(_KINDS)
_ITEM_BYTES = {"F32": 4, "F16": 2, "BF16": 2, "F8_E4M3": 1, "F8_E8M0": 1, "I8": 1, "U8": 1}


class RawTensor(NamedTuple):
    """dtype: the container's name for it. data: uint8 [rows, bytes of a row]."""

    dtype: str
    shape: tuple[int, ...]
    data: np.ndarray

    @classmethod
    def of(cls, tensor: StoredTensor) -> RawTensor:
        """Of a tensor in floats."""
        return cls(Kind(tensor.kind).name, tensor.shape, tensor.data)

    def floats(self) -> StoredTensor:
        """If its dtype is one of `FLOATS`."""
        return StoredTensor(int(_KINDS[self.dtype]), self.data, self.shape)

    def rows(self, rows: range) -> RawTensor:
        """Without a copy."""
        return RawTensor(self.dtype, (len(rows), *self.shape[1:]), self.data[rows.start : rows.stop])


def raw(file: Path) -> dict[str, RawTensor]:
    """Every tensor, whatever its type. Raises ModelConfigError for one whose bytes do not fit its shape."""
    data, entries = _open(file)
    tensors = {}
    for name, entry in entries.items():
        dtype, shape, part = entry["dtype"], tuple(entry["shape"]), np.asarray(_bytes(data, entry, file))
        if dtype in _ITEM_BYTES and len(part) != math.prod(shape) * _ITEM_BYTES[dtype]:
            raise ModelConfigError(f"{file}: {name} has {len(part)} bytes for {dtype} {list(shape)}: download it again")
        rows = shape[0] if shape and len(part) and dtype in _ITEM_BYTES else 1
        tensors[name] = RawTensor(dtype, shape, part.reshape(rows, len(part) // rows))
    return tensors


def stored(file: Path, only: frozenset[str] | None = None) -> Iterator[tuple[str, StoredTensor]]:
    """(name, tensor) of every tensor in floats, or of those named. Raises ModelConfigError for other types."""
    data, tensors = _open(file)
    for name, entry in tensors.items():
        if only is not None and name not in only:
            continue
        matrix, _, code = name.partition(":")
        if code in _CODED and entry["dtype"] == "U8":
            shape = gguf.quant_shape_from_byte_shape(entry["shape"], _CODED[code])
            yield matrix, StoredTensor(int(_CODED[code]), _bytes(data, entry, file).reshape(shape[0], -1), shape)
            continue
        kind, values = entry["dtype"], _bytes(data, entry, file)
        if kind == "F64":
            kind, values = "F32", values.view(np.float64).astype(np.float32).view(np.uint8)
        if kind not in _KINDS:
            raise ModelConfigError(f"{file}: {name} is stored as {entry['dtype']}: convert the weights to bf16")
        shape = tuple(entry["shape"])
        rows = shape[0] if shape else 1
        yield name, StoredTensor(int(_KINDS[kind]), values.reshape(rows, -1), shape)


def write(file: Path, tensors: Mapping[str, StoredTensor | RawTensor]) -> None:
    """With the bytes that they have; a `StoredTensor` must be in floats."""
    raws = {name: one if isinstance(one, RawTensor) else RawTensor.of(one) for name, one in tensors.items()}
    raws = dict(sorted(raws.items(), key=lambda item: -_ITEM_BYTES.get(item[1].dtype, 8)))  # so that all are aligned
    header, end = {}, 0
    for name, tensor in raws.items():
        begin, end = end, end + tensor.data.nbytes
        header[name] = {"dtype": tensor.dtype, "shape": tensor.shape, "data_offsets": [begin, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with file.open("wb") as out:
        out.write(len(text).to_bytes(8, "little") + text)
        for tensor in raws.values():
            tensor.data.tofile(out)


def names(file: Path) -> list[str]:
    """Names of all tensors."""
    return list(_open(file)[1])


def integers(file: Path, name: str) -> np.ndarray | None:
    """A tensor of integers; None when the file has no such tensor."""
    data, tensors = _open(file)
    if name not in tensors:
        return None
    entry = tensors[name]
    if entry["dtype"] not in _INTEGERS:
        raise ModelConfigError(f"{file}: {name} is stored as {entry['dtype']}, not as integers")
    numbers: np.ndarray = _bytes(data, entry, file).view(_INTEGERS[entry["dtype"]])
    return numbers.reshape(entry["shape"])


def _open(file: Path) -> tuple[np.ndarray, dict[str, Any]]:
    """The bytes behind the header, and what it says of each tensor."""
    broken = ModelConfigError(f"{file} is not a whole safetensors file: download it again")
    if file.stat().st_size < 8:
        raise broken
    everything = np.memmap(file, np.uint8, "r")
    length = int(everything[:8].view("<u8")[0])
    if length > min(len(everything) - 8, _LONGEST_HEADER):
        raise broken
    try:
        tensors = json.loads(everything[8 : 8 + length].tobytes())
    except ValueError:
        raise broken from None
    tensors.pop("__metadata__", None)
    return everything[8 + length :], tensors


def _bytes(data: np.ndarray, entry: dict[str, Any], file: Path) -> np.ndarray:
    begin, end = entry["data_offsets"]
    if not 0 <= begin <= end <= len(data):
        raise ModelConfigError(f"{file} is not a whole safetensors file: download it again")
    return data[begin:end]
