"""Packs ranks without a named host onto Slurm's nodes, if the cluster file says how many GPUs a node has.

Without this, each rank would take a whole node. A service's `placements` list the host of each rank of each replica.
They are *open* while every rank still has a placeholder host.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from dspark.app.launcher.cluster import ServiceSpec


@dataclass(slots=True)
class _Node:
    """A node that is being filled. `ports` maps each fixed port on it to its service."""

    name: str
    free_gpus: int
    ports: dict[int, str] = field(default_factory=dict)


def gpus_per_node(options: Mapping[str, str]) -> int:
    """Return a node's GPUs from sbatch options such as `gpus-per-node: a100:8` or `gres: gpu:4`, or 0 without any."""
    wanted = [f"gpu:{entry}" for entry in options.get("gpus-per-node", "").split(",")] + options.get("gres", "").split(
        ","
    )
    return sum(int(found[1]) for entry in wanted if (found := re.fullmatch(r"gpu:(?:[^:]+:)?([0-9]+)", entry)))


def open_places(name: str, replicas: int, ranks: int) -> tuple[tuple[str, ...], ...]:
    """Return placements with a separate placeholder host for each rank."""
    return tuple(tuple(f"{name}-{index}-{rank}" for rank in range(ranks)) for index in range(replicas))


def is_open(service: ServiceSpec) -> bool:
    """Whether its ranks need GPUs, and have no named hosts."""
    return service.on_gpu and service.placements == open_places(
        service.name, len(service.placements), len(service.placements[0])
    )


def packed(services: Mapping[str, ServiceSpec], gpus: int) -> dict[str, ServiceSpec]:
    """Return the services with their ranks packed onto nodes of `gpus` GPUs.

    A replica stays on a single node if it fits. Otherwise it takes equal shares of several, as vLLM requires.
    """
    nodes: list[_Node] = []
    return {
        name: _placed(service, nodes, gpus) if gpus > 1 and is_open(service) else service
        for name, service in services.items()
    }


def _placed(service: ServiceSpec, nodes: list[_Node], gpus: int) -> ServiceSpec:
    size = len(service.placements[0])
    share = max(count for count in range(1, gpus + 1) if size % count == 0)
    # Fixed ports count up among the replicas on a node.
    ports = {first + step: service.name for first in service.ports.values() if first for step in range(gpus // share)}
    usable = [node for node in nodes if not node.ports.keys() & ports.keys()]
    placements = []
    for places in service.placements:
        ranks: list[str] = []
        while len(ranks) < size:
            usable = [node for node in usable if node.free_gpus >= share]
            if (node := next((node for node in usable if node.name not in ranks), None)) is None:
                node = _Node(places[len(ranks)], gpus)
                nodes.append(node)
                usable.append(node)
            node.free_gpus -= share
            node.ports |= ports
            ranks += [node.name] * share
        placements.append(tuple(ranks))
    return replace(service, placements=tuple(placements))
