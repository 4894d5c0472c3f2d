"""Reads this process's limit on locked memory (`ulimit -l`) and its use of it. RDMA works only on locked memory."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from .. import system

REMEDY: Final = (
    "raise it with `ulimit -l unlimited`, LimitMEMLOCK=infinity in a unit, or `--ulimit memlock=-1` in Docker"
)

_CAP_IPC_LOCK: Final = 14


def limit_bytes() -> int | None:
    """Return the limit on locked memory, or None if there is none or CAP_IPC_LOCK lifts it."""
    with suppress(OSError):
        found = re.search(r"^CapEff:\s*(\w+)", Path("/proc/self/status").read_text("utf-8"), re.MULTILINE)
        # In a user namespace, such as a rootless container's, the capability is listed but has no effect.
        is_in_root_namespace = Path("/proc/self/uid_map").read_text("utf-8").split() == ["0", "0", "4294967295"]
        if found and is_in_root_namespace and int(found[1], 16) >> _CAP_IPC_LOCK & 1:
            return None
    return system.max_locked_bytes()


def pinned_bytes() -> int:
    """Return the memory that RDMA devices have pinned. It counts against the limit once for each device."""
    found = re.search(r"^VmPin:\s*(\d+)", Path("/proc/self/status").read_text("utf-8"), re.MULTILINE)
    return int(found[1]) * 1024 if found else 0
