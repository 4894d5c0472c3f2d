"""Allocates page-aligned memory directly from the operating system."""

import ctypes
import mmap
import sys
import weakref
from collections.abc import Sequence
from contextlib import suppress
from ctypes import c_size_t, c_void_p
from typing import Any, cast

Memory = mmap.mmap
"""Private zero-filled memory, which is freed with its last reference.

Use it only as a buffer, because on Windows it is really a ctypes array.
"""

if sys.platform == "win32":
    from . import win32

    MEM_COMMIT = 0x1000
    MEM_RESERVE = 0x2000
    MEM_DECOMMIT = 0x4000
    MEM_RELEASE = 0x8000
    PAGE_READWRITE = 0x4

    def virtual_alloc(address: int | None, size: int, allocation_type: int) -> int:
        """Call `VirtualAlloc`, and return the address or raise MemoryError."""
        allocated = win32.kernel32.VirtualAlloc(c_void_p(address), c_size_t(size), allocation_type, PAGE_READWRITE)
        if not allocated:
            raise MemoryError(f"Windows has no {size >> 20} MiB left, in memory and its paging file together")
        return int(allocated)

    def allocate_region(size: int, allocation_type: int) -> Memory:
        """Allocate with `VirtualAlloc`. Python's `mmap` would create a section, of which no part can be decommitted."""
        address = virtual_alloc(None, size, allocation_type)
        memory: Any = (ctypes.c_ubyte * size).from_address(address)
        memory.is_sparse = not allocation_type & MEM_COMMIT
        finalizer = weakref.finalize(memory, win32.kernel32.VirtualFree, c_void_p(address), c_size_t(0), MEM_RELEASE)
        finalizer.atexit = False
        return cast(Memory, memory)

else:
    import resource

    MADV_POPULATE_WRITE = 23
    """Linux's value, which Python's `mmap` lacks."""

    def map_anonymous(size: int, flags: int = 0, advice: Sequence[int] = ()) -> Memory:
        """Create a private mapping with the additional `flags`, and pass each `advice` to `madvise`."""
        try:
            memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | flags)
        except OSError as error:
            raise MemoryError(str(error)) from None
        with suppress(OSError):  # an old kernel may not know the advice
            for option in advice:
                memory.madvise(option)
        return memory


def anonymous_memory(size: int, *, huge: bool = False, prefault: bool = False) -> Memory:
    """Allocate `size` bytes, whose pages take physical memory when they are first written. Raises MemoryError.

    On Linux, two options avoid a page fault for every 4 kB: `huge` asks for transparent huge pages, and `prefault`
    faults all pages in now.
    """
    if sys.platform == "win32":
        return allocate_region(size, MEM_RESERVE | MEM_COMMIT)
    elif sys.platform == "linux":
        advice = []
        if huge:
            advice.append(mmap.MADV_HUGEPAGE)
        if prefault:
            advice.append(MADV_POPULATE_WRITE)
        return map_anonymous(size, advice=advice)
    else:
        return map_anonymous(size)


def max_locked_bytes() -> int | None:
    """Return how much memory this process may lock (`ulimit -l`), or None if there is no limit."""
    if sys.platform == "win32":
        return None
    else:
        soft_limit, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
        return None if soft_limit == resource.RLIM_INFINITY else soft_limit
