"""Reserves address space, and controls which pages of it, or of a mapped file, take physical memory."""

import ctypes
import mmap
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ctypes import c_size_t, c_void_p
from typing import Final

from dspark_proto.system import Memory, c_library

if sys.platform == "win32":
    from dspark_proto.system import win32
    from dspark_proto.system.memory import MEM_COMMIT, MEM_DECOMMIT, MEM_RESERVE, allocate_region, virtual_alloc
else:
    from dspark_proto.system.memory import map_anonymous

MUST_COMMIT: Final = sys.platform == "win32"
"""Whether `sparse_memory` needs a `commit` before it is read or written. Windows does not overcommit memory."""
_READ_AHEAD_BYTES = 1 << 17
"""The usual read-ahead size of a disk. Linux reads no more than that size for one hint."""
_M_ARENA_MAX = -8


def sparse_memory(size: int) -> Memory:
    """Reserve address space of which only small, scattered parts may ever be written. Raises MemoryError.

    `size` may exceed the machine's memory. Huge pages are off, because each small part would take a whole page.
    See also `MUST_COMMIT`.
    """
    if sys.platform == "win32":
        return allocate_region(size, MEM_RESERVE)
    elif sys.platform == "linux":
        return map_anonymous(size, mmap.MAP_NORESERVE, advice=[mmap.MADV_NOHUGEPAGE])
    else:
        return map_anonymous(size)


def address_of(memory: Memory) -> int:
    """Return the virtual address of a mapping's first byte."""
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def commit(memory: Memory, start: int, size: int) -> None:
    """Make a range of `sparse_memory` usable. Committed bytes keep their values. Raises MemoryError."""
    if sys.platform == "win32" and size:
        virtual_alloc(address_of(memory) + start, size, MEM_COMMIT)


def decommit(memory: Memory, start: int, size: int) -> None:
    """Give the whole pages within a range back to the system. In `sparse_memory` they then need a new `commit`.

    Their content is undefined until it is written again: macOS keeps the old bytes for as long as it has spare RAM.
    """
    aligned_start = (start + mmap.PAGESIZE - 1) // mmap.PAGESIZE * mmap.PAGESIZE
    aligned_end = (start + size) // mmap.PAGESIZE * mmap.PAGESIZE
    aligned_size = aligned_end - aligned_start
    if aligned_size <= 0:
        return
    if sys.platform == "win32":
        address = c_void_p(address_of(memory) + aligned_start)
        win32.check(win32.kernel32.VirtualFree(address, c_size_t(aligned_size), MEM_DECOMMIT))
        if not vars(memory)["is_sparse"]:  # `anonymous_memory` must stay usable
            commit(memory, aligned_start, aligned_size)
    elif sys.platform == "darwin":
        # There MADV_DONTNEED only makes the pages the first to be compressed or swapped.
        memory.madvise(mmap.MADV_FREE, aligned_start, aligned_size)
    else:
        memory.madvise(mmap.MADV_DONTNEED, aligned_start, aligned_size)


def trim_heap() -> None:
    """Give the freed memory that malloc retains back to the system. Only glibc retains much, and has this call."""
    malloc_trim = getattr(c_library(), "malloc_trim", None)
    if malloc_trim is not None:
        malloc_trim(0)


@contextmanager
def shrink_threads(stack_bytes: int) -> Iterator[None]:
    """Let the threads that start in the block reserve little address space, which `ulimit -v` counts even if unused.

    By default each has a stack of 8 MiB, and glibc reserves a heap of 64 MiB for each of the first threads.
    """
    mallopt = getattr(c_library(), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, 1)
    earlier_stack_bytes = threading.stack_size(stack_bytes)
    try:
        yield
    finally:
        threading.stack_size(earlier_stack_bytes)


def read_ahead(mapped: mmap.mmap, base: int, start: int, end: int) -> None:
    """Prefetch a range of a file that is mapped at the address `base`, without waiting for the disk."""
    if sys.platform == "win32":
        entry = (c_size_t * 2)(base + start, end - start)  # WIN32_MEMORY_RANGE_ENTRY
        win32.kernel32.PrefetchVirtualMemory(win32.CURRENT_PROCESS, c_size_t(1), entry, 0)
    else:
        with suppress(OSError):
            for offset in range(start, end, _READ_AHEAD_BYTES):
                mapped.madvise(mmap.MADV_WILLNEED, offset, min(end - offset, _READ_AHEAD_BYTES))


def release_pages(mapped: mmap.mmap, base: int, start: int, end: int) -> None:
    """Remove a range of a file that is mapped at the address `base` from the resident set. It stays readable."""
    if sys.platform == "win32":
        # Unlocking pages that are not locked removes them from the working set.
        win32.kernel32.VirtualUnlock(c_void_p(base + start), c_size_t(end - start))
    else:
        with suppress(OSError):  # locked pages stay
            mapped.madvise(mmap.MADV_DONTNEED, start, end - start)
