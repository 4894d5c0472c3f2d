"""Measures how much RAM a process can take without making the system swap."""

from contextlib import suppress
from pathlib import Path

import psutil

from dspark import system
from dspark.process.memory.control_groups import own_groups

MACOS_COMPRESSION_SAVING = 0.5
"""The share of other programs' memory that macOS is assumed to gain by compressing it."""

_share_bytes: int | None = None


def assign_share(size_bytes: int | None) -> None:
    """Make `free_bytes` report this share of the RAM, so that a replica's plan does not depend on who loaded first.

    None makes it measure again.
    """
    global _share_bytes
    _share_bytes = size_bytes


def free_bytes(*, steady: bool = False) -> int:
    """Return the available RAM, capped by any cgroup limit. With `steady`, use the total RAM, which does not vary."""
    if _share_bytes is not None and not steady:
        return _share_bytes
    memory = psutil.virtual_memory()
    ram_bytes = memory.total if steady else (_reclaimable_bytes_on_macos() or memory.available)
    return min([ram_bytes, *memory_limits()])


def _reclaimable_bytes_on_macos() -> int | None:
    """Return the RAM that is free, or that macOS can gain by dropping and compressing pages. Return None elsewhere.

    psutil counts only free and inactive pages there. That leaves out recently used files, such as the model itself.
    Wired pages, and those that hold compressed memory, are in none of the counts below.
    """
    anonymous_pages = system.sysctl("vm.page_pageable_internal_count")
    if not anonymous_pages:
        return None
    free_pages = system.sysctl("vm.page_free_count")
    file_pages = system.sysctl("vm.page_pageable_external_count")  # these include the pages that were read ahead
    purgeable_pages = system.sysctl("vm.page_purgeable_count")  # anonymous pages that their owners can do without
    saved_pages = int(MACOS_COMPRESSION_SAVING * (anonymous_pages - purgeable_pages))
    # The counts are in the kernel's pages, whereas `hw.pagesize` is that of the process, which differs under Rosetta.
    return (free_pages + file_pages + purgeable_pages + saved_pages) * system.sysctl("vm.pagesize")


def memory_limits(membership_file: Path = Path("/proc/self/cgroup"), root: Path = Path("/sys/fs/cgroup")) -> list[int]:
    """Return the memory limits of this process's cgroups, in bytes."""
    limits = []
    for folder in own_groups("memory", membership_file, root):
        for name in ("memory.max", "memory.limit_in_bytes"):
            with suppress(OSError, ValueError):  # the file is of the other cgroup version, or says "max"
                limits.append(int((folder / name).read_text("ascii")))
    return limits
