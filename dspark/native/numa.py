"""Where weights lie on a machine with several NUMA nodes: any thread may read any of them, so they are spread."""

from __future__ import annotations

import ctypes
from pathlib import Path

from dspark import system

CPUS = Path("/sys/devices/system/cpu")


def own_nodes() -> set[int]:
    """Those with a CPU that this process may run on, so none that is only memory. Only Linux names any."""
    cpus = system.allowed_cpus()
    return {int(link.name[4:]) for cpu in cpus for link in CPUS.glob(f"cpu{cpu}/node[0-9]*")}


def spread(native: ctypes.CDLL, address: int, size: int) -> None:
    """Call it for a mapping before anything is written there. Left alone, pages go to the node of the first writer."""
    if len(nodes := own_nodes()) > 1:
        words = (ctypes.c_uint64 * (max(nodes) // 64 + 1))()
        for node in nodes:
            words[node // 64] |= 1 << node % 64
        native.dspark_step_interleave(address, size, words, 64 * len(words))
