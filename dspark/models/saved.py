"""The form in which every engine hands out copies of its cache, and takes them back from any process."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from dspark.system import anonymous_memory

Bytes: TypeAlias = NDArray[np.uint8]
Saved: TypeAlias = list[Bytes]
"""Flat arrays of bytes. The first is a head of a few numbers, and what the others hold is the engine's own affair."""
PIECE = 256
"""A piece of a text's rows starts at a multiple of this."""


def pool_slack(slots: int, drafts: int, piece: int = PIECE) -> int:
    """The positions that a cache needs beyond `--kv-cache-tokens`, for rounds of at most so many drafts.

    Prompts need none, since they count in full from their admission. Each slot may hold a round's drafts, and running
    requests may grow by a piece while the text that makes room for them is still being saved.
    """
    return slots * drafts + piece


def head(*numbers: int) -> Bytes:
    return np.array(numbers, "<i8").view(np.uint8)


def read_head(saved: Saved, count: int, arrays: int | None = 2) -> list[int]:
    """Its `count` numbers. Raises ValueError unless there are so many, and so many arrays with the head."""
    if not saved or saved[0].nbytes != 8 * count or arrays not in (None, len(saved)):
        raise ValueError("these bytes were not saved from the cache of this model")
    return list(np.frombuffer(saved[0], "<i8").tolist())


def check_piece(start: int, count: int, length: int) -> None:
    """Raises ValueError unless a slot of that length has the piece [start, count)."""
    if start % PIECE or not 0 <= start <= count <= length:
        raise ValueError(f"a slot of {length} positions has no piece from {start} to {count}")


def check_saved_piece(first: int, end: int, start: int, count: int) -> None:
    """Raises ValueError unless what was saved, [first, end), begins with [start, count)."""
    if first != start or end < count:
        raise ValueError(f"positions {first} to {end} were saved, not {start} to {count}")


def fresh(size: int) -> Bytes:
    """For a copy that is about to fill it. Raises MemoryError."""
    return np.frombuffer(anonymous_memory(size, huge=True, at_once=True), np.uint8) if size else np.empty(0, np.uint8)


def split(data: Bytes, sizes: Sequence[int]) -> list[Bytes]:
    """Views of so many bytes each. Raises ValueError unless that is all of it."""
    if data.nbytes != sum(sizes):
        raise ValueError(f"{data.nbytes} bytes were saved, where this model's cache has {sum(sizes)}")
    flat = np.frombuffer(data, np.uint8)
    return [flat[begin:end] for begin, end in pairwise(accumulate(sizes, initial=0))]


def shaped(data: Bytes, forms: Sequence[tuple[tuple[int, ...], np.dtype[Any]]]) -> list[np.ndarray]:
    """`split` into arrays of these shapes and types."""
    parts = split(data, [math.prod(shape) * dtype.itemsize for shape, dtype in forms])
    return [part.view(dtype).reshape(shape) for part, (shape, dtype) in zip(parts, forms, strict=True)]


def gathered(parts: Sequence[np.ndarray]) -> Bytes:
    """A copy of them, one behind the other. Raises MemoryError."""
    data = fresh(sum(part.nbytes for part in parts))
    for copy, part in zip(shaped(data, [(part.shape, part.dtype) for part in parts]), parts, strict=True):
        copy[...] = part
    return data
