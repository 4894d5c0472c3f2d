"""The memory of the host: how much is free."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import psutil

from dspark.process.control_groups import own_groups


def free_bytes(*, steady: bool = False) -> int:
    """Return the available RAM, capped by any cgroup limit. With `steady`, use the total RAM, which does not vary."""
    memory = psutil.virtual_memory()
    return min([memory.total if steady else memory.available, *memory_limits()])


def memory_limits(membership_file: Path = Path("/proc/self/cgroup"), root: Path = Path("/sys/fs/cgroup")) -> list[int]:
    """Return the memory limits of this process's cgroups, in bytes."""
    limits = []
    for folder in own_groups("memory", membership_file, root):
        for name in ("memory.max", "memory.limit_in_bytes"):
            with suppress(OSError, ValueError):  # the other version, or "max"
                limits.append(int((folder / name).read_text("ascii")))
    return limits
