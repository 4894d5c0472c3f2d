"""Asks this machine how much memory it has, for the plan."""

from __future__ import annotations

from collections.abc import Iterable

from dspark.models.engines.footprint import Footprint
from dspark.process.device_health import check_device
from dspark.process.host_memory import free_bytes
from dspark.startup.plan import Memory


def memory_for(models: Iterable[Footprint], device: str, memories: int = 1, *, steady: bool = False) -> Memory:
    """What is free now. steady: all that there is, which every node can agree on. Raises UserError for a wrong device.

    memories: over how many like it the ranks spread a model.
    """
    host = free_memory("cpu", steady=steady)
    if not any(one.on_gpu for one in models):  # asking torch would take some of a GPU that only llama.cpp uses
        return Memory(host * memories)
    return Memory(host, free_memory(device, steady=steady) * memories)


def free_memory(device: str, *, steady: bool = False) -> int:
    """Bytes that a process can still take, also in a container."""
    if device == "cpu":
        return free_bytes(steady=steady)
    check_device(device)
    import torch

    return torch.cuda.mem_get_info(torch.device(device))[steady]
