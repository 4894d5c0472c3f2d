"""Advises a starting replica of the context length and KV cache type that the other router backends use."""

from collections.abc import Iterable
from typing import Any, Protocol

from dspark.app.launcher.cluster import SPARK, Cluster, Replica, Service
from dspark.app.launcher.likeness import Profile
from dspark.app.serving.common_kv import Advice

_DECIDING_OPTIONS = ("--target", "--max-context", "--kv-cache-tokens", "--kv-cache-dtype")
"""A replica is not copied from if the cluster file has changed any of these options since its start."""


class Runner(Protocol):
    """The attributes of a `ReplicaRunner` on which the advice depends."""

    replica: Replica
    seat: int | None
    listed: bool
    objection: str
    engine: dict[str, Any]
    admitted_profile: Profile | None

    @property
    def is_serving(self) -> bool: ...


def advise(runner: Runner, runners: Iterable[Runner], wanted: Cluster | None = None) -> Advice:
    """Return the advice for a replica that is about to start among these `runners`, in a rollout towards `wanted`."""
    service = runner.replica.service
    others = [one for one in runners if one is not runner and one.seat is not None]
    if runner.seat is None or service.kind != SPARK or not others:
        return Advice()
    peers = [one for one in list_serving(others) if wanted is None or _is_current(one.replica.service, wanted)]
    earlier = runner.admitted_profile
    earlier_facts = earlier.facts if earlier and earlier.options == service.options else {}
    return Advice.from_facts([peer.engine for peer in peers], earlier_facts)


def list_serving[AnyRunner: Runner](runners: Iterable[AnyRunner]) -> list[AnyRunner]:
    """Return the replicas that get the router's requests, or are about to."""
    return [one for one in runners if one.seat is not None and one.is_serving and one.listed and not one.objection]


def _is_current(service: Service, cluster: Cluster) -> bool:
    wanted = cluster.services.get(service.name)
    return wanted is not None and all(wanted.option(flag) == service.option(flag) for flag in _DECIDING_OPTIONS)
