"""`dspark restart`: replaces replicas one at a time by what the cluster file says now.

A group is one replica of a verifier, which rereads its list of workers from a file. A worker is first removed from
those files, so its requests move to other workers before it ends. The next replica follows once every group uses the
new worker. A replica that does not come up gets its old settings back, and the rest are left alone.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace

from dspark.app.launcher.cluster import SPARK, Cluster
from dspark.app.launcher.preflight import Preflight
from dspark.app.launcher.replica_runner import ReplicaRunner, Shared
from dspark.app.launcher.role_commands import Layout
from dspark.app.launcher.state import POLL_S
from dspark.errors import UserError

VLLM_RELOAD_S = 3.0
"""The time in which vLLM reads its workers file twice. It has no route that lists its workers."""


async def restart(shared: Shared, role: str, cluster: Cluster) -> None:
    """Restart a service or a replica, or raise UserError. If `role` names a rank, its whole replica restarts."""
    runners = shared.runners.values()
    chosen = [one for one in runners if role in (one.replica.service.name, one.name, *one.replica.roles)]
    if not chosen:
        raise UserError(f"no role is named {role}: use {', '.join({**cluster.services, **shared.runners})}")
    if _shape(cluster) != _shape(chosen[0].layout.cluster):
        raise UserError(f"{cluster.file}: hosts, ranks, ports or transports have changed: stop and launch again")
    hosts = {host for runner in (*chosen, *_groups_of(shared, chosen[0])) for host in runner.replica.ranks}
    preflight = Preflight(cluster, shared.links)
    await preflight.check_files(hosts)
    if preflight.failed:
        raise UserError(f"nothing was restarted:\n{preflight.text()}")
    for host in hosts:
        chosen[0].layout.sites[host].drafters.update(preflight.drafters(host))
    for runner in chosen:
        before = runner.layout
        shared.say(f"replacing {runner.name}")
        try:
            await _replace(shared, runner, replace(before, cluster=cluster))
        except UserError as error:
            shared.say(f"{runner.name} did not come up: going back to its old settings")
            await _replace(shared, runner, before)
            raise UserError(f"{runner.name} runs with its old settings again, because {error}") from None
        finally:
            if not runner.listed:  # a host was lost midway: the other groups must not lose the worker for that
                runner.listed = True
                writes = (group.write_workers() for group in _groups_of(shared, runner))
                await asyncio.gather(*writes, return_exceptions=True)


def _shape(cluster: Cluster) -> object:
    services = cluster.services.items()
    return (
        cluster.network,
        {name: (host.ssh, host.address, host.directory) for name, host in cluster.hosts.items()},
        {name: (one.kind, one.placements, one.ports, one.transport, one.option("--host")) for name, one in services},
    )


def _groups_of(shared: Shared, worker: ReplicaRunner) -> list[ReplicaRunner]:
    """Return the live groups that use a worker. A group that is down writes its workers file when it starts."""
    users = [one for one in shared.runners.values() if worker.replica.service.name in one.replica.service.pools]
    return [group for group in users if group.state in ("starting", "running", "not ready")]


async def _replace(shared: Shared, runner: ReplicaRunner, layout: Layout) -> None:
    await _announce(shared, runner, listed=False)
    await runner.stop()
    runner.layout = layout
    await runner.start()
    await _announce(shared, runner, listed=True)


async def _announce(shared: Shared, worker: ReplicaRunner, listed: bool) -> None:
    """Edit the workers files, and wait until the groups have followed."""
    worker.listed = listed
    groups = _groups_of(shared, worker)
    address = worker.layout.address(worker.replica)
    await asyncio.gather(*(group.write_workers() for group in groups))
    if any(group.replica.service.kind != SPARK for group in groups):
        # Unlike dspark's own verifier, vLLM does not report when it has reread the file.
        await asyncio.sleep(VLLM_RELOAD_S)
    until = time.monotonic() + worker.layout.cluster.deadlines.join_s
    for group in groups:
        # Another task keeps `group.engine` up to date with the verifier's status.
        while "workers" in group.engine:
            seen: dict[str, str] = next((one for one in group.engine["workers"] if one["address"] == address), {})
            late = time.monotonic() > until
            if listed and seen.get("state") == "up":
                break
            # A worker that has not drained in time is restarted all the same, since that costs only drafts.
            if not listed and (not seen or late):
                break
            if late:
                why = seen.get("last_error") or group.engine.get("worker_error") or "no answer"
                raise UserError(f"{group.name} does not take it: {why}")
            await asyncio.sleep(POLL_S)
