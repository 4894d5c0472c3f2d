"""Tells Prometheus the addresses of a cluster's roles, most of which have ports that the launcher has chosen.

A *role* is one process of the cluster, such as a rank of a model server, a draft worker or the router. A *runner*
(`ReplicaRunner`) keeps one replica running.

The list has the format of Prometheus's `file_sd_configs` and `http_sd_configs`. It is kept in the cluster's folder, and
in the folder of each router with a `metrics_port`, which serves the list. A failed role stays listed, so that its `up`
series shows the failure. A role that is being stopped is left out, since its replacement may have its port.
"""

import asyncio
import json
from collections.abc import Iterator
from contextlib import suppress
from urllib.parse import urlsplit

from dspark.app.launcher import state
from dspark.app.launcher.cluster import ROUTER, WORKER
from dspark.app.launcher.replica_runner import ClusterContext, ReplicaRunner
from dspark.app.router.control import TARGETS_FILE
from dspark.errors import UserError

UPDATE_INTERVAL_S = 1.0
WRITE_TIMEOUT_S = 5.0
"""The longest wait for a router's host, which must not hold up the other routers' lists."""


def format_targets(shared: ClusterContext) -> str:
    """Return the list of all roles that serve metrics, or are meant to."""
    target_groups = [
        {"targets": [address], "labels": {"cluster": shared.folder.name, "replica": runner.name, **labels}}
        for runner in shared.runners
        if runner.state not in ("stopping", "stopped")
        for address, labels in _list_endpoints(runner)
    ]
    return json.dumps(target_groups, indent=2) + "\n"


async def keep_published(shared: ClusterContext) -> None:
    """Keep the list up to date until this task is cancelled."""
    sent_versions: dict[str, tuple[ReplicaRunner, int, str]] = {}  # by router name: (runner, restart count, text)
    try:
        while True:
            text = _write_locally(shared)
            for router in list(shared.runners):
                version = (router, router.restarts, text)  # a host that has rebooted may have lost the file
                serves_targets = router.is_serving and "metrics_port" in router.replica.service.ports
                is_outdated = serves_targets and sent_versions.get(router.name) != version
                if is_outdated and await _send(shared, router, text):
                    sent_versions[router.name] = version
            await asyncio.sleep(UPDATE_INTERVAL_S)
    finally:
        _write_locally(shared)


def _list_endpoints(runner: ReplicaRunner) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield each HOST:PORT at which a replica has metrics, with the labels that say what they are."""
    service = runner.replica.service
    address = urlsplit(runner.layout.url(runner.replica)).netloc
    if service.kind != ROUTER:
        if address:  # a llama.cpp RPC server has none
            yield address, {"role": "worker" if service.kind == WORKER else "verifier"}
    elif metrics_port := service.ports.get("metrics_port"):
        host, _, _ = address.rpartition(":")
        yield f"{host}:{metrics_port}", {"role": "router"}


def _write_locally(shared: ClusterContext) -> str:
    text = format_targets(shared)
    with suppress(OSError):  # a full disk must not end the cluster
        state.write_atomically(shared.folder.path / TARGETS_FILE, text)
    return text


async def _send(shared: ClusterContext, router: ReplicaRunner, text: str) -> bool:
    """Write the list into a router's folder, and return whether that has worked."""
    path = f"{router.layout.router_folder(router.replica)}/{TARGETS_FILE}"
    with suppress(UserError, TimeoutError):
        async with asyncio.timeout(WRITE_TIMEOUT_S):
            await shared.links[router.replica.ranks[0]].call("write", path=path, text=text)
        return True
    return False
