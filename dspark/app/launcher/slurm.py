"""The launch backend for Slurm: writes and submits the batch script, and maps the cluster's hosts to the job's nodes.

The job runs `dspark launch`, which supervises the cluster. Through an `srun` step on each node, the launcher starts an
*agent*: the process that runs the node's *roles*, such as ranks and draft workers.
"""

import os
import shlex
import socket
from contextlib import suppress

from dspark.app.launcher import packing, state, tools
from dspark.app.launcher.backends import LaunchBackend
from dspark.app.launcher.cluster import ClusterSpec, HostSpec
from dspark.errors import UserError


def script(cluster: ClusterSpec) -> str:
    """Return the sbatch script that runs `dspark launch` in an allocation with a node for each host."""
    max_gpus = max(map(cluster.gpus_on, cluster.hosts))
    options: dict[str, object] = {"job-name": f"dspark-{cluster.name}", "nodes": len(cluster.hosts)}
    options |= {"ntasks-per-node": 1, "signal": f"B:TERM@{cluster.deadlines.kill_s}"}  # drain before the time limit
    if max_gpus and not any(name.startswith(("gres", "gpus")) for name in cluster.slurm):
        options["gpus-per-node"] = max_gpus
    if "cpus-per-task" not in cluster.slurm:
        options["exclusive"] = "true"  # else all roles of a node would share one core
    is_exclusive = {**options, **cluster.slurm}.get("exclusive") == "true"
    if is_exclusive and not cluster.slurm.keys() & {"mem", "mem-per-cpu", "mem-per-gpu"}:
        options["mem"] = 0  # 0 asks for all memory. --exclusive alone gives only the site's default amount.
    lines = ["#!/bin/sh"]
    for name, value in {**options, **cluster.slurm}.items():
        if value != "false":
            lines.append(f"#SBATCH --{name}" + ("" if value == "true" else f"={shlex.quote(str(value))}"))
    lines += [f"# {text}" for text in advice(cluster)]
    lines += ["", "# The launcher checks every node, starts these roles through srun, and restarts what fails."]
    for node_index, host in enumerate(cluster.hosts):
        roles = [role for replica in cluster.replicas for role, role_host in replica.roles.items() if role_host == host]
        lines.append(f"#   node {node_index}: {', '.join(roles)}")
    python = os.path.expanduser(next(iter(cluster.hosts.values())).python)
    launch = [python, "-P", "-m", "dspark.cli", "launch", str(cluster.file), "--backend", "slurm", "--in-allocation"]
    return "\n".join([*lines, f"exec {shlex.join(launch)}", ""])


def advice(cluster: ClusterSpec) -> list[str]:
    """Return a warning if the job takes many nodes to use a single GPU of each."""
    lone_rank_count = sum(len(replica.ranks) for replica in cluster.replicas if packing.needs_packing(replica.service))
    if lone_rank_count < 2 or packing.gpus_per_node(cluster.slurm):
        return []
    return [f"{lone_rank_count} ranks take a node each: give `slurm: {{gpus_per_node: N}}`, and N of them share one"]


def submit(cluster: ClusterSpec, folder: state.ClusterFolder) -> str:
    """Submit the job, and return its id. The job is held, so that it cannot write its record before the caller does."""
    for text in advice(cluster):
        print(text, flush=True)
    output = f"--output={folder.path / 'slurm.out'}"
    return tools.run("sbatch", "--parsable", "--hold", output, stdin=script(cluster)).strip().partition(";")[0]


def is_queued(job: str) -> bool:
    """Whether the job waits or runs."""
    return job in tools.run("squeue", "--me", "--noheader", "--format=%A").split()


class SlurmBackend(LaunchBackend):
    """The launch backend that runs within a Slurm job, and starts each agent through `srun`."""

    async def allocate(self) -> None:
        node_list = os.environ.get("SLURM_JOB_NODELIST")
        nodes = tools.run("scontrol", "show", "hostnames", node_list).split() if node_list else []
        hosts = self.cluster.hosts
        if len(nodes) < len(hosts):
            raise UserError(f"--in-allocation: the job has {len(nodes)} nodes: ask Slurm for {len(hosts)}")
        self._spare_nodes = nodes
        self._nodes: dict[str, str] = {}
        for host in sorted(hosts, key=lambda host: host not in nodes):  # a host with a node's name gets that node
            await self.add_host(self.cluster, host)

    async def add_host(self, cluster: ClusterSpec, host: str) -> None:
        if not self._spare_nodes:
            remedy = "name a host that the cluster has, or launch it in a larger allocation"
            raise UserError(f"the job has no spare node for {host}, and Slurm cannot enlarge it: {remedy}")
        node = host if host in self._spare_nodes else self._spare_nodes[0]
        self._spare_nodes.remove(node)
        self._nodes[host] = node
        with suppress(OSError):
            self.hints[host] = [str(address_info[4][0]) for address_info in socket.getaddrinfo(node, None)]

    def release_host(self, host: str) -> None:
        self._spare_nodes.append(self._nodes.pop(host))

    def words(self, host: HostSpec) -> list[str]:
        python, *agent = super().words(host)
        step = ["--nodes=1", "--ntasks=1", f"--nodelist={self._nodes[host.name]}", "--overlap", "--cpu-bind=none"]
        return ["srun", *step, os.path.expanduser(python), *agent]
