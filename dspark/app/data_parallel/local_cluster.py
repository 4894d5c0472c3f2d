"""Describes `dspark serve --data-parallel-size` as a cluster on one host, so that the cluster launcher can run it.

The cluster has the replicas, which are servers of the kind `SPARK`, and a router that balances requests among them. A
*layout* tells the launcher each process's ports and command line.
"""

import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from dspark.app.data_parallel.child_link import CLEAN_UP_S
from dspark.app.forwarding.exchange import LOOPBACK
from dspark.app.launcher.cluster import (
    ROUTER,
    SPARK,
    ClusterSpec,
    Deadlines,
    HostSpec,
    KubernetesSettings,
    RaySettings,
    ReplicaSpec,
    RestartLimit,
    ServiceSpec,
)
from dspark.app.launcher.role_commands import ClusterLayout, HostSite, RoleCommand
from dspark.app.router import control
from dspark.process.access.api_keys import key_digests
from dspark.process.children import child_processes
from dspark.startup.settings import HttpOptions, LogOptions

HOST = "this machine"
_NO_DEADLINE_S = 7 * 24 * 3600
"""A week, which turns the launcher's deadlines off. The children's heartbeats and load deadline apply instead."""


@dataclass(slots=True, kw_only=True)
class LocalLayout(ClusterLayout):
    """A layout whose commands are given, instead of following from a cluster file."""

    replica_commands: Sequence[RoleCommand] = field(default_factory=list)
    http: HttpOptions
    logs: LogOptions
    folder: Path

    def command(self, replica: ReplicaSpec, rank: int, flag_overrides: Mapping[str, str] | None = None) -> RoleCommand:
        return self.replica_commands[replica.index]

    def router_folder(self, router: ReplicaSpec) -> str:
        return str(self.folder)

    def router_command(
        self,
        router: ReplicaSpec,
        backend_urls: Mapping[int, str],
        folder: str | None = None,
        *,
        take_over: bool = False,
    ) -> RoleCommand:
        http = self.http
        words = control.arguments(str(self.folder), http.host, http.port, backend_urls)
        words += [f"--parent-pid={os.getpid()}", f"--shutdown-timeout={self.cluster.deadlines.stop_s}"]
        words += [f"--log-level={self.logs.log_level.value}", f"--log-format={self.logs.log_format.value}"]
        words += ["--access-log"] if self.logs.access_log else []
        for flag in (*control.ACCESS_FLAGS, *control.LIMIT_FLAGS):
            option_value = getattr(http, flag[2:].replace("-", "_"))
            values = option_value if isinstance(option_value, list) else [option_value]
            for value in filter(None, values):
                words.append(flag if value is True else f"{flag}={value}")
        key_hashes = " ".join(f"sha256:{digest.hex()}" for digest in key_digests(http.api_key or ()))
        return RoleCommand(child_processes.module_command(*words), {control.KEYS_VARIABLE: key_hashes})


def lay_out(
    target: str,
    commands: Sequence[RoleCommand],
    replica_ports: Sequence[int],
    http: HttpOptions,
    logs: LogOptions,
    folder: Path,
) -> LocalLayout:
    """Return the layout of replicas with these commands and loopback ports, behind a router with the options `http`."""
    one_replica = ((HOST,),)  # a placement with a single rank
    group = ServiceSpec("replica", SPARK, one_replica * len(commands), {"--target": (target,)}, ports={}, env={})
    router = ServiceSpec(ROUTER, ROUTER, one_replica, options={}, ports={}, env={}, routes_to=(group.name,))
    cluster = ClusterSpec(
        file=Path(),
        name="replicas",
        backend="local",
        hosts={HOST: HostSpec(HOST, sys.executable, ".")},
        services={group.name: group, ROUTER: router},
        network=None,
        deadlines=Deadlines(load_s=_NO_DEADLINE_S, health_s=_NO_DEADLINE_S, stop_s=http.shutdown_timeout + CLEAN_UP_S),
        restart=RestartLimit(),
        slurm={},
        ray=RaySettings(),
        kubernetes=KubernetesSettings(),
        pods={},
    )
    all_ports = [*replica_ports, http.port]  # the router comes last
    ports = {replica.name: {"port": port} for replica, port in zip(cluster.replicas, all_ports, strict=True)}
    sites = {HOST: HostSite(LOOPBACK, state=str(folder))}
    return LocalLayout(cluster, sites, ports, replica_commands=commands, http=http, logs=logs, folder=folder)
