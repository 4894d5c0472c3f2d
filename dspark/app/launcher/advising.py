"""Tells a starting replica which context length and KV cache type its model's other replicas use.

The replica adopts this *advice* if it can, so that every prompt fits all replicas.
"""

from collections.abc import Iterable
from typing import Any, Protocol

from dspark.app.launcher.cluster import SPARK, ClusterSpec, ReplicaSpec, ServiceSpec
from dspark.app.launcher.consistency import ReplicaProfile
from dspark.app.serving.common_kv import ReplicaKvAdvice

_DECIDING_OPTIONS = ("--target", "--max-context", "--kv-cache-tokens", "--kv-cache-dtype")
"""A running replica is no example for the advice if the cluster file has changed any of these since its start."""


class AdvisedRunner(Protocol):
    """The attributes of a `ReplicaRunner`, which keeps one replica running, on which the advice depends."""

    replica: ReplicaSpec
    backend_id: int | None  # None if it is not behind the router
    is_listed: bool  # whether it is offered new requests
    objection: str  # why it is inconsistent with the other replicas, or ""
    engine: dict[str, Any]  # what its /ready route reports
    admitted_profile: ReplicaProfile | None  # its settings when the router last admitted it

    @property
    def is_serving(self) -> bool: ...


def advise(
    runner: AdvisedRunner, runners: Iterable[AdvisedRunner], wanted_cluster: ClusterSpec | None = None
) -> ReplicaKvAdvice:
    """Return the advice for `runner`'s next start. `runners` are the replicas of its model.

    During a rollout, `wanted_cluster` is the new cluster file.
    """
    service = runner.replica.service
    others = [other for other in runners if other is not runner and other.backend_id is not None]
    if runner.backend_id is None or service.kind != SPARK or not others:
        return ReplicaKvAdvice()
    peers = list_serving(others)
    if wanted_cluster is not None:
        peers = [peer for peer in peers if _has_same_deciding_options(peer.replica.service, wanted_cluster)]
    earlier_profile = runner.admitted_profile
    earlier_facts = earlier_profile.facts if earlier_profile and earlier_profile.options == service.options else {}
    return ReplicaKvAdvice.from_facts([peer.engine for peer in peers], earlier_facts)


def list_serving[AnyRunner: AdvisedRunner](runners: Iterable[AnyRunner]) -> list[AnyRunner]:
    """Return the replicas that get the router's requests, or are about to."""
    behind_router = [runner for runner in runners if runner.backend_id is not None]
    return [runner for runner in behind_router if runner.is_serving and runner.is_listed and not runner.objection]


def _has_same_deciding_options(service: ServiceSpec, cluster: ClusterSpec) -> bool:
    wanted_service = cluster.services.get(service.name)
    return wanted_service is not None and all(
        wanted_service.option(flag) == service.option(flag) for flag in _DECIDING_OPTIONS
    )
