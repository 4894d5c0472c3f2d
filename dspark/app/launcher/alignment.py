"""Finds the context and the type of KV cache that the replicas behind the router should share.

The running replicas are the only source. No plan is made for a host in advance, because only a process that loads the
model knows what its engine and its GPU have room for. A replica that starts takes the values of those that serve, as
`dspark.app.serving.common_kv` describes. If it can only afford less, the others are started again to match it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from dspark.app.launcher.advising import list_serving
from dspark.app.launcher.cluster import SPARK, Cluster
from dspark.app.serving.common_kv import Advice, KvSettings, find_common, takes_advice

if TYPE_CHECKING:
    from dspark.app.launcher.replica_runner import ReplicaRunner, Shared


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
    serving = list_serving(runners)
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
