"""The format in which every engine offloads KV entries and recurrent states to host memory, for the prefix cache.

A range of positions is [start, count), so `count` is its end. The bytes may be written to disk and restored by another
process, so each function that reads them checks their sizes.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dspark.system import anonymous_memory

type Bytes = NDArray[np.uint8]
type Saved = list[Bytes]
"""Flat arrays of bytes. The first is a header of a few int64 values, and the engine defines the others."""
TRANSFER_BLOCK = 256
"""The block size of KV transfers, in tokens. A transferred range starts at a multiple of it."""


class RemoteSaved(ABC):
    """A handle to offloaded bytes that other ranks hold. The target can restore from the handle or from the bytes."""

    @abstractmethod
    def collect(self) -> Saved:
        """Copy all the bytes into this process."""


def pool_slack(slots: int, drafts: int, piece: int = TRANSFER_BLOCK) -> int:
    """Return how many positions a KV pool needs beyond `--kv-cache-tokens`, for rounds of up to `drafts` drafts.

    Prompts need no slack, because they count in full from their admission. Each slot may hold one round's drafts.
    Running requests may also grow by one block, of `piece` positions, while the sequence that is evicted for them is
    still being offloaded.
    """
    return slots * drafts + piece


def encode_header(*numbers: int) -> Bytes:
    return np.array(numbers, "<i8").view(np.uint8)


def decode_header(saved: Saved, count: int, arrays: int | None = 2) -> list[int]:
    """Decode a header of `count` numbers.

    Raises ValueError if it has another size, or unless `saved` has `arrays` arrays including the header. None allows
    any number of arrays.
    """
    if not saved or saved[0].nbytes != 8 * count or arrays not in (None, len(saved)):
        raise ValueError("these bytes were not saved from the cache of this model")
    return list(np.frombuffer(saved[0], "<i8").tolist())


def check_range(start: int, count: int, length: int) -> None:
    """Raise ValueError unless [start, count) begins at a block boundary and fits a slot of `length` positions."""
    if start % TRANSFER_BLOCK or not 0 <= start <= count <= length:
        raise ValueError(f"a slot of {length} positions has no piece from {start} to {count}")


def check_saved_range(saved_start: int, saved_end: int, start: int, count: int) -> None:
    """Raise ValueError unless the saved range begins with the requested range [start, count)."""
    if saved_start != start or saved_end < count:
        raise ValueError(f"positions {saved_start} to {saved_end} were saved, not {start} to {count}")


def allocate(size: int) -> Bytes:
    """Allocate and commit `size` bytes, for a caller that is about to fill them. Raises MemoryError."""
    return np.frombuffer(anonymous_memory(size, huge=True, prefault=True), np.uint8) if size else np.empty(0, np.uint8)


def split(data: Bytes, sizes: Sequence[int]) -> list[Bytes]:
    """Split `data` into views of these sizes in bytes. Raises ValueError unless they cover it exactly."""
    if data.nbytes != sum(sizes):
        raise ValueError(f"{data.nbytes} bytes were saved, where this model's cache has {sum(sizes)}")
    flat = np.frombuffer(data, np.uint8)
    return [flat[begin:end] for begin, end in pairwise(accumulate(sizes, initial=0))]


def split_arrays(data: Bytes, layouts: Sequence[tuple[tuple[int, ...], np.dtype[Any]]]) -> list[np.ndarray]:
    """Split `data` into views with these shapes and dtypes. Raises ValueError unless they cover it exactly."""
    parts = split(data, [math.prod(shape) * dtype.itemsize for shape, dtype in layouts])
    return [part.view(dtype).reshape(shape) for part, (shape, dtype) in zip(parts, layouts, strict=True)]


def concatenate(parts: Sequence[np.ndarray]) -> Bytes:
    """Copy the bytes of the arrays into one new buffer, in order. Raises MemoryError."""
    data = allocate(sum(part.nbytes for part in parts))
    for destination, part in zip(split_arrays(data, [(part.shape, part.dtype) for part in parts]), parts, strict=True):
        destination[...] = part
    return data
