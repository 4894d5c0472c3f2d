"""Paging hints for weights that are read once from a mapped file while a model loads.

Read-ahead keeps the disk busy while the previous tensor is converted. Releasing a tensor's pages afterwards keeps the
file from counting towards this process's resident memory, next to the converted copy.
"""

import mmap
from collections.abc import Buffer, Iterator
from contextlib import contextmanager
from typing import Any, cast
from weakref import WeakKeyDictionary

import numpy as np

from dspark import system

_READ_AHEAD_BYTES = 1 << 24
"""The bytes to prefetch after a matrix, since the next tensor in its file is needed soon."""
_PAGE_TABLE_BYTES = mmap.PAGESIZE**2 // 8
"""The bytes that one page table maps. A page fault may map all of that range around the byte that is read."""
_CHUNK_BYTES = 1 << 20
_requested_chunks: WeakKeyDictionary[mmap.mmap, set[int]] = WeakKeyDictionary()
"""The offsets of each mapping's chunks that were read ahead. A request takes time even if its pages are cached."""


@contextmanager
def read_once(*arrays: np.ndarray) -> Iterator[None]:
    """Prefetch arrays that may be mapped from a file, and release their pages after the block."""
    for data in arrays:
        _read_ahead(data, _READ_AHEAD_BYTES if data is arrays[-1] else 0)
    yield
    for data in arrays:
        _release(data)


def find_owner(data: np.ndarray) -> Buffer:
    """Return the object that owns an array's memory, such as the mapping of its file."""
    owner: Any = data
    while isinstance(owner, memoryview) or (isinstance(owner, np.ndarray) and owner.base is not None):
        owner = owner.obj if isinstance(owner, memoryview) else owner.base
    return cast(Buffer, owner)


def _read_ahead(data: np.ndarray, extra_bytes: int) -> None:
    """Prefetch a mapped array and `extra_bytes` after it, without waiting. Ignore an array that is not mapped."""
    if (mapped_range := _find_mapped_range(data, mmap.PAGESIZE)) is None:
        return
    memory, base, begin, end = mapped_range
    requested_offsets = _requested_chunks.setdefault(memory, set())
    for offset in range(begin - begin % _CHUNK_BYTES, min(end + extra_bytes, len(memory)), _CHUNK_BYTES):
        if offset not in requested_offsets:
            requested_offsets.add(offset)
            system.read_ahead(memory, base, offset, min(offset + _CHUNK_BYTES, len(memory)))


def _release(data: np.ndarray) -> None:
    """Unmap the pages around a mapped array from this process. A later read faults them in again."""
    if (mapped_range := _find_mapped_range(data, _PAGE_TABLE_BYTES)) is not None:
        system.release_pages(*mapped_range)


def _find_mapped_range(data: np.ndarray, unit: int) -> tuple[mmap.mmap, int, int, int] | None:
    """Return an array's read-only mapping, its address, and the array's offsets, rounded outwards to `unit` bytes.

    Return None for other memory. Releasing the pages of a writable mapping would lose their contents.
    """
    owner = find_owner(data)
    if not isinstance(owner, mmap.mmap) or not data.size:
        return None
    whole = np.frombuffer(owner, np.uint8)
    if whole.flags.writeable:
        return None
    begin, end = np.lib.array_utils.byte_bounds(data)
    base = whole.ctypes.data
    return (
        owner,
        base,
        max(0, begin - begin % unit - base),
        min(len(owner), end + -end % unit - base),
    )
