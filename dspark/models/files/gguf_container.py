"""Reads a GGUF file's metadata and memory-maps its tensors, for any architecture.

The `gguf` library parses the header, but trusts it. This module adds bounds checks, so that a damaged file gives a
quick error, and the tensor formats that the library does not know yet. Nothing in the file is executed.
"""

import math
import re
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import numpy.typing as npt
import xxhash
from gguf import GGUFValueType as _Type

from dspark.errors import describe_unreadable
from dspark.models.config import DamagedFileError, ModelConfigError
from dspark.models.files.stored_tensor import NewerFormat, StoredTensor, check_format, stored_bytes
from dspark.models.files.weight_files import gguf_files

# These limits lie far above any real model. Without them, a damaged count takes minutes and all memory.
_MAX_ENTRIES = 1 << 17
_MAX_ITEMS = 1 << 23
_MAX_HEADER_BYTES = 1 << 28
_MAX_DIMENSIONS = 4
_LEADING_BYTES = 1 << 16  # what `read_leading_metadata` reads
_FILE_HEADER = struct.Struct("<4sIQQ")  # magic, version, tensor count, key count
_unpack_length = struct.Struct("<Q").unpack_from
_VALUE_TYPES_BY_KEY_PATTERN = {
    r"general\.architecture|tokenizer\.chat_template|tokenizer\.ggml\.(model|pre)": "text",
    r"split\.(tensors\.)?count|tokenizer\.ggml\.\w+_token_id": "integer",
    r"tokenizer\.ggml\.(tokens|merges)": "list of text",
    r"tokenizer\.ggml\.(token_type|suppress_tokens|eos_token_ids)": "list of integer",
    r"tokenizer\.ggml\.scores": "list of float or list of integer",
}
"""The value types that GGUF prescribes in every architecture, by a pattern of keys."""
_TYPE_NAMES = {
    _Type.ARRAY: "list of",
    _Type.STRING: "text",
    _Type.FLOAT32: "float",
    _Type.FLOAT64: "float",
    _Type.BOOL: "bool",
}
_FORK_FORMATS: dict[int, str] = {NewerFormat.PQ2_0: "PQ2_0 (Q2_0 with groups of 128)", NewerFormat.PTQ1_0: "PTQ1_0"}
"""The ternary formats of PrismML's fork of llama.cpp, which llama.cpp itself does not read."""


class _CutOffError(ValueError):
    """The header continues after the bytes that may be read."""


class _Reader(gguf.GGUFReader):
    """The `gguf` library's reader, which trusts its file, with bounds checks. Raises ValueError for damage.

    It also reads lists faster: the library makes arrays for each item, and a vocabulary has 150,000 items. Here a list
    field holds only its file offset, under which `lists` has its numbers, or the raw bytes of its strings. Strings are
    decoded only on request, because a server that has read a header would keep their memory.

    The private methods, except `_build_newer_tensor`, override the library's. A tensor's field has these `parts`: the
    name's length, the name, the number of dimensions, the dimensions, the format and the data's offset.
    """

    def __init__(self, path: Path, max_header_bytes: int = _MAX_HEADER_BYTES) -> None:
        with path.open("rb") as file:
            header = file.read(_FILE_HEADER.size).ljust(_FILE_HEADER.size, b"\0")
        magic, version, tensor_count, key_count = _FILE_HEADER.unpack(header)
        if magic != b"GGUF":
            raise ValueError("it does not begin with GGUF")
        if not version & 0xFFFF:
            raise ValueError("it is big-endian, or has no version")
        if max(tensor_count, key_count) > _MAX_ENTRIES:
            raise ValueError(f"it claims {tensor_count} tensors and {key_count} keys")
        self.lists: dict[int, npt.NDArray[Any] | memoryview] = {}
        self._end = min(path.stat().st_size, max_header_bytes)
        super().__init__(str(path))

    def contents(self, field: gguf.ReaderField) -> Any:
        """Return the field's value, as `field.contents()` would."""
        if field.types[0] != _Type.ARRAY:
            return field.contents()
        items = self.lists[int(field.parts[-1][0])]
        return _strings(bytes(items)) if isinstance(items, memoryview) else items.tolist()

    def _push_field(self, field: gguf.ReaderField, skip_sum: bool = False) -> int:
        if field.name in self.fields:
            raise ValueError(f"it has the key {field.name!r} twice")
        actual_type = " ".join(_TYPE_NAMES.get(kind, "integer") for kind in field.types)
        for key_pattern, allowed_types in _VALUE_TYPES_BY_KEY_PATTERN.items():
            if re.fullmatch(key_pattern, field.name) and actual_type not in allowed_types.split(" or "):
                raise ValueError(f"{field.name} has the type {actual_type}, not {allowed_types}")
        if field.name.endswith("_token_id") and actual_type == "integer" and field.contents() in (-1, (1 << 32) - 1):
            return 0  # how some converters say that there is no such token
        return int(super()._push_field(field, skip_sum))

    def _get_field_parts(
        self, orig_offs: int, raw_type: int
    ) -> tuple[int, list[npt.NDArray[Any]], list[int], list[_Type]]:
        if raw_type != _Type.ARRAY:
            return super()._get_field_parts(orig_offs, raw_type)
        kind, count = struct.unpack("<IQ", self._get(orig_offs, np.uint8, 12).tobytes())
        begin = orig_offs + 12
        if count > _MAX_ITEMS:
            raise ValueError(f"it claims a list of {count} items")
        if kind == _Type.STRING:
            end = _end_of_strings(self.data.data[: self._end], begin, count)
            self.lists[orig_offs] = self.data.data[begin:end]
        elif kind in self.gguf_scalar_to_np:
            self.lists[orig_offs] = numbers = self._get(begin, self.gguf_scalar_to_np[kind], count)
            end = begin + numbers.nbytes
        else:  # llama.cpp refuses nested lists too
            raise ValueError(f"it has a list of type {kind}")
        return end - orig_offs, [np.array([orig_offs])], [0], [_Type.ARRAY, _Type(kind)]

    def _build_tensors(self, start_offs: int, fields: list[gguf.ReaderField]) -> None:
        self._end = len(self.data)
        _renumber_legacy_q2_0(fields, self._end - int(start_offs), int(self.alignment))
        spans = []
        for field in fields:
            *_, dimensions, (kind,), (offset,) = field.parts
            if not 1 <= len(dimensions) <= _MAX_DIMENSIONS:
                raise ValueError(f"{field.name} has {len(dimensions)} dimensions")
            shape = tuple(dimensions[::-1].tolist())
            if not (size := stored_bytes(int(kind), shape)):
                raise ValueError(f"{field.name} cannot have the shape {list(shape)} in format {kind}")
            if int(start_offs) + int(offset) + size > self._end:
                raise ValueError(f"{field.name} lies outside it")
            spans.append((int(offset), int(offset) + size, field.name))
        for (_, end, previous_name), (begin, _, name) in pairwise(sorted(spans)):
            if begin < end:
                raise ValueError(f"{name} shares bytes with {previous_name}")
        library_fields = [field for field in fields if field.parts[-2][0] in gguf.GGML_QUANT_SIZES]
        newer_fields = [field for field in fields if field.parts[-2][0] not in gguf.GGML_QUANT_SIZES]
        super()._build_tensors(start_offs, library_fields)
        self.tensors += [self._build_newer_tensor(start_offs, field) for field in newer_fields]

    def _build_newer_tensor(self, start: int, field: gguf.ReaderField) -> gguf.ReaderTensor:
        """Build a tensor in a format that the `gguf` library does not know."""
        *_, dimensions, (kind,), (offset,) = field.parts
        shape = tuple(dimensions[::-1].tolist())
        data_offset = int(start) + int(offset)
        data = self._get(data_offset, np.uint8, stored_bytes(int(kind), shape) or 0).reshape(*shape[:-1], -1)
        tensor_format: Any = NewerFormat(int(kind))
        return gguf.ReaderTensor(
            field.name, tensor_format, dimensions, math.prod(shape), data.size, data_offset, data, field
        )

    def _get(self, offset: int, dtype: npt.DTypeLike, count: int = 1, override_order: Any = None) -> npt.NDArray[Any]:
        if int(offset) + int(count) * np.dtype(dtype).itemsize > self._end:
            raise _CutOffError("its header is cut off")
        return np.frombuffer(self.data, dtype, int(count), int(offset))


def _renumber_legacy_q2_0(fields: list[gguf.ReaderField], data_bytes: int, alignment: int) -> None:
    """Relabel tensors as PQ2_0 if they have its layout but Q2_0's type id.

    PrismML's fork used that type id before llama.cpp gave it to groups of 64 weights. Only the distance to the next
    tensor tells the two apart. All of a file's tensors must agree, so that one damaged offset changes no format.
    """
    q2_0_fields = [field for field in fields if int(field.parts[-2][0]) == NewerFormat.Q2_0]
    offsets = sorted({int(field.parts[-1][0]) for field in fields})
    distances = {begin: end - begin for begin, end in pairwise([*offsets, data_bytes])}
    fits_groups_of_64 = True  # the padding after a tiny tensor can leave room for either layout
    for field in q2_0_fields:
        *_, dimensions, _, (offset,) = field.parts
        shape = tuple(dimensions[::-1].tolist())
        distance = distances[int(offset)]
        legacy_bytes = stored_bytes(NewerFormat.PQ2_0, shape) if len(shape) <= _MAX_DIMENSIONS else None
        if not legacy_bytes or not legacy_bytes <= distance < legacy_bytes + alignment:
            return
        if distance < (stored_bytes(NewerFormat.Q2_0, shape) or 0):
            fits_groups_of_64 = False
    if not fits_groups_of_64:
        for field in q2_0_fields:
            field.parts[-2] = np.array([NewerFormat.PQ2_0], np.uint32)


def _end_of_strings(data: memoryview, begin: int, count: int) -> int:
    """Return the offset after `count` length-prefixed strings. Raises ValueError if the file ends first."""
    with suppress(struct.error, OverflowError):
        for _ in range(count):
            begin += 8 + _unpack_length(data, begin)[0]
        if begin <= len(data):
            return begin
    raise _CutOffError("it ends in the middle of a list")


def _strings(data: bytes) -> list[str]:
    items = []
    end = 0
    size = len(data)
    while end < size:
        begin = end + 8
        end = begin + _unpack_length(data, end)[0]
        items.append(data[begin:end].decode())
    return items


def gguf_paths(path: Path) -> list[Path]:
    """Return the file's path, or all paths of a split GGUF. Raises ModelConfigError if a part is missing."""
    paths = [path.with_name(name) for name in gguf_files(path.name)]
    for part in paths:
        if not part.is_file():
            raise ModelConfigError(f"{part} is missing: fetch all {len(paths)} parts of the GGUF into one directory")
    return paths


def _read(path: Path) -> _Reader:
    with _explaining_failure(path):
        return _Reader(path)


@contextmanager
def _explaining_failure(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ModelConfigError(describe_unreadable(path, error)) from None
    except ValueError as error:
        raise DamagedFileError(path, f"is no GGUF file that can be read ({error})", "fetch it again") from None


class _LeadingReader(_Reader):
    """Reads only the first `_LEADING_BYTES` of the header, and keeps the fields that fit."""

    def __init__(self, path: Path) -> None:
        try:
            super().__init__(path, _LEADING_BYTES)
        except _CutOffError:
            if path.stat().st_size <= _LEADING_BYTES:
                raise


def read_leading_metadata(path: Path) -> dict[str, Any]:
    """Return the architecture, the type and the numbers that precede the vocabulary, where converters put them.

    The vocabulary makes up nearly all of a header. Raises ModelConfigError.
    """
    with _explaining_failure(path):
        fields = _LeadingReader(path.with_name(gguf_files(path.name)[0])).fields
        # A description need not be in UTF-8 for the model to run.
        scalar_fields = {key: item for key, item in fields.items() if item.types[0] not in (_Type.ARRAY, _Type.STRING)}
        scalar_fields |= {key: fields[key] for key in fields.keys() & {"general.architecture", "general.type"}}
        return {key: field.contents() for key, field in scalar_fields.items()}


def places_in_header(path: Path, known: int) -> dict[str, tuple[int, int]] | None:
    """Return each tensor's offset and length from a file's first `known` bytes, or None if the header is longer.

    The result is empty for a damaged file, and `GgufContainer` reports the damage.
    """
    try:
        return {tensor.name: (tensor.data_offset, int(tensor.n_bytes)) for tensor in _Reader(path, known).tensors}
    except _CutOffError:
        return None if known < min(path.stat().st_size, _MAX_HEADER_BYTES) else {}
    except ValueError:
        return {}


class GgufContainer:
    """An opened GGUF file. In a split GGUF, the first part has the metadata, and all parts have tensors.

    `tensors` uses the file's names. Raises ModelConfigError for a file that is damaged or lacks a part.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        parts = [_read(part) for part in gguf_paths(path)]
        self._reader = parts[0]
        all_tensors = [tensor for part in parts for tensor in part.tensors]
        self.tensors = {tensor.name: tensor for tensor in all_tensors}
        if (count := self.optional("split.count", 0) or 1) != len(parts):
            raise ModelConfigError(
                f"{path}: split.count is {count}: its parts must have their names, NAME-00001-of-{count:05}.gguf and on"
            )
        if count > 1:
            stated_count = self.optional("split.tensors.count", len(all_tensors))
            if not len(self.tensors) == len(all_tensors) == stated_count:
                raise ModelConfigError(f"{path}: the parts do not hold each tensor once: fetch all of them again")

    def header_digest(self) -> bytes:
        """Return a digest that covers all metadata."""
        return xxhash.xxh3_128_digest(self._reader.data.data[: self._reader.data_offset])

    def required(self, key: str) -> Any:
        """Return a metadata value. Raises ModelConfigError if the key is missing."""
        if key not in self._reader.fields:
            raise ModelConfigError(f"the GGUF metadata lacks {key}: fetch {self.path} again")
        return self.optional(key, None)

    def optional(self, key: str, default: Any) -> Any:
        """Return a metadata value, or `default` if the key is missing."""
        field = self._reader.fields.get(key)
        try:
            return default if field is None else self._reader.contents(field)
        except UnicodeDecodeError:
            raise ModelConfigError(f"{self.path}: {key} is not in UTF-8: fetch it again") from None

    def types_of(self, key: str) -> list[_Type]:
        """Return the type of a value and, for a list, also the type of its items."""
        return self._reader.fields[key].types

    def keys_under(self, prefix: str) -> list[str]:
        return [key for key in self._reader.fields if key.startswith(prefix)]

    def under(self, prefix: str) -> dict[str, Any]:
        """Return the metadata whose keys begin with `prefix`, with the prefix removed."""
        return {key.removeprefix(prefix): self.required(key) for key in self.keys_under(prefix)}

    def check_llama_cpp_formats(self) -> None:
        """Raise ModelConfigError for a format of PrismML's fork, which llama.cpp would report as damage."""
        for tensor in self.tensors.values():
            if name := _FORK_FORMATS.get(tensor.tensor_type):
                raise ModelConfigError(
                    f"{self.path} is in the format {name}, which llama.cpp does not read: use --engine packed on a "
                    "CPU, or take this model's file with groups of 64, whose name has Q2_g64, or else Q2_0"
                )

    def stored(self, name: str) -> StoredTensor:
        """Return a tensor, with shape [rows, columns]. Raises ModelConfigError if its format cannot be dequantized."""
        tensor = self.unchecked(name)
        check_format(f"{self.path}: {name}", tensor.kind)
        return tensor

    def unchecked(self, name: str) -> StoredTensor:
        """Return a tensor as `stored` does, but in any format."""
        tensor = self.tensors[name]
        data = tensor.data.reshape(len(tensor.data), -1) if tensor.data.ndim > 1 else tensor.data
        return StoredTensor(int(tensor.tensor_type), data.view(np.uint8), tuple(tensor.shape[::-1].tolist()))
