"""Brings a running replica into service, and takes it out again without losing a request.

A *runner* (`ReplicaRunner`) keeps one replica running. A group's *workers file* lists the addresses of the workers that
it may use.

A worker gets its work through the groups' workers files, which they reread. A group gets its work from the router. A
replica is first removed from the workers files or the router, and only then stopped.
"""

import asyncio
import math
import time
from collections.abc import Collection
from contextlib import suppress
from typing import Any

from dspark.app.launcher import consistency
from dspark.app.launcher.cluster import NO_MOVE_STREAMS_FLAG, SPARK
from dspark.app.launcher.replica_runner import ClusterContext, ReplicaRunner, admit
from dspark.app.launcher.router_runner import find_routers
from dspark.app.launcher.state import POLL_S
from dspark.errors import UserError

VLLM_RELOAD_S = 3.0
"""How long to wait for vLLM to reread its workers file. It has no route that would confirm that."""
IN_FLIGHT_S = 0.5
"""How long to wait for the router's last requests to reach a group, before the group closes its port."""
EXPLAIN_AFTER_S = 8.0
"""The time after which a rollout says why a group has not taken a worker yet."""


async def enter_service(
    shared: ClusterContext, runner: ReplicaRunner, outdated: Collection[ReplicaRunner] = (), *, may_differ: bool = False
) -> None:
    """Offer work to a replica that is ready, and return when it is in use. Raises UserError.

    The groups in `outdated` are about to be replaced, perhaps with another target. So they need not accept a worker. A
    group's replica must be consistent with the other router backends, unless it `may_differ`.
    """
    admit(shared, runner, outdated, despite_objection=may_differ)
    if runner.objection:  # it is inconsistent with the other replicas
        raise UserError(runner.objection)
    runner.is_listed = True
    if runner.backend_id is not None:
        for router in find_routers(shared):
            await router.wait_until_used(runner)
    await _update_workers_files(shared, runner, outdated)


async def leave_service(
    shared: ClusterContext, runner: ReplicaRunner, outdated: Collection[ReplicaRunner] = ()
) -> None:
    """Withdraw a replica, let it finish its requests within `stop_s`, and stop it. Raises UserError."""
    runner.is_listed = False
    await _update_workers_files(shared, runner, outdated)
    stop_s = runner.layout.cluster.deadlines.stop_s
    # Keep an earlier start of the drain, in case `dspark stop` has interrupted a rollout's drain.
    runner.withdrawn_s = runner.withdrawn_s or time.monotonic()
    drain_began_s = runner.withdrawn_s
    if runner.backend_id is not None:
        # dspark drains for `stop_s` after SIGTERM. vLLM cuts its streams sooner.
        drains_by_itself = runner.replica.service.kind == SPARK
        timeout_s = IN_FLIGHT_S if drains_by_itself else stop_s - (time.monotonic() - drain_began_s)
        await asyncio.gather(*(router.wait_until_idle(runner, timeout_s) for router in find_routers(shared)))
    await runner.stop(drained_s=time.monotonic() - drain_began_s)
    if runner.replica.service.is_group and time.monotonic() - drain_began_s > stop_s:
        lateness = f"took more than {stop_s} s (deadlines.stop_s)"
        if _can_move_streams(shared, runner):
            shared.say(f"{runner.name} {lateness} to stop: any streams that it still had move to other replicas")
        else:
            shared.say(f"warning: {runner.name} {lateness} to stop, and has cut any requests that it still had")


async def change_pools(shared: ClusterContext, group: ReplicaRunner, pools: tuple[str, ...]) -> None:
    """Switch a running group to other pools, and return when it uses their running workers.

    It keeps its old pools if that raises UserError, or is cancelled.
    """
    old_pools = group.pools
    added_pools = set(pools) - set(old_pools)
    deadline = time.monotonic() + group.layout.cluster.deadlines.join_s
    try:
        await _write_pools(group, pools)
        for worker in [runner for runner in shared.runners if runner.replica.service.name in added_pools]:
            if worker.state == "running":
                await _wait_until_worker_is_used(shared, group, worker, deadline)
    except UserError, asyncio.CancelledError:
        await _write_pools(group, old_pools)
        raise


async def _write_pools(group: ReplicaRunner, pools: tuple[str, ...]) -> None:
    group.pools = pools
    with suppress(UserError):  # if its host is lost, the group writes the file at its next start
        await group.write_workers()


def groups_of(shared: ClusterContext, pool: str) -> list[ReplicaRunner]:
    """Return the live groups that use a pool. A group that is down writes its workers file when it starts."""
    live_runners = [runner for runner in shared.runners if runner.is_serving or runner.state == "starting"]
    return [runner for runner in live_runners if pool in runner.pools]


def _can_move_streams(shared: ClusterContext, group: ReplicaRunner) -> bool:
    """Return whether a router moves streams, and has a replica that computes the same logits to continue them on."""
    serving_routers = [router for router in find_routers(shared) if router.is_serving]
    has_moving_router = any(NO_MOVE_STREAMS_FLAG not in router.replica.service.options for router in serving_routers)
    if not has_moving_router or group.backend_id is None or group.admitted_profile is None:
        return False
    peers = [
        runner for runner in shared.list_replicas_of_model(group) if runner.is_routed and runner.state == "running"
    ]
    return any(consistency.can_continue_streams(group.admitted_profile, peer.profile) for peer in peers)


async def _update_workers_files(
    shared: ClusterContext, worker: ReplicaRunner, outdated: Collection[ReplicaRunner]
) -> None:
    """Rewrite the workers files that concern a replica, and wait until the groups have reread them."""
    groups = groups_of(shared, worker.replica.service.name)
    await asyncio.gather(*(group.write_workers() for group in groups))
    if any(group.replica.service.kind != SPARK for group in groups):
        await asyncio.sleep(VLLM_RELOAD_S)
    deadline = time.monotonic() + worker.layout.cluster.deadlines.join_s
    for group in groups:
        if group in outdated:
            continue
        if worker.is_listed:
            await _wait_until_worker_is_used(shared, group, worker, deadline)
            continue
        # A worker that has not drained in time is stopped all the same, since that costs only drafts.
        while _find_worker_report(group, worker) and time.monotonic() <= deadline:
            await asyncio.sleep(POLL_S)


async def _wait_until_worker_is_used(
    shared: ClusterContext, group: ReplicaRunner, worker: ReplicaRunner, deadline: float
) -> None:
    """Return when a group drafts with a worker, or at once if it does not report its workers. Raises UserError."""
    if "workers" not in group.engine:  # asked only once, since a restart empties the report and proves nothing
        return
    explain_at_s = time.monotonic() + EXPLAIN_AFTER_S
    while (worker_report := _find_worker_report(group, worker)).get("state") != "up":
        why = worker_report.get("last_error") or group.engine.get("worker_error") or "no answer"
        if worker_report.get("state") == "refused":
            # A verifier keeps the target and the draft model that it started with.
            why += f". If you have replaced a model's files, run `dspark restart {group.replica.service.name}` first"
        if time.monotonic() > deadline:
            raise UserError(f"{group.name} does not take {worker.name}: {why}")
        if time.monotonic() > explain_at_s:
            left_s = deadline - time.monotonic()
            shared.say(f"waiting up to {left_s:.0f} s for {group.name} to take {worker.name}: {why}")
            explain_at_s = math.inf
        await asyncio.sleep(POLL_S)


def _find_worker_report(group: ReplicaRunner, worker: ReplicaRunner) -> dict[str, Any]:
    """Return what a group last reported of a worker. Another task keeps `group.engine` up to date."""
    reports = group.engine.get("workers", ())
    return next((report for report in reports if report["address"] == worker.address), {})
