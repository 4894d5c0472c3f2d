"""Compares a running cluster with its file, and plans the changes. Nothing here contacts a host.

A *runner* (`ReplicaRunner`) keeps one replica running. A runner's `layout` holds the cluster file, addresses, ports and
GPUs that its replica was started with.

A running replica is matched by its service and its hosts, and not by its number. So removing a host from the middle of
a list removes only that host's replica, and merely renames the later replicas.
"""

import ipaddress
import itertools
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter

from dspark.app.launcher.cluster import NO_MOVE_STREAMS_FLAG, ROUTER, SPARK, VLLM, ClusterSpec, ReplicaSpec
from dspark.app.launcher.replica_runner import ReplicaRunner
from dspark.app.launcher.role_commands import ClusterLayout
from dspark.errors import UserError


@dataclass(frozen=True, slots=True)
class ReplicaMatch:
    """A replica in the file, paired with its runner. The runner must be replaced if there are `differences`."""

    replica: ReplicaSpec
    runner: ReplicaRunner
    differences: list[str]


@dataclass(slots=True)
class ClusterChanges:
    """The changes that turn the running cluster into `cluster`."""

    cluster: ClusterSpec
    added: list[ReplicaSpec] = field(default_factory=list)
    matches: list[ReplicaMatch] = field(default_factory=list)
    removed: list[ReplicaRunner] = field(default_factory=list)

    @property
    def replaced(self) -> list[ReplicaMatch]:
        """The matches whose running replica must be replaced."""
        return [match for match in self.matches if match.differences]

    @property
    def getting_new_drafter(self) -> list[ReplicaMatch]:
        """dspark's verifiers that get another named drafter. Preflight decides if they must restart."""
        unchanged = [match for match in self.matches if not match.differences and match.replica.service.kind == SPARK]
        return [match for match in unchanged if self.list_new_drafters(match)]

    def list_new_drafters(self, match: ReplicaMatch) -> list[str]:
        old_drafters = match.runner.layout.drafters(match.runner.replica.service)
        return [name for name in self.cluster.drafters(match.replica.service) if name not in old_drafters]

    @property
    def starting(self) -> list[ReplicaSpec]:
        """The replicas that will be started: the added replicas and the replacements."""
        return [*self.added, *(match.replica for match in self.replaced)]

    def describe(self) -> list[str]:
        lines = [f"add {replica.name} (on {', '.join(replica.ranks)})" for replica in self.added]
        lines += [f"replace {match.runner.name} ({', '.join(match.differences)})" for match in self.replaced]
        lines += [f"drain and remove {runner.name} (on {', '.join(runner.replica.ranks)})" for runner in self.removed]
        for match in self.matches:
            if not match.differences and (updates := self._list_updates_without_restart(match)):
                lines.append(f"update {match.runner.name} while it runs ({', '.join(updates)})")
        lines += [
            f"keep {match.runner.name} running, unless preflight finds that its new drafter has other taps"
            for match in self.getting_new_drafter
        ]
        return lines

    def find_port_holders(self, replica: ReplicaSpec) -> list[ReplicaRunner]:
        """Return the other running replicas that listen on a port which the file gives to `replica`."""
        other_runners = [*self.removed, *(match.runner for match in self.matches if match.replica != replica)]
        wanted_ports = {(_machine(self.cluster, replica), port) for port in replica.ports.values() if port}
        return [runner for runner in other_runners if wanted_ports & _held_ports(self.cluster, runner)]

    def describe_larger_shares(self) -> list[str]:
        """Return a warning for each service whose running replicas keep too large a share of their host."""
        warning_by_service = {}
        for match in self.matches:
            service = match.runner.replica.service
            if match.differences or service.kind == VLLM:
                continue
            for host in match.replica.ranks:
                old_sharing_count = match.runner.layout.cluster.count_sharing(service, host)
                new_sharing_count = self.cluster.count_sharing(match.replica.service, host)
                if new_sharing_count > old_sharing_count:
                    warning_by_service[service.name] = (
                        f"{new_sharing_count} replicas will share {host}, and the running ones of {service.name} "
                        f"keep their larger part of its cores and RAM: `dspark restart {service.name}` "
                        "divides them anew"
                    )
        return list(warning_by_service.values())

    def _list_updates_without_restart(self, match: ReplicaMatch) -> list[str]:
        runner = match.runner
        old_cluster = runner.layout.cluster
        is_routed = self.cluster.router is not None and match.replica.service.name in self.cluster.router.routes_to
        is_changed_by_label = {
            f"now named {match.replica.name}": runner.name != match.replica.name,
            "workers": runner.pools != match.replica.service.pools,
            "joins the router": is_routed and runner.backend_id is None,
            "leaves the router": not is_routed and runner.backend_id is not None,
            "deadlines": old_cluster.deadlines != self.cluster.deadlines,
            "restart": old_cluster.restart != self.cluster.restart,
        }
        return [label for label, is_different in is_changed_by_label.items() if is_different]

    def inherit_layout(self) -> ClusterLayout:
        """Return the layout of `cluster`, with the addresses, ports and GPUs that its replicas have already."""
        layout = ClusterLayout(self.cluster)
        runners = [*self.removed, *(match.runner for match in self.matches)]
        for runner in runners:
            layout.sites |= {host: runner.layout.sites[host] for host in runner.replica.ranks}
        for match in self.matches:
            layout.ports[match.replica.name] = usable_ports(self.cluster, match.replica, match.runner)
        # A port on which a running process still listens cannot be reserved again, and need not be.
        held_ports = {port for runner in runners for port in _held_ports(self.cluster, runner)}
        for replica in self.cluster.replicas:
            for key, port in replica.ports.items():
                if (_machine(self.cluster, replica), port) in held_ports:
                    layout.ports.setdefault(replica.name, {})[key] = port
        layout.gpu_indices = self._assign_gpus()
        return layout

    def _assign_gpus(self) -> dict[tuple[str, int], int]:
        """Leave running ranks on their GPUs, and give each new rank the first GPU that is free."""
        indices = {}
        taken_gpus: defaultdict[tuple[str, str | None], set[int]] = defaultdict(set)
        for match in self.matches:
            runner = match.runner
            for rank, host in enumerate(match.replica.ranks):
                if runner.replica.service.on_gpu:
                    index = runner.layout.gpu_index(runner.replica, rank)
                    indices[match.replica.name, rank] = index
                    taken_gpus[host, self.cluster.visible_gpus(match.replica.service, host)].add(index)
        for replica in self.cluster.replicas:
            for rank, host in enumerate(replica.ranks):
                if replica.service.on_gpu and (replica.name, rank) not in indices:
                    gpus_in_use = taken_gpus[host, self.cluster.visible_gpus(replica.service, host)]
                    index = next(index for index in itertools.count() if index not in gpus_in_use)
                    indices[replica.name, rank] = index
                    gpus_in_use.add(index)
        return indices


def plan(runners: Sequence[ReplicaRunner], cluster: ClusterSpec) -> ClusterChanges:
    """Return the changes from `runners` to `cluster`. Raises UserError if a change needs a new launch."""
    for runner in runners:
        if fixed_setting := _changed_fixed_setting(runner, cluster) or _describe_moved_router(runners, cluster):
            raise UserError(
                f"{cluster.file}: {fixed_setting} cannot change while the cluster runs: stop and launch again"
            )
    changes = ClusterChanges(cluster)
    unmatched_runners = defaultdict(list)
    for runner in runners:
        unmatched_runners[_matching_key(runner.replica)].append(runner)
    for replica in cluster.replicas:
        if candidates := unmatched_runners[_matching_key(replica)]:
            runner = candidates.pop(0)
            changes.matches.append(ReplicaMatch(replica, runner, _list_replacement_reasons(cluster, replica, runner)))
        else:
            changes.added.append(replica)
    changes.removed = [runner for candidates in unmatched_runners.values() for runner in candidates]
    _check_port_handovers(changes)
    return changes


def usable_ports(cluster: ClusterSpec, replica: ReplicaSpec, runner: ReplicaRunner) -> dict[str, int]:
    """Return the ports of a running replica that the file still allows it, and gives to no other role."""
    ports = runner.layout.ports.get(runner.replica.name, {})
    machine = _machine(cluster, replica)
    neighbours = [other for other in cluster.replicas if _machine(cluster, other) == machine]
    fixed_ports = {port for other in neighbours if any(other.service.ports.values()) for port in other.ports.values()}
    # A port that the file fixes must be fixed for this replica. Any other port stays if the file asks for any port (0).
    return {key: port for key, port in ports.items() if replica.ports.get(key) == (port if port in fixed_ports else 0)}


def _machine(cluster: ClusterSpec, replica: ReplicaSpec) -> str:
    """Return a name for the machine that has a replica's ports. All hosts of the local backend are the same machine."""
    return "" if cluster.backend == "local" else replica.ranks[0]


def _held_ports(cluster: ClusterSpec, runner: ReplicaRunner) -> set[tuple[str, int]]:
    ports = runner.layout.ports.get(runner.replica.name, {})
    return {(_machine(cluster, runner.replica), port) for port in ports.values()}


def _check_port_handovers(changes: ClusterChanges) -> None:
    """Raise UserError unless each port that goes to another role can be freed first, without losing a replica."""
    file = changes.cluster.file
    remedy = "apply the file with another port or `port: 0` first"
    for replica in changes.starting:
        for holder in changes.find_port_holders(replica):
            if holder in changes.removed and holder.replica.service.kind != ROUTER:
                problem = f"{replica.name} needs a port of {holder.name}, which is removed only after that has started"
                raise UserError(f"{file}: {problem}: {remedy}")
    order = TopologicalSorter({match.runner: changes.find_port_holders(match.replica) for match in changes.replaced})
    try:
        order.prepare()
    except CycleError as error:
        cycle = error.args[1]  # its first node is repeated at the end
        names = " and ".join(runner.name for runner in cycle[1:])
        raise UserError(f"{file}: {names} would swap their ports: {remedy}") from None


def _matching_key(replica: ReplicaSpec) -> tuple[object, ...]:
    service = replica.service
    return service.name, service.is_group, replica.ranks


def _changed_fixed_setting(runner: ReplicaRunner, cluster: ClusterSpec) -> str | None:
    """Return the name of a setting that `cluster` changes, although the running replica depends on it."""
    old_cluster = runner.layout.cluster
    for key in ("name", "network", "slurm", "ray"):
        if getattr(old_cluster, key) != getattr(cluster, key):
            return f"`{key}`"
    for host in cluster.hosts.keys() & runner.replica.ranks:
        for key in ("ssh", "address", "directory"):
            if getattr(old_cluster.hosts[host], key) != getattr(cluster.hosts[host], key):
                return f"`{key}` of the host {host}"
        is_loopback = ipaddress.ip_address(runner.layout.sites[host].address).is_loopback
        if is_loopback and len(cluster.hosts) > 1 and cluster.backend != "local":
            return f"the address of {host}, which is loopback because it was launched alone and without a `network`,"
    return None


def _describe_moved_router(runners: Sequence[ReplicaRunner], cluster: ClusterSpec) -> str | None:
    """Return a phrase for the router's host if `cluster` moves all routers. That is refused, as clients use its URL."""
    router_placements = [runner.replica.ranks for runner in runners if runner.replica.service.kind == ROUTER]
    if router_placements and cluster.router and not set(router_placements) & set(cluster.router.placements):
        return f"the router's host (`router: {{node: {router_placements[0][0]}}}` keeps it, and `nodes` adds others)"
    return None


def _list_replacement_reasons(cluster: ClusterSpec, replica: ReplicaSpec, runner: ReplicaRunner) -> list[str]:
    """Return the reasons to replace a running replica, which are mostly keys of the file."""
    old_settings = _list_startup_settings(runner.layout.cluster, runner.replica)
    new_settings = _list_startup_settings(cluster, replica)
    differences = [key for key in old_settings | new_settings if old_settings.get(key) != new_settings.get(key)]
    differences += [key for key in replica.ports if key not in usable_ports(cluster, replica, runner)]
    differences += [key for key in runner.replica.ports if key == "metrics_port" and key not in replica.ports]
    if _needs_restart_for_drafter(cluster, replica, runner):
        differences.append("drafter")
    if runner.state in ("failed", "stopped"):
        differences.append(f"it has {runner.state}")
    return differences


def _needs_restart_for_drafter(cluster: ClusterSpec, replica: ReplicaSpec, runner: ReplicaRunner) -> bool:
    """Return whether a group must restart because its workers file cannot bring about the change of drafters."""
    service = replica.service
    is_down = runner.restarts > 0 and not runner.is_serving
    if is_down and runner.started_for_drafters[:1] != cluster.expected_drafters(service)[:1] and service.is_group:
        return True  # it may be failing for lack of its old first drafter
    had_default_drafter = None in runner.layout.drafters(runner.replica.service)
    if had_default_drafter and service.pools and not cluster.chooses_drafter(service):
        return not runner.engine.get("tap_layers")  # it has a draft model, or is vLLM, which does not report its taps
    initial_drafters = runner.started_for_drafters or runner.layout.drafters(runner.replica.service)
    # A workers file has no name for the default drafter.
    return service.is_group and cluster.chooses_drafter(service) and any(initial_drafters[:1])


def _list_startup_settings(cluster: ClusterSpec, replica: ReplicaSpec) -> dict[str, object]:
    """Return the settings that a replica reads only when it starts, by their keys in the file."""
    service = replica.service
    settings: dict[str, object] = {flag[2:].replace("-", "_"): values for flag, values in service.options.items()}
    hosts = [cluster.hosts[host] for host in replica.ranks]
    settings["python"] = [host.python for host in hosts]
    settings["env"] = [{**service.env, **host.env} for host in hosts]
    if service.kind == ROUTER:
        settings.pop("no_move_streams", None)
        moves_streams = NO_MOVE_STREAMS_FLAG not in service.options
        return settings | {"move_streams": moves_streams, "stop_s": cluster.deadlines.stop_s}
    settings |= {
        "engine": (service.kind, service.option("--engine")),
        "target": [None if service.lends_to else cluster.target(service, host) for host in replica.ranks],
        "args": service.args,
        "transport": service.transport,
        "lenders": service.lenders,
    }
    if service.is_group:  # otherwise it follows its pools and their drafters through its workers file
        settings["workers"] = bool(service.pools)
    if service.kind == SPARK:
        settings["stop_s"] = cluster.deadlines.stop_s
    if len(replica.ranks) > 1:
        settings |= {key: getattr(cluster.deadlines, key) for key in ("join_s", "load_s", "step_s")}
    if service.lends_to:
        borrower = cluster.borrower(service)
        settings["master_port"] = (borrower.ranks, borrower.ports["master_port"], replica.index)
    return settings
