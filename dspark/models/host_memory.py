"""Memory for saved prefixes."""

from __future__ import annotations

import mmap
from contextlib import suppress


def own_mapping(size: int) -> mmap.mmap:
    """It returns to the system with its last reference, where the allocator would keep it. Raises MemoryError."""
    try:
        memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    except OSError as error:
        raise MemoryError(str(error)) from None
    with suppress(AttributeError, OSError):  # else a copy takes a page fault for every 4 kB
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memory
