"""Decides whether a cluster can serve, which `dspark apply` requires even if it had nothing to change.

It can if the router, each model behind it, and each other group have a replica that takes requests. A lost worker or a
second replica that is down costs only speed, so those get a warning.
"""

from collections.abc import Collection, Mapping
from typing import Any

from dspark.app.launcher.cluster import ROUTER, ClusterSpec
from dspark.errors import UserError

ReplicaRecords = Mapping[str, Mapping[str, Any]]
"""The field `replicas` of a cluster's status."""


def find_unserved(cluster: ClusterSpec, serving_services: Collection[str]) -> list[str]:
    """Return the services that are down, and for which no other stands in. `serving_services` names all others."""
    alternatives = [[group.name for group in groups] for groups in cluster.routed_groups_by_model]
    routed_names = {name for names in alternatives for name in names}
    endpoints = [service for service in cluster.services.values() if service.is_group or service.kind == ROUTER]
    # A cluster without groups serves the verifiers of others with its pools.
    alternatives += [
        [service.name] for service in endpoints or cluster.services.values() if service.name not in routed_names
    ]
    unserved = [names for names in alternatives if not any(name in serving_services for name in names)]
    return [name for names in unserved for name in names]


def require_service(cluster: ClusterSpec, serving_services: Collection[str], replicas: ReplicaRecords) -> None:
    """Raise UserError with the reasons if the cluster cannot serve. Otherwise warn of the replicas that are down."""
    reasons = [
        ": ".join(filter(None, [f"{name} is {replica['state']}", replica["why"] or replica.get("objection")]))
        for name, replica in replicas.items()
        if replica["state"] != "running" or replica.get("objection")
    ]
    if unserved := find_unserved(cluster, serving_services):
        problem = f"{cluster.name} has the settings of its file, but no replica of {' or '.join(unserved)} serves"
        raise UserError("\n".join([f"{problem}: see `dspark status` and `dspark logs`", *reasons]))
    for reason in reasons:
        print(f"warning: {reason.partition('\n')[0]}", flush=True)
