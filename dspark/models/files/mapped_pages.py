"""Hints for weights that are read once from a mapped file: what comes next, and what this process is done with."""

import mmap
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakKeyDictionary

import numpy as np

from dspark import system

_READ_AHEAD_BYTES = 1 << 24
"""What follows a matrix in its file is wanted soon too, and the disk should not wait until it is asked for."""
_PAGE_TABLE_BYTES = mmap.PAGESIZE**2 // 8
"""What one page table maps. Reading a byte may bring all its neighbours within that into the process."""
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


def _read_ahead(data: np.ndarray, beyond: int) -> None:
    """Have the disk read these bytes and so many after them, without waiting. Nothing, unless they are a file's."""
    if (found := _mapped(data, mmap.PAGESIZE)) is None:
        return
    memory, base, begin, end = found
    requested = _requested_chunks.setdefault(memory, set())
    for offset in range(begin - begin % _CHUNK_BYTES, min(end + beyond, len(memory)), _CHUNK_BYTES):
        if offset not in requested:
            requested.add(offset)
            system.read_ahead(memory, base, offset, min(offset + _CHUNK_BYTES, len(memory)))


def _release(data: np.ndarray) -> None:
    """Take these bytes and their neighbours out of the process, if they are a file's. They can still be read."""
    if (found := _mapped(data, _PAGE_TABLE_BYTES)) is not None:
        system.release_pages(*found)


def _mapped(data: np.ndarray, unit: int) -> tuple[mmap.mmap, int, int, int] | None:
    """The mapping that an array lies in, its address, and from where to where, in whole units of addresses. One that
    can be written does not count: it would lose its contents."""
    owner: object = data
    while isinstance(owner, np.ndarray | memoryview):
        owner = owner.base if isinstance(owner, np.ndarray) else owner.obj
    if not isinstance(owner, mmap.mmap) or not data.size:
        return None
    whole = np.frombuffer(owner, np.uint8)
    if whole.flags.writeable:
        return None
    begin, end = np.lib.array_utils.byte_bounds(data)
    base = whole.ctypes.data
    return owner, base, max(0, begin - begin % unit - base), min(len(owner), end + -end % unit - base)
