"""Decides whether a replica's *successor* can start while that replica still serves.

In a rollout, the successor replaces a running replica, its *predecessor*. A *runner* (`ReplicaRunner`) keeps one
replica running. A *layout* is the cluster file with the addresses and ports filled in.

If the successor starts first, the endpoint keeps its capacity, and even a single replica is replaced without an outage.
That needs a router, free ports, and RAM for a second copy of the replica on each of its hosts. It is impossible on a
GPU, because the predecessor has claimed all VRAM.

A replica must keep its original port, so the ports change in three steps:

1. While the predecessor runs, the successor listens on a spare port, to which the routers send its requests.
2. Once the predecessor has ended, the successor listens on the original port too. The routers still use the spare port.
3. After any later restart, the replica listens only on the original port.
"""

from collections.abc import Sequence
from copy import replace
from dataclasses import dataclass
from typing import Any

from dspark.app.launcher import resources
from dspark.app.launcher.cluster import SPARK, ClusterSpec, ReplicaSpec
from dspark.app.launcher.preflight import Preflight
from dspark.app.launcher.replica_runner import ClusterContext, ReplicaRunner
from dspark.app.launcher.role_commands import ClusterLayout
from dspark.errors import UserError

RAM_FACTOR = 1.25
"""The RAM that a successor may need while it loads, relative to its weights or to what its predecessor holds."""
RAM_MARGIN_BYTES = resources.GIB


@dataclass(frozen=True, slots=True)
class SuccessorRoom:
    """Whether a successor can start while its predecessor still serves."""

    obstacle: str = ""  # why it cannot, or "" if it can
    predecessor_ram_bytes: int = 0  # the RAM on its first host that the predecessor will free


def find_obstacle(cluster: ClusterSpec, replica: ReplicaSpec, predecessor: ReplicaRunner) -> str:
    """Return why the file's settings keep `replica` from starting beside its predecessor, or ""."""
    service = replica.service
    obstacles = {
        "it is not behind a router": predecessor.backend_id is None or replica not in cluster.routed_replicas,
        "it runs vLLM, which sizes itself": service.kind != SPARK,
        "its GPU has no room for a second copy": service.on_gpu,
        "other machines hold its layers": service.is_spread,
        "the file gives it a fixed port": any(replica.ports.values()),
        "only one process can use its `answers_folder`": "--answers-folder" in service.options,
    }
    return next((text for text, applies in obstacles.items() if applies), "")


async def measure_room(
    shared: ClusterContext, preflight: Preflight, replica: ReplicaSpec, predecessor: ReplicaRunner
) -> SuccessorRoom:
    """Return whether `replica` can start now, beside its predecessor."""
    if obstacle := find_obstacle(preflight.layout.cluster, replica, predecessor):
        return SuccessorRoom(obstacle)
    predecessor_bytes = {}
    for host in dict.fromkeys(replica.ranks):
        weight_bytes = preflight.questions.count_weight_bytes(replica, host)
        try:
            ram = await preflight.questions.measure_ram(replica, host, _list_processes(shared.runners, host))
        except UserError as error:
            return SuccessorRoom(f"the RAM of {host} cannot be measured ({error})")
        if not weight_bytes:  # 0 means an unknown size, as when llama.cpp may offload layers to a GPU
            return SuccessorRoom(f"its weights may be on a GPU of {host}")
        predecessor_bytes[host] = ram["resident_bytes"].get(predecessor.name, 0)
        needed_bytes = RAM_FACTOR * max(weight_bytes, predecessor_bytes[host]) + RAM_MARGIN_BYTES
        if needed_bytes > ram["free_bytes"]:
            sizes = f"{ram['free_bytes'] / resources.GIB:.1f} of the {needed_bytes / resources.GIB:.1f} GiB"
            return SuccessorRoom(f"{host} has only {sizes} of RAM that a second copy needs")
    return SuccessorRoom(predecessor_ram_bytes=predecessor_bytes[replica.ranks[0]])


async def reserve_spare_ports(
    shared: ClusterContext, layout: ClusterLayout, replica: ReplicaSpec, predecessor: ReplicaRunner
) -> ClusterLayout:
    """Reserve spare ports for `replica` on its host, and return a layout with them. Raises UserError.

    The layout also gives it a separate copy of the file that lists its draft workers, since the predecessor reads one.
    """
    host = replica.ranks[0]
    agent = shared.links[host]  # the launcher's process on that host
    ports = {}
    for key in replica.ports:
        given_address = replica.service.option("--host") if key == "port" else None
        ports[key] = await agent.reserve_port(given_address or layout.sites[host].address, port=0, shared=True)
    await agent.call("hand_over")  # it stops listening on the reserved ports, so that the successor can
    return replace(
        layout,
        ports=layout.ports | {replica.name: ports},
        uses_spare_files=not predecessor.layout.uses_spare_files,
        inherited_port=layout.ports[replica.name]["port"],
    )


def _list_processes(runners: Sequence[ReplicaRunner], host: str) -> dict[str, list[int]]:
    pids = {}
    for runner in runners:
        record: dict[str, Any] = runner.record()
        pids[runner.name] = [role["pid"] for role in record["roles"].values() if role["host"] == host and role["pid"]]
    return pids
