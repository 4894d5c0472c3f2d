"""Hints for weights that are read once from a mapped file: what comes next, and what this process is done with."""

from __future__ import annotations

import mmap
from contextlib import suppress

import numpy as np

_AT_ONCE = 1 << 17
"""Linux reads no more for one hint than the disk's own read-ahead, and this is the usual one."""


def read_ahead(data: np.ndarray, beyond: int) -> None:
    """Have the disk read these bytes and so many after them, without waiting. Nothing, unless they are a file's."""
    if (found := _mapped(data)) is not None:
        memory, begin, end = found
        with suppress(OSError):
            for first in range(begin, min(end + beyond, len(memory)), _AT_ONCE):
                memory.madvise(mmap.MADV_WILLNEED, first, _AT_ONCE)


def release(data: np.ndarray) -> None:
    """Take these bytes out of the process's memory, if they are a file's. They can still be read."""
    if (found := _mapped(data)) is not None:
        memory, begin, end = found
        with suppress(OSError):  # locked pages stay
            memory.madvise(mmap.MADV_DONTNEED, begin, end - begin)


def _mapped(data: np.ndarray) -> tuple[mmap.mmap, int, int] | None:
    """The mapping that an array lies in, from the start of its first page to its end. One that can be written does not
    count: it would lose its contents."""
    owner: object = data
    while isinstance(owner, np.ndarray | memoryview):
        owner = owner.base if isinstance(owner, np.ndarray) else owner.obj
    if not isinstance(owner, mmap.mmap) or not hasattr(owner, "madvise") or not data.size:
        return None
    whole = np.frombuffer(owner, np.uint8)
    if whole.flags.writeable:
        return None
    begin, end = (address - whole.ctypes.data for address in np.lib.array_utils.byte_bounds(data))
    return owner, begin - begin % mmap.PAGESIZE, end
