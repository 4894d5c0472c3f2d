"""Interleaves weights across NUMA nodes, because any thread may read any of them."""

import ctypes
from pathlib import Path

from dspark import system

CPUS = Path("/sys/devices/system/cpu")


def own_nodes() -> set[int]:
    """Return the NUMA nodes that have a CPU which this process may use. The set is empty outside Linux."""
    cpus = system.allowed_cpus()
    return {int(link.name.removeprefix("node")) for cpu in cpus for link in CPUS.glob(f"cpu{cpu}/node[0-9]*")}


def spread(native: ctypes.CDLL, address: int, size: int) -> None:
    """Interleave `size` unwritten bytes across `own_nodes`. Otherwise each page goes to its first writer's node."""
    if len(nodes := own_nodes()) > 1:
        node_mask = (ctypes.c_uint64 * (max(nodes) // 64 + 1))()
        for node in nodes:
            node_mask[node // 64] |= 1 << node % 64
        native.dspark_step_interleave(address, size, node_mask, 64 * len(node_mask))
