"""Divides this machine's cores and GPUs among the replicas of `--data-parallel-size`, so that none are shared."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from dspark.errors import UserError
from dspark.models.engines.device import EngineDevice
from dspark.models.engines.engine import ModelEngine
from dspark.process.hardware import nvidia, topology

_HIP_VISIBLE = "HIP_VISIBLE_DEVICES"
_DIVISIBLE_BACKENDS = ("CUDA", "ROCm")
"""The llama.cpp backends whose GPU indices follow CUDA_VISIBLE_DEVICES or HIP_VISIBLE_DEVICES."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaShare:
    """What one replica may use."""

    threads: int
    """The compute threads of each of its ranks."""
    ram_bytes: int
    cpus: Sequence[int] = ()
    """The logical CPUs to which it is pinned, if any."""
    gpus: Sequence[str] = ()
    """Its GPUs, as `gpu_variable` names them."""

    def describe(self) -> str:
        parts = [f"{self.ram_bytes / 2**30:.1f} GiB of RAM", f"--threads {self.threads}"]
        if self.cpus:
            parts.append(f"CPU {','.join(map(str, self.cpus))}")
        if self.gpus:
            parts.append(f"GPU {','.join(self.gpus)}")
        return ", ".join(parts)


def divide_cores(
    cores: Sequence[topology.PhysicalCore], replica_count: int, devices: Path = Path("/sys/devices")
) -> list[list[int]]:
    """Return the logical CPUs of each replica. No two replicas share a physical core.

    Each gets consecutive cores, sorted by their NUMA nodes. So if nodes of equal size divide evenly among the replicas,
    or the reverse, a replica gets whole nodes or stays within one. Linux then allocates its memory there.
    """

    def numa_node(core: topology.PhysicalCore) -> int:
        links = devices.glob(f"system/cpu/cpu{core.cpus[0]}/node[0-9]*")
        return next((int(link.name.removeprefix("node")) for link in links), 0)

    cpus: list[list[int]] = [[] for _ in range(replica_count)]
    for position, core in enumerate(sorted(cores, key=numa_node)):
        cpus[position * replica_count // len(cores)] += core.cpus
    return [sorted(share) for share in cpus]


def gpu_variable() -> str:
    """Return the environment variable that limits a process's GPUs. ROCm obeys CUDA's variable unless HIP's is set."""
    return _HIP_VISIBLE if os.environ.get(_HIP_VISIBLE) else nvidia.VISIBLE


def divide_gpus(engine: ModelEngine, replica_count: int) -> list[list[str]]:
    """Return the GPUs of each replica, which are none if the target runs on the CPU. Raises UserError.

    Replicas share no GPU, because the first to load would plan for all of its VRAM.
    """
    if engine.gpus or not engine.footprint().on_gpu:  # `engine.gpus` lists only llama.cpp's GPUs
        return divide_llama_gpus(engine.gpus, replica_count)
    import torch

    return _assign_gpus(range(torch.cuda.device_count()), engine.options.ranks, replica_count)


def divide_llama_gpus(gpus: Sequence[EngineDevice], replica_count: int) -> list[list[str]]:
    """Return the GPUs of each replica, out of the `gpus` that llama.cpp would use. Raises UserError."""
    if not gpus:
        return [[] for _ in range(replica_count)]
    backend = gpus[0].backend
    if backend not in _DIVISIBLE_BACKENDS:
        option = f"--data-parallel-size {replica_count}"
        remedy = "leave it out and raise --slots, or give --device cpu"
        raise UserError(f"{option} divides only the GPUs of CUDA and ROCm, not those of {backend}: {remedy}")
    indices = [int(gpu.name.removeprefix(backend)) for gpu in gpus if gpu.backend == backend]
    gpus_per_replica = max(1, len(indices) // replica_count)  # llama.cpp spreads the layers over all that it sees
    return _assign_gpus(indices, gpus_per_replica, replica_count)


def _assign_gpus(indices: Sequence[int], gpus_per_replica: int, replica_count: int) -> list[list[str]]:
    option = f"--data-parallel-size {replica_count}"
    needed_gpus = replica_count * gpus_per_replica
    if needed_gpus > len(indices):
        remedy = "lower it, and raise --slots for more requests on each GPU"
        raise UserError(f"{option} needs {needed_gpus} GPUs, and dspark finds {len(indices)}: {remedy}")
    visible_names = nvidia.names_in(os.environ.get(gpu_variable(), ""))
    names = [visible_names[index] if visible_names else str(index) for index in indices]
    return [names[start : start + gpus_per_replica] for start in range(0, needed_gpus, gpus_per_replica)]
