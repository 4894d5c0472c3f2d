"""Measures this machine's memory for the planner."""

from collections.abc import Iterable

from dspark.models.engines.footprint import Footprint
from dspark.process.hardware.device_health import check_device
from dspark.process.memory.host_memory import free_bytes
from dspark.startup.memory_use import MemoryAmount


def memory_for(models: Iterable[Footprint], device: str, device_count: int = 1, *, total: bool = False) -> MemoryAmount:
    """Return the memory that is free for these models. Raises UserError for a device that cannot be used.

    The ranks spread the models over `device_count` hosts or GPUs, which are assumed to be alike. With `total`, memory
    that is in use counts too, so that equal nodes get equal results.
    """
    host_bytes = free_memory("cpu", total=total)
    if not any(model.on_gpu for model in models):  # asking torch would take VRAM from a GPU that only llama.cpp uses
        return MemoryAmount(host_bytes * device_count)
    gpu_bytes = free_memory(device, total=total) * device_count
    if has_unified_memory(device):  # such a machine has one GPU, so there are as many hosts as GPUs
        return MemoryAmount(host_bytes * device_count, gpu_bytes, is_unified=True)
    return MemoryAmount(host_bytes, gpu_bytes)


def free_memory(device: str, *, total: bool = False) -> int:
    """Return the device's free bytes, or with `total` all of them. A container's limit is respected."""
    if device == "cpu":
        return free_bytes(steady=total)
    check_device(device)
    import torch

    free_vram_bytes, total_vram_bytes = torch.cuda.mem_get_info(torch.device(device))
    if total:
        return total_vram_bytes
    if has_unified_memory(device):
        # CUDA counts the page cache as taken, though Linux drops it on demand. A model's download fills that cache.
        return max(free_vram_bytes, min(free_bytes(), total_vram_bytes))
    return free_vram_bytes


def has_unified_memory(device: str) -> bool:
    """Return whether the GPU allocates from the host's RAM, as a DGX Spark's does.

    AMD's integrated GPUs do not count, because they may have a part of the RAM that the host does not see.
    """
    import torch

    if torch.version.hip or not torch.cuda.is_available():
        return False
    return bool(torch.cuda.get_device_properties(torch.device(device)).is_integrated)
