"""How much memory this process may lock. An RDMA card works on locked memory alone."""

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
        # In a user namespace, as of a rootless container, the capability is listed and does not count.
        is_real = Path("/proc/self/uid_map").read_text("utf-8").split() == ["0", "0", "4294967295"]
        if found and is_real and int(found[1], 16) >> _CAP_IPC_LOCK & 1:
            return None
    return system.max_locked_bytes()


def pinned_bytes() -> int:
    """What cards hold of this process's memory. It counts against the limit, once for each card that holds it."""
    found = re.search(r"^VmPin:\s*(\d+)", Path("/proc/self/status").read_text("utf-8"), re.MULTILINE)
    return int(found[1]) << 10 if found else 0
