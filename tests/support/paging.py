"""Makes Linux reclaim this process's pages at once, as some kernels do with idle pages in the course of hours."""

import ctypes
import mmap
from pathlib import Path

import psutil

MADV_PAGEOUT = 21


def page_out():
    """Drop the pages of mapped files, and swap out the others if the machine has swap."""
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
    for mapping in psutil.Process().memory_maps(grouped=False):
        start, end = (int(address, 16) for address in mapping.addr.split("-"))
        # MADV_PAGEOUT spares what other processes map too, such as libraries. Their unchanged pages can be unmapped.
        is_unchanged = "w" not in mapping.perms and mapping.anonymous == mapping.swap == 0
        advice = mmap.MADV_DONTNEED if is_unchanged and Path(mapping.path).is_file() else MADV_PAGEOUT
        madvise(start, end - start, advice)
