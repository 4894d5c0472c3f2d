"""Advises a starting replica of the context length and KV cache type that the other router backends use."""

from collections.abc import Iterable
from typing import Any, Protocol

from dspark.app.launcher.cluster import SPARK, ClusterSpec, ReplicaSpec, ServiceSpec
from dspark.app.launcher.consistency import ReplicaProfile
from dspark.app.serving.common_kv import ReplicaKvAdvice

_DECIDING_OPTIONS = ("--target", "--max-context", "--kv-cache-tokens", "--kv-cache-dtype")
"""A replica is not copied from if the cluster file has changed any of these options since its start."""


class AdvisedRunner(Protocol):
    """The attributes of a `ReplicaRunner` on which the advice depends."""

    replica: ReplicaSpec
    backend_id: int | None
    listed: bool
    objection: str
    engine: dict[str, Any]
    admitted_profile: ReplicaProfile | None

    @property
    def is_serving(self) -> bool: ...


def advise(
    runner: AdvisedRunner, runners: Iterable[AdvisedRunner], wanted: ClusterSpec | None = None
) -> ReplicaKvAdvice:
    """Return the advice for a replica that is about to start among these `runners`, in a rollout towards `wanted`."""
    service = runner.replica.service
    others = [other for other in runners if other is not runner and other.backend_id is not None]
    if runner.backend_id is None or service.kind != SPARK or not others:
        return ReplicaKvAdvice()
    peers = [other for other in list_serving(others) if wanted is None or _is_current(other.replica.service, wanted)]
    earlier = runner.admitted_profile
    earlier_facts = earlier.facts if earlier and earlier.options == service.options else {}
    return ReplicaKvAdvice.from_facts([peer.engine for peer in peers], earlier_facts)


def list_serving[AnyRunner: AdvisedRunner](runners: Iterable[AnyRunner]) -> list[AnyRunner]:
    """Return the replicas that get the router's requests, or are about to."""
    return [
        runner
        for runner in runners
        if runner.backend_id is not None and runner.is_serving and runner.listed and not runner.objection
    ]


def _is_current(service: ServiceSpec, cluster: ClusterSpec) -> bool:
    wanted = cluster.services.get(service.name)
    return wanted is not None and all(wanted.option(flag) == service.option(flag) for flag in _DECIDING_OPTIONS)
