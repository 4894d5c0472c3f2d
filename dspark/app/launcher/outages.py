"""Predicts which changes to a running cluster will make requests fail. Nothing here contacts a host.

A *runner* keeps one replica running, and a `ReplicaMatch` pairs it with its replica in the new cluster file. A
*successor* is a replacement that starts while the old replica still serves.
"""

from collections.abc import Sequence

from dspark.app.launcher.changes import ClusterChanges, ReplicaMatch, usable_ports
from dspark.app.launcher.cluster import ROUTER, WORKER, ClusterSpec
from dspark.app.launcher.replica_runner import ReplicaRunner


def describe_closed_ports(changes: ClusterChanges) -> list[str]:
    """Return a warning for each endpoint that goes away, or loses its port to another replica."""
    lines = []
    losing_port = set()
    for replica in changes.starting:
        for holder in changes.find_port_holders(replica):
            if holder.replica.service.kind != WORKER:
                losing_port.add(holder)
                handover = f"that port goes from {holder.name} to {replica.name}"
                lines.append(f"new requests to {holder.address} fail while {handover}")
    for runner in changes.removed:
        if _is_endpoint(runner) and runner not in losing_port:
            lines.append(f"new requests to {runner.address} fail once {runner.name} has been removed")
    return lines


def describe_restarts(cluster: ClusterSpec, replaced: Sequence[ReplicaMatch]) -> list[str]:
    """Return a warning for each replaced replica that clients reach directly, so that none can take its requests."""
    lines = []
    for match in replaced:
        runner = match.runner
        if not _is_endpoint(runner):
            continue
        keeps_port = "port" in usable_ports(cluster, match.replica, runner)
        if not keeps_port or match.replica.service.option("--host") != runner.replica.service.option("--host"):
            lines.append(f"new requests to {runner.address} fail once {runner.name} stops, since its address changes")
        elif runner.replica.service.kind != ROUTER:  # a router hands its port over
            lines.append(f"new requests to {runner.address} fail while {runner.name} restarts, since it has no router")
    return lines


def find_only_routed(cluster: ClusterSpec, replaced: Sequence[ReplicaMatch]) -> list[ReplicaMatch]:
    """Return those of the `replaced` that are serving, and are the only replica of a model behind the router."""
    serving = (match for match in replaced if match.runner.is_serving and match.runner.backend_id is not None)
    models = cluster.routed_models
    return [match for match in serving if [match.replica] in models]


def describe_only_routed(runner: ReplicaRunner, obstacle: str) -> str:
    """Return the warning for replacing a model's only replica.

    `obstacle` says why its successor cannot start first. It is empty while the host's RAM has not been measured.
    """
    outage = f"new requests fail while {runner.name} restarts, since it is the only one"
    if obstacle:
        return f"{outage}, and its successor cannot start first: {obstacle}"
    return f"{outage}, unless its host has the RAM to start its successor first"


def _is_endpoint(runner: ReplicaRunner) -> bool:
    """Return whether clients send their requests directly to this replica."""
    service = runner.replica.service
    return runner.is_serving and (service.kind == ROUTER or (service.is_group and runner.backend_id is None))
