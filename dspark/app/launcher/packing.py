"""Packs ranks without a named host onto Slurm's nodes, if the cluster file says how many GPUs a node has.

Without this, each rank would take a whole node. A service's `placements` list the host of each rank of each replica.
If the file names no hosts, every rank starts out on a placeholder host of its own.
"""

import re
from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass, field

from dspark.app.launcher.cluster import ServiceSpec


@dataclass(slots=True)
class _Node:
    """A node that is being filled. `ports` maps each fixed port on it to its service."""

    name: str
    free_gpus: int
    ports: dict[int, str] = field(default_factory=dict)


def gpus_per_node(options: Mapping[str, str]) -> int:
    """Return a node's GPUs from sbatch options such as `gpus-per-node: a100:8` or `gres: gpu:4`, or 0 without any."""
    gres_entries = [f"gpu:{entry}" for entry in options.get("gpus-per-node", "").split(",")]
    gres_entries += options.get("gres", "").split(",")
    return sum(int(match[1]) for entry in gres_entries if (match := re.fullmatch(r"gpu:(?:[^:]+:)?([0-9]+)", entry)))


def make_placeholder_placements(name: str, replicas: int, ranks: int) -> tuple[tuple[str, ...], ...]:
    return tuple(tuple(f"{name}-{index}-{rank}" for rank in range(ranks)) for index in range(replicas))


def needs_packing(service: ServiceSpec) -> bool:
    """Whether its ranks need GPUs, and have no named hosts."""
    placeholders = make_placeholder_placements(service.name, len(service.placements), len(service.placements[0]))
    return service.on_gpu and service.placements == placeholders


def packed(services: Mapping[str, ServiceSpec], node_gpus: int) -> dict[str, ServiceSpec]:
    """Return the services with their ranks packed onto nodes of `node_gpus` GPUs.

    A replica stays on a single node if it fits. Otherwise it takes equal shares of several, as vLLM requires.
    """
    nodes: list[_Node] = []
    return {
        name: _place_service(service, nodes, node_gpus) if node_gpus > 1 and needs_packing(service) else service
        for name, service in services.items()
    }


def _place_service(service: ServiceSpec, nodes: list[_Node], node_gpus: int) -> ServiceSpec:
    """Return the service with its ranks placed on `nodes`. This takes their GPUs, and appends new nodes as needed."""
    rank_count = len(service.placements[0])
    ranks_per_node = max(count for count in range(1, node_gpus + 1) if rank_count % count == 0)
    # The replicas on a node get consecutive ports, starting at each fixed port of the service.
    ports = {
        first_port + step: service.name
        for first_port in service.ports.values()
        if first_port
        for step in range(node_gpus // ranks_per_node)
    }
    usable_nodes = [node for node in nodes if not node.ports.keys() & ports.keys()]
    placements = []
    for placeholder_hosts in service.placements:
        ranks: list[str] = []
        while len(ranks) < rank_count:
            usable_nodes = [node for node in usable_nodes if node.free_gpus >= ranks_per_node]
            if (node := next((node for node in usable_nodes if node.name not in ranks), None)) is None:
                node = _Node(placeholder_hosts[len(ranks)], node_gpus)
                nodes.append(node)
                usable_nodes.append(node)
            node.free_gpus -= ranks_per_node
            node.ports |= ports
            ranks += [node.name] * ranks_per_node
        placements.append(tuple(ranks))
    return replace(service, placements=tuple(placements))
