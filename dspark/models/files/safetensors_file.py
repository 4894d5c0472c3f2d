"""Memory-maps the tensors of a safetensors file, without a copy and without torch. It also writes such files.

The `safetensors` library hands out bf16 only as torch tensors, and importing torch takes seconds and 200 MB. The format
is simple: the length of a JSON header, the header, and then the tensors' bytes.

A `RawTensor` has safetensors' dtype. A `StoredTensor` has a GGUF format instead, and is what the engines read.
"""

import json
import math
from collections.abc import Iterator, Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Kind

from dspark.errors import describe_unreadable
from dspark.models.config import DamagedFileError, ModelConfigError
from dspark.models.files.stored_tensor import StoredTensor

_KINDS = {"F32": Kind.F32, "F16": Kind.F16, "BF16": Kind.BF16}
_QUANTIZED_FORMATS = {kind.name: kind for kind in (Kind.Q8_0, Kind.Q4_0)}
"""The formats of dspark's quantised drafters, which store a matrix as GGUF blocks in NAME:Q8_0 or NAME:Q4_0."""
_INTEGERS: dict[str, type[np.integer[Any]]] = {"I64": np.int64, "I32": np.int32}
_MAX_HEADER_BYTES = 100_000_000
"""The `safetensors` library's limit on a header."""
FLOATS = frozenset(_KINDS)
_ITEM_BYTES = {
    **dict.fromkeys(("BOOL", "I8", "U8", "F8_E4M3", "F8_E5M2", "F8_E8M0"), 1),
    **dict.fromkeys(("I16", "U16", "F16", "BF16"), 2),
    **dict.fromkeys(("I32", "U32", "F32"), 4),
    **dict.fromkeys(("I64", "U64", "F64"), 8),
}
"""The size of an element of each dtype. A tensor of another dtype is passed on as bytes."""
_MAX_DIMENSIONS = 16


class UnsupportedFormatError(ModelConfigError):
    """A tensor is intact, but in a format that dspark does not read."""


class RawTensor(NamedTuple):
    """A tensor as safetensors stores it. `dtype` is that format's name, and `data` is uint8 [rows, bytes of a row]."""

    dtype: str
    shape: tuple[int, ...]
    data: np.ndarray

    @classmethod
    def of(cls, tensor: StoredTensor) -> RawTensor:
        """Convert a `StoredTensor` that holds floats."""
        return cls(Kind(tensor.kind).name, tensor.shape, tensor.data)

    def floats(self) -> StoredTensor:
        """Convert to a `StoredTensor`. The dtype must be one of `FLOATS`."""
        return StoredTensor(int(_KINDS[self.dtype]), self.data, self.shape)

    def flat_floats(self) -> np.ndarray:
        """Return a flat copy in fp32. The dtype must be one of `FLOATS`.

        Unlike `as_floats`, this is quick for a single number, of which a quantised MoE model has 30,000.
        """
        data = self.data.reshape(-1)
        if self.dtype == "BF16":
            return (data.view("<u2").astype(np.uint32) << 16).view(np.float32)
        return data.view("<f4" if self.dtype == "F32" else "<f2").astype(np.float32)

    def rows(self, rows: range) -> RawTensor:
        return RawTensor(self.dtype, (len(rows), *self.shape[1:]), self.data[rows.start : rows.stop])


def map_raw_tensors(file: Path) -> dict[str, RawTensor]:
    """Memory-map every tensor, of any dtype. Raises ModelConfigError that names the file and any damaged tensor."""
    try:
        content = np.memmap(str(file), np.uint8, "r") if file.stat().st_size else np.empty(0, np.uint8)
    except OSError as error:
        raise ModelConfigError(describe_unreadable(file, error)) from None
    try:
        return parsed(np.asarray(content))
    except ValueError as error:
        raise DamagedFileError(file, f"is not a whole safetensors file ({error})", "download it again") from None


def stored(file: Path, only: frozenset[str] | None = None) -> Iterator[tuple[str, StoredTensor]]:
    """Yield every tensor, or each tensor in `only`, with its name. Raises ModelConfigError as `as_stored` does."""
    tensors = map_raw_tensors(file)
    if lacking := sorted((only or set()) - tensors.keys()):
        raise ModelConfigError(f"{file} lacks the tensor {lacking[0]}: download it again")
    for name, tensor in tensors.items():
        if only is None or name in only:
            yield as_stored(file, name, tensor)


def as_stored(file: Path, name: str, tensor: RawTensor) -> tuple[str, StoredTensor]:
    """Convert one raw tensor to the name and tensor that `stored` yields."""
    matrix_name, _, format_suffix = name.partition(":")
    if not tensor.data.size:
        raise ModelConfigError(f"{file}: {name} is empty: download it again")
    if format_suffix in _QUANTIZED_FORMATS and tensor.dtype == "U8":
        block_weights, block_bytes = gguf.GGML_QUANT_SIZES[_QUANTIZED_FORMATS[format_suffix]]
        if len(tensor.shape) != 2 or tensor.shape[1] % block_bytes:
            raise ModelConfigError(f"{file}: {name} is no matrix of whole blocks: download it again")
        shape = tensor.shape[0], tensor.shape[1] // block_bytes * block_weights
        return matrix_name, StoredTensor(int(_QUANTIZED_FORMATS[format_suffix]), tensor.data, shape)
    if tensor.dtype == "F64":
        return name, RawTensor("F32", tensor.shape, tensor.data.view("<f8").astype("<f4").view(np.uint8)).floats()
    if tensor.dtype not in FLOATS:
        raise UnsupportedFormatError(f"{file}: {name} is stored as {tensor.dtype}: convert the weights to bf16")
    return name, tensor.floats()


def write(file: Path, tensors: Mapping[str, StoredTensor | RawTensor]) -> None:
    """Write tensors with their bytes unchanged. A `StoredTensor` must hold floats."""
    raw_tensors = {name: data if isinstance(data, RawTensor) else RawTensor.of(data) for name, data in tensors.items()}
    # With the widest dtypes first, every tensor is aligned.
    raw_tensors = dict(sorted(raw_tensors.items(), key=lambda item: -_ITEM_BYTES.get(item[1].dtype, 8)))
    header = {}
    end = 0
    for name, tensor in raw_tensors.items():
        begin = end
        end += tensor.data.nbytes
        header[name] = {"dtype": tensor.dtype, "shape": tensor.shape, "data_offsets": [begin, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with file.open("wb") as out:
        out.write(len(text).to_bytes(8, "little") + text)
        for tensor in raw_tensors.values():
            tensor.data.tofile(out)


def names(file: Path) -> list[str]:
    return list(map_raw_tensors(file))


def places(file: Path) -> dict[str, tuple[int, int]]:
    """Return the offset and the length of each tensor in the file, in bytes."""
    tensors = map_raw_tensors(file)  # checks the header
    with file.open("rb") as stream:
        data_start = header_bytes(stream.read(8))
        header = json.loads(stream.read(data_start - 8))
    return {
        name: (data_start + header[name]["data_offsets"][0], tensor.data.nbytes) for name, tensor in tensors.items()
    }


def integers(file: Path, name: str) -> np.ndarray | None:
    """Return a tensor of integers, or None if the file has no tensor of this name."""
    if (tensor := map_raw_tensors(file).get(name)) is None:
        return None
    return as_integers(file, name, tensor)


def as_integers(file: Path, name: str, tensor: RawTensor) -> np.ndarray:
    """Return a raw tensor's integers. Raises ModelConfigError for any other type."""
    if tensor.dtype not in _INTEGERS:
        raise ModelConfigError(f"{file}: {name} is stored as {tensor.dtype}, not as integers: download it again")
    return tensor.data.reshape(-1).view(_INTEGERS[tensor.dtype]).reshape(tensor.shape)


def header_bytes(start: bytes) -> int:
    """Return how many bytes `parsed` reads of a file that begins with `start`."""
    return 8 + min(int.from_bytes(start[:8], "little"), _MAX_HEADER_BYTES)


def parsed(content: np.ndarray) -> dict[str, RawTensor]:
    """Return the tensors in a file's bytes. Raises ValueError if a tensor overlaps another, or has the wrong size."""
    json_bytes = int.from_bytes(content[:8].tobytes(), "little")
    if json_bytes > min(len(content) - 8, _MAX_HEADER_BYTES):
        raise ValueError("its header is cut off")
    try:
        header = json.loads(content[8 : 8 + json_bytes].tobytes())
    except ValueError, RecursionError:
        header = None
    if not isinstance(header, dict):
        raise ValueError("its header is no JSON object")
    header.pop("__metadata__", None)
    tensors = {name: _tensor(name, entry, content[8 + json_bytes :]) for name, entry in header.items()}
    spans = sorted((*header[name]["data_offsets"], name) for name, tensor in tensors.items() if tensor.data.size)
    for (_, end, previous_name), (begin, _, name) in pairwise(spans):
        if begin < end:
            raise ValueError(f"{name} shares bytes with {previous_name}")
    return tensors


def _tensor(name: str, entry: Any, data: np.ndarray) -> RawTensor:
    match entry:
        case {"dtype": str(dtype), "shape": [*shape], "data_offsets": [begin, end]} if _are_sizes(begin, end, *shape):
            if not begin <= end <= len(data):
                raise ValueError(f"{name} lies outside it")
        case _:
            raise ValueError(f"{name} has no valid dtype, shape and data_offsets")
    if len(shape) > _MAX_DIMENSIONS or math.prod(filter(None, shape)) >= 1 << 56:
        raise ValueError(f"{name} has a shape that no array can have")
    size = end - begin
    if dtype in _ITEM_BYTES and size != math.prod(shape) * _ITEM_BYTES[dtype]:
        raise ValueError(f"{name} has {size} bytes for {dtype} {shape}")
    rows = shape[0] if shape and size and dtype in _ITEM_BYTES else 1
    return RawTensor(dtype, tuple(shape), data[begin:end].reshape(rows, size // rows))


def _are_sizes(*values: object) -> bool:
    return all(type(value) is int and value >= 0 for value in values)
