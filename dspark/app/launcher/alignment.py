"""Finds the context and the type of KV cache that the replicas behind the router should share.

The running replicas are the only source. No plan is made for a host in advance, because only a process that loads the
model knows what its engine and its GPU have room for. A replica that starts takes the values of those that serve, as
`dspark.app.serving.common_kv` describes. If it can only afford less, the others are started again to match it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from dspark.app.launcher.cluster import SPARK, Cluster, Service
from dspark.app.serving.common_kv import Advice, KvSettings, find_common, takes_advice

if TYPE_CHECKING:
    from dspark.app.launcher.replica_runner import ReplicaRunner, Shared

_DECIDING_OPTIONS = ("--target", "--max-context", "--kv-cache-tokens", "--kv-cache-dtype")
"""A replica whose file has changed in one of these is no model for the replicas that replace it."""


def advise(runner: ReplicaRunner, runners: Iterable[ReplicaRunner], wanted: Cluster | None = None) -> Advice:
    """Return the advice for a replica that is about to start among these `runners`, in a rollout towards `wanted`."""
    service = runner.replica.service
    others = [one for one in runners if one is not runner and one.seat is not None]
    if runner.seat is None or service.kind != SPARK or not others:
        return Advice()
    peers = [one for one in _list_serving(others) if wanted is None or _is_current(one.replica.service, wanted)]
    earlier = runner.admitted_profile
    earlier_facts = earlier.facts if earlier and earlier.options == service.options else {}
    return Advice.from_facts([peer.engine for peer in peers], earlier_facts)


async def align_at_launch(shared: Shared) -> None:
    """Start again the replicas that have chosen more than another one, before any gets requests. Raises UserError."""
    common, misaligned = find_misaligned(shared.runners)
    if not misaligned:
        return
    shared.say(describe_restart(common, misaligned))
    await asyncio.gather(*(runner.stop() for runner in misaligned))
    starts = [asyncio.create_task(runner.start(Advice(common))) for runner in misaligned]
    try:
        await asyncio.gather(*starts)
    finally:
        for start in starts:
            start.cancel()


def find_misaligned(runners: Iterable[ReplicaRunner]) -> tuple[KvSettings | None, list[ReplicaRunner]]:
    """Return the common settings, and the replicas that would take them if they were started again."""
    serving = _list_serving(runners)
    common = find_common(runner.engine for runner in serving)
    return common, [runner for runner in serving if common and _would_follow(runner, common)]


def describe_restart(common: KvSettings | None, misaligned: Sequence[ReplicaRunner]) -> str:
    """Return the reason for starting replicas again, with the way to avoid that."""
    names = ", ".join(runner.name for runner in misaligned)
    return (
        f"a replica behind the router has {common}, so {names} must start again to match it: "
        "to choose the values yourself, give `max_context` and `kv_cache_dtype` at the top of the file"
    )


def warn_without_launcher(cluster: Cluster) -> list[str]:
    """Return a warning if the replicas could choose different contexts where no launcher aligns them."""
    verifiers = [replica.service for replica in cluster.routed_replicas if replica.service.kind == SPARK]
    if len(verifiers) < 2 or all(service.max_context for service in verifiers):
        return []
    return [
        "replicas that start together each choose a context from their own memory, so one prompt may fit only some of "
        "them: give `max_context` at the top of the file"
    ]


def _list_serving(runners: Iterable[ReplicaRunner]) -> list[ReplicaRunner]:
    """Return the replicas that get the router's requests, or are about to."""
    return [one for one in runners if one.seat is not None and one.is_serving and one.listed and not one.objection]


def _is_current(service: Service, cluster: Cluster) -> bool:
    wanted = cluster.services.get(service.name)
    return wanted is not None and all(wanted.option(flag) == service.option(flag) for flag in _DECIDING_OPTIONS)


def _would_follow(runner: ReplicaRunner, common: KvSettings) -> bool:
    settings = KvSettings.of(runner.engine)
    if settings is None or not takes_advice(runner.engine):
        return False
    service = runner.replica.service
    if settings.context_tokens > common.context_tokens and not service.max_context:
        return True
    is_type_open = service.option("--kv-cache-dtype") is None and runner.engine["kv_cache_dtype"] == "auto"
    can_quantise = len(runner.replica.ranks) == 1 and runner.engine.get("engine") != "torch"
    return common.is_int8 and is_type_open and can_quantise
