"""Tunes glibc's ``malloc``, so that libzmq reuses heap memory for its messages instead of mapping new pages for each.

glibc serves a large block with ``mmap``, and unmaps it when it is freed. A reply with dense distributions then costs
600 page faults, which take longer than all copies of it. The drawback of the tuning is that the process keeps its peak
heap size. Nothing is changed without glibc, or if the user has set glibc's own environment variables.
"""

import os
from functools import lru_cache
from typing import Final

from .. import system

MMAP_THRESHOLD_BYTES: Final = 32 * 2**20
"""Blocks up to this size come from the heap. This is the highest value that glibc allows."""

_TRIM_BYTES: Final = 256 * 2**20
"""Up to this much free memory at the heap's end is not returned to the kernel."""

# The parameter numbers of `mallopt`.
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_VARIABLES: Final = ("GLIBC_TUNABLES", "MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_")


@lru_cache(maxsize=1)
def keep_message_memory() -> bool:
    """Apply the tuning, once per process, and return whether it took effect."""
    if any(name in os.environ for name in _VARIABLES):
        return False
    mallopt = getattr(system.c_library(), "mallopt", None)
    if mallopt is None:
        return False
    return bool(mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES) and mallopt(_M_TRIM_THRESHOLD, _TRIM_BYTES))
