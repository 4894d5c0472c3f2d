"""The container of a GGUF: its metadata and its tensors where they lie. It knows no architecture.

The `gguf` library reads the header; nothing is executed from the file.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import gguf
import numpy as np
import numpy.typing as npt
from gguf import GGUFValueType as _Type

from dspark.models.config import ModelConfigError
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.files.weight_files import gguf_files


class _Reader(gguf.GGUFReader):
    """The library's reader, with a quicker way to lists: it makes arrays for each item, and a vocabulary has 150,000.

    lists: by the offset that stands in a field's last part, the items: numbers, or the bytes of strings.
    """

    def __init__(self, path: str) -> None:
        self.lists: dict[int, list[Any]] = {}
        super().__init__(path)

    def contents(self, field: gguf.ReaderField) -> Any:
        """What `field.contents()` gives."""
        if field.types[:1] != [_Type.ARRAY] or self.byte_order == "S":
            return field.contents()
        items = self.lists[int(field.parts[-1][0])]
        return [str(item, "utf-8") for item in items] if field.types[-1] == _Type.STRING else items

    def _get_field_parts(
        self, orig_offs: int, raw_type: int
    ) -> tuple[int, list[npt.NDArray[Any]], list[int], list[_Type]]:
        kind = int.from_bytes(self.data[orig_offs : orig_offs + 4].tobytes(), "little")
        if raw_type != _Type.ARRAY or kind == _Type.ARRAY or self.byte_order == "S":
            return super()._get_field_parts(orig_offs, raw_type)
        begin = orig_offs + 12
        count = int.from_bytes(self.data[orig_offs + 4 : begin].tobytes(), "little")
        if kind == _Type.STRING:
            items, end = _strings(self.data.data, begin, count)
        else:
            numbers = self._get(begin, self.gguf_scalar_to_np[_Type(kind)], count)
            items, end = numbers.tolist(), begin + numbers.nbytes
        self.lists[orig_offs] = items
        return end - orig_offs, [np.array([orig_offs])], [0], [_Type.ARRAY, _Type(kind)]

    def _get(self, offset: int, dtype: npt.DTypeLike, count: int = 1, override_order: Any = None) -> npt.NDArray[Any]:
        if self.byte_order == "S":
            return super()._get(offset, dtype, count, override_order)
        return np.frombuffer(self.data, dtype, int(count), int(offset))


def _strings(data: memoryview, begin: int, count: int) -> tuple[list[bytes], int]:
    """`count` strings, each behind its length, and where they end. Raises ValueError where the file ends first."""
    items = []
    for _ in range(count):
        text = begin + 8
        begin = text + int.from_bytes(data[text - 8 : text], "little")
        if begin > len(data):
            raise ValueError("it ends in the middle of a list")
        items.append(bytes(data[text:begin]))
    return items, begin


def gguf_paths(path: Path) -> list[Path]:
    """The file, or all parts of a split one. Raises ModelConfigError where one is missing."""
    paths = [path.with_name(name) for name in gguf_files(path.name)]
    for part in paths:
        if not part.is_file():
            raise ModelConfigError(f"{part} is missing: fetch all {len(paths)} parts of the GGUF into one directory")
    return paths


def _read(path: Path) -> _Reader:
    try:
        return _Reader(str(path))
    except ValueError as error:
        raise ModelConfigError(f"{path} is no GGUF file that can be read ({error}): fetch it again") from None


class GgufContainer:
    """An opened GGUF file. Of a split one, the first part has the metadata and every part some of the tensors.

    tensors: by their names in the file. Raises ModelConfigError for a file that is damaged or lacks a part.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        parts = [_read(part) for part in gguf_paths(path)]
        self._reader, listed = parts[0], [tensor for part in parts for tensor in part.tensors]
        self.tensors = {tensor.name: tensor for tensor in listed}
        if (count := self.optional("split.count", 0) or 1) != len(parts):
            raise ModelConfigError(
                f"{path}: split.count is {count}: its parts must have their names, NAME-00001-of-{count:05}.gguf and on"
            )
        if count > 1 and not len(self.tensors) == len(listed) == self.optional("split.tensors.count", len(listed)):
            raise ModelConfigError(f"{path}: the parts do not hold each tensor once: fetch all of them again")

    def required(self, key: str) -> Any:
        """A value of the metadata. Raises ModelConfigError where the file lacks it."""
        if key not in self._reader.fields:
            raise ModelConfigError(f"the GGUF metadata lacks {key}")
        return self.optional(key, None)

    def optional(self, key: str, default: Any) -> Any:
        """A value of the metadata."""
        field = self._reader.fields.get(key)
        return default if field is None else self._reader.contents(field)

    def under(self, prefix: str) -> dict[str, Any]:
        """The metadata whose keys begin with `prefix`, without it."""
        return {key.removeprefix(prefix): self.required(key) for key in self._reader.fields if key.startswith(prefix)}

    def stored(self, name: str) -> StoredTensor:
        """One of `tensors`, with the rows first in its shape."""
        tensor = self.tensors[name]
        data = tensor.data.reshape(len(tensor.data), -1) if tensor.data.ndim > 1 else tensor.data
        return StoredTensor(int(tensor.tensor_type), data.view(np.uint8), tuple(int(n) for n in reversed(tensor.shape)))
