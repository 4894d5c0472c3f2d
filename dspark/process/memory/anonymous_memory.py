"""Measures a process's anonymous memory on Linux, which is where a leak shows.

The resident size can fall while a process leaks, because the kernel reclaims idle pages: it drops those of libraries
and weight files, and swaps out the leaked ones. This measure leaves out the former and still counts the latter.
"""

import re
from pathlib import Path

METRIC = "process_anonymous_memory_bytes"
_COUNTED_FIELDS = re.compile(rb"^(?:RssAnon|VmSwap):\s+(\d+) kB", re.MULTILINE)


def anonymous_kib(pid: int | str = "self", proc: Path = Path("/proc")) -> int:
    """Return the private memory that no file backs, in RAM or in swap. It is 0 if the system does not report it."""
    try:
        status = (proc / str(pid) / "status").read_bytes()
    except OSError:
        return 0
    return sum(map(int, _COUNTED_FIELDS.findall(status)))
