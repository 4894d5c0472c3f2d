"""Linux's transparent huge pages. Where a call is refused, as on an old kernel, nothing changes."""

from __future__ import annotations

import ctypes
from collections.abc import Iterable
from pathlib import Path

from dspark import system

SIZE = 2 << 20
SETTING = Path("/sys/kernel/mm/transparent_hugepage/enabled")
_MADV_HUGEPAGE = 14
_MADV_COLLAPSE = 25


def are_offered() -> bool:
    try:
        return "[never]" not in SETTING.read_text("ascii")
    except OSError:  # another system, or a kernel without them
        return False


def collapse(addresses: Iterable[int]) -> None:
    """Move what lies around these addresses into huge pages now. It needs Linux 6.1."""
    pages = {address & -SIZE for address in addresses}
    _advise((range(page, page + SIZE) for page in pages), _MADV_COLLAPSE)


def prefer(mappings: Iterable[range]) -> None:
    """Request huge pages for the parts of `mappings` that have not been written yet."""
    _advise(mappings, _MADV_HUGEPAGE)


def large_allocations() -> set[range]:
    """This process's mappings that belong to no file and can hold a huge page: how to find another library's memory."""
    found = set()
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        addresses, rights, _, _, _, *name = line.split(maxsplit=5)
        start, end = (int(address, 16) for address in addresses.split(b"-"))
        if rights == b"rw-p" and name in ([], [b"[heap]"]) and end - start >= SIZE:
            found.add(range(start, end))
    return found


def _advise(ranges: Iterable[range], advice: int) -> None:
    if (library := system.c_library()) is None:
        return
    madvise = library.madvise
    madvise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
    for addresses in ranges:
        madvise(addresses.start, len(addresses), advice)
