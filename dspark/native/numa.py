"""Interleaves weights across NUMA nodes, because any thread may read any of them."""

import ctypes
from pathlib import Path

from dspark import system

CPUS = Path("/sys/devices/system/cpu")


def own_nodes() -> set[int]:
    """Return the nodes with a CPU that this process may use, which excludes memory-only ones. Only Linux has any."""
    cpus = system.allowed_cpus()
    return {int(link.name[4:]) for cpu in cpus for link in CPUS.glob(f"cpu{cpu}/node[0-9]*")}


def spread(native: ctypes.CDLL, address: int, size: int) -> None:
    """Interleave a mapping that has not been written yet. Otherwise each page goes to its first writer's node."""
    if len(nodes := own_nodes()) > 1:
        words = (ctypes.c_uint64 * (max(nodes) // 64 + 1))()
        for node in nodes:
            words[node // 64] |= 1 << node % 64
        native.dspark_step_interleave(address, size, words, 64 * len(words))
