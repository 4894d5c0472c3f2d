"""Aligns the context length and the KV cache type of each model's replicas behind the router.

Otherwise a prompt could fit some replicas and not others. A *runner* (`ReplicaRunner`) keeps one replica running, and
its `engine` is what that replica reports about itself. A service's `max_context` is 0 if the cluster file gives none.

The values cannot be planned in advance, because only a process that loads the model knows how much memory is left.
So a starting replica gets the values of the serving replicas as *advice*, as `dspark.app.serving.common_kv` describes.
If its memory only allows smaller values, the others restart to match it.
"""

import asyncio
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from dspark.app.launcher.advising import list_serving
from dspark.app.launcher.cluster import SPARK, ClusterSpec, ReplicaSpec
from dspark.app.launcher.replica_runner import ClusterContext, ReplicaRunner, start_together
from dspark.app.serving.common_kv import KvSettings, ReplicaKvAdvice, find_common
from dspark.models.engines.engine import CUDA, TORCH

if TYPE_CHECKING:
    from dspark.app.launcher.changes import ClusterChanges


async def align_at_launch(shared: ClusterContext) -> None:
    """Restart the replicas that have chosen a longer context or a wider KV type than others.

    This runs before any replica gets requests. Raises UserError.
    """
    for runners in shared.list_models():
        common_settings, misaligned = find_misaligned(runners)
        if misaligned:
            shared.say(describe_restart(common_settings, misaligned))
            await restart_with(misaligned, common_settings)
        for warning in describe_remaining_difference(runners):
            shared.say(f"warning: {warning}")


async def restart_with(runners: Sequence[ReplicaRunner], common_settings: KvSettings | None) -> None:
    """Restart replicas that get no requests yet, with these settings. Raises UserError."""
    await asyncio.gather(*(runner.stop() for runner in runners))
    await start_together(runners, ReplicaKvAdvice(common_settings))


def find_misaligned(runners: Iterable[ReplicaRunner]) -> tuple[KvSettings | None, list[ReplicaRunner]]:
    """Return the common settings of one model's replicas, and those that would adopt them on a restart."""
    serving_runners = list_serving(runners)
    common_settings = find_common(runner.engine for runner in serving_runners)
    misaligned = [runner for runner in serving_runners if common_settings and _would_adopt(runner, common_settings)]
    return common_settings, misaligned


def describe_restart(common_settings: KvSettings | None, misaligned: Sequence[ReplicaRunner]) -> str:
    """Return a message that says why replicas restart, and how to avoid that."""
    names = ", ".join(runner.name for runner in misaligned)
    return (
        f"a replica behind the router has {common_settings}, so {names} must start again to match it: "
        "to choose the values yourself, give `max_context` and `kv_cache_dtype` at the top of the file"
    )


def describe_context_changes(changes: ClusterChanges) -> list[str]:
    """Return a warning if a rollout brings a context length that a model's running replicas do not have."""
    return [line for replicas in changes.cluster.routed_models for line in _describe_context_change(changes, replicas)]


def _describe_context_change(changes: ClusterChanges, routed_replicas: Sequence[ReplicaSpec]) -> list[str]:
    starting_replicas = [replica for replica in changes.starting if replica in routed_replicas]
    configured_contexts = {replica.service.max_context for replica in starting_replicas} - {0}
    matches = [match for match in changes.matches if match.replica in routed_replicas and match.runner.is_routed]
    running_contexts = {match.runner: tokens for match in matches if (tokens := match.runner.engine.get("max_context"))}
    # These replicas are not restarted, have chosen their context themselves, and it is shorter than a configured one.
    not_growing_names = [
        match.runner.name
        for match in matches
        if not match.differences
        and not match.replica.service.max_context
        and 0 < running_contexts.get(match.runner, 0) < max(configured_contexts, default=0)
    ]
    if not_growing_names:
        return [
            f"the context of {', '.join(not_growing_names)} will not grow to {max(configured_contexts):,} tokens, "
            "so one prompt may fit only some replicas: give `max_context` once, at the top of the file"
        ]
    is_changing = any(given != running for given in configured_contexts for running in running_contexts.values())
    is_limit_removed = any(
        match.runner.replica.service.max_context and not match.replica.service.max_context for match in matches
    )
    if len(routed_replicas) > 1 and (is_changing or is_limit_removed):
        groups = " and ".join(dict.fromkeys(replica.service.name for replica in routed_replicas))
        return [
            f"the contexts of {groups} may differ while the rollout lasts, so one prompt may fit only some replicas"
        ]
    return []


def describe_remaining_difference(runners: Iterable[ReplicaRunner]) -> list[str]:
    """Return a warning if the file gives some replicas a longer context than the other replicas have chosen."""
    serving_runners = [runner for runner in list_serving(runners) if runner.engine.get("max_context")]
    longest_given_tokens = max((runner.replica.service.max_context for runner in serving_runners), default=0)
    shorter_contexts = [
        f"{runner.name} ({runner.engine['max_context']:,} tokens)"
        for runner in serving_runners
        if not runner.replica.service.max_context and runner.engine["max_context"] < longest_given_tokens
    ]
    if not shorter_contexts:
        return []
    return [
        f"the context of {', '.join(shorter_contexts)} is shorter than the {longest_given_tokens:,} tokens "
        "of another group, so one prompt may fit only some replicas: give `max_context` once, at the top of the file"
    ]


def warn_without_launcher(cluster: ClusterSpec) -> list[str]:
    """Return a warning if the replicas could choose different contexts where no launcher aligns them."""
    for replicas in cluster.routed_models:
        verifiers = [replica.service for replica in replicas if replica.service.kind == SPARK]
        if len(verifiers) > 1 and not all(service.max_context for service in verifiers):
            return [
                "replicas that start together each choose a context from their own memory, so one prompt may fit only "
                "some of them: give `max_context` at the top of the file"
            ]
    return []


def _would_adopt(runner: ReplicaRunner, common: KvSettings) -> bool:
    """Return whether a restart with `common` as advice would shorten a replica's context or quantise its KV cache."""
    settings = KvSettings.of(runner.engine)
    if settings is None:
        return False
    service = runner.replica.service
    if settings.context_tokens > common.context_tokens and not service.max_context:
        return True
    is_kv_type_unset = service.option("--kv-cache-dtype") is None and runner.engine["kv_cache_dtype"] == "auto"
    can_quantise = len(runner.replica.ranks) == 1 and runner.engine.get("engine") not in (CUDA, TORCH)
    return common.is_int8 and is_kv_type_unset and can_quantise
