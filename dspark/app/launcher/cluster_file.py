"""Reads and validates a cluster file, without touching a host. Every error names the line and the remedy.

The YAML file lists *groups* of model servers, *pools* of draft workers, and optionally a router. A group's *lenders*
hold offloaded layers of its model. Each group, pool, set of lenders and router becomes a `ServiceSpec`, which `cluster`
defines.
"""

import ipaddress
import json
import re
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from copy import replace
from pathlib import Path
from typing import Any

import typer

from dspark.app.launcher import generated_keys, offers, packing, role_options, router_section, start_checks
from dspark.app.launcher.cluster import (
    BACKENDS,
    KEY_FILES,
    LENDER,
    LINK_PROTECTIONS,
    ROUTER,
    SPARK,
    VLLM,
    WORKER,
    ClusterSpec,
    Deadlines,
    HostSpec,
    KubernetesSettings,
    RaySettings,
    RestartLimit,
    ServiceSpec,
)
from dspark.app.launcher.file_section import FileSection, checked_listen_host, checked_name, read_raw_text
from dspark.app.launcher.role_options import RoleOptions
from dspark.app.options import config_file
from dspark.errors import UserError
from dspark.models.engines.engine import AUTO
from dspark.models.engines.register import ENGINES

TRANSPORTS = ("tcp", "plain+tcp", "tls+tcp", "ucx")
_PRIVATE_NETWORK_REMEDY = "if nobody else can read or change this network's traffic, add `private_network: true`"
MAX_RANKS = 64
MAX_REPLICAS = 1024
MAX_WORKERS = 64
MAX_LENDERS = 15


def read(context: typer.Context, path: Path, backend: str | None = None) -> ClusterSpec:
    """Read a cluster file, or raise UserError. `backend` overrides the file's `backend`."""
    return _ClusterFileReader(context, path, backend).cluster()


def read_to_run(context: typer.Context, path: Path, backend: str | None = None) -> ClusterSpec:
    """Read a cluster file as `read` does, and refuse it if its links would be unprotected."""
    reader = _ClusterFileReader(context, path, backend)
    cluster = reader.cluster()
    reader.check_encryption(cluster)
    return cluster


def check(context: typer.Context, path: Path, backend: str | None = None) -> tuple[ClusterSpec, list[str]]:
    """Read a cluster file, and check it against the models and files that this machine has.

    Return the cluster, and the names of the models and files that could not be checked.
    """
    reader = _ClusterFileReader(context, path, backend)
    cluster = reader.cluster()
    reader.check_encryption(cluster)
    unchecked_names = []
    # Pools first, so that a bad drafter is reported at its pool and not at the groups that read it too.
    for service in sorted(cluster.services.values(), key=lambda service: service.kind != WORKER):
        if service.kind in (LENDER, ROUTER):
            continue
        with reader.locating_errors(service):
            unchecked_names += start_checks.check_here(cluster, service)
    return cluster, list(dict.fromkeys(unchecked_names))


def default_name(path: Path) -> str:
    """Return the name of a cluster whose file gives none."""
    return re.sub(r"[^a-z0-9]+", "-", path.stem.lower())[:40].strip("-") or "cluster"


def read_name(path: Path) -> str | None:
    """Return the `name` that a cluster file gives, if any. Raises UserError."""
    name_value = FileSection(config_file.read(path, "cluster file")).take("name")
    return checked_name(read_raw_text(name_value), name_value) if name_value else None


def _name_drafted_target(service: ServiceSpec) -> str:
    return service.original_target or service.options["--target"][0]


class _ClusterFileReader:
    """Turns a cluster file into a `ClusterSpec`, and remembers the line of each option for error messages."""

    def __init__(self, context: typer.Context, path: Path, backend: str | None) -> None:
        self._path = path.absolute()
        self._top_section = top = FileSection(config_file.read(path, "cluster file"))
        top.choice("version", ["1"])
        file_backend = top.choice("backend", BACKENDS)
        self._backend = backend or file_backend
        self._options = {kind: RoleOptions(context, kind) for kind in (SPARK, VLLM, WORKER, LENDER)}
        is_remote = self._backend in ("ssh", "kubernetes")
        self._python = top.text("python") or ("python3" if is_remote else sys.executable)
        self._directory = top.text("directory") or ("~" if is_remote else str(self._path.parent))
        self._env = top.environment()
        self._host_sections = top.named("hosts")
        self._group_sections = top.named("groups")
        self._pool_sections = top.named("workers")
        self._router_section = FileSection(value) if (value := top.take(ROUTER)) else None
        self._routed_groups = (
            router_section.read_groups(self._router_section, self._group_sections) if self._router_section else ()
        )
        self._secrets = top.section("secrets")
        self._secrets.finish([flag.removeprefix("--").replace("-", "_") for flag in KEY_FILES])
        self._pods: dict[str, dict[str, Any]] = {}
        self._option_sources: dict[str, dict[str, config_file.ConfigValue]] = {}
        """Where the file sets each option, by service name and flag."""
        self._lenders: dict[str, ServiceSpec] = {}
        self._groups_with_all_pools = {
            name for name, section in self._group_sections.items() if "workers" not in section.rest
        }

    @contextmanager
    def locating_errors(self, service: ServiceSpec) -> Iterator[None]:
        """Attach a line of the file to a UserError from the block.

        If the message begins with a flag that the file sets, the flag's line is used. Otherwise the service's line is.
        """
        try:
            yield
        except UserError as error:
            section = (self._group_sections | self._pool_sections)[service.name]
            text = str(error)
            flag = match[0] if (match := re.match(r"--[a-z-]+", text)) else ""
            source_by_flag = self._option_sources[service.name]
            flag_values = [value for name, value in source_by_flag.items() if flag and name.startswith(flag)]
            problem = text.removeprefix(flag).lstrip("*: ")
            if flag_values:
                raise flag_values[0].error(problem) from None
            ranks_key = "ranks_per_worker" if service.kind == WORKER else "ranks"
            if key := {"--tensor-parallel-size": ranks_key, "--transport": "transport"}.get(flag):
                raise section.error(key, problem) from None
            raise section.value.error(text) from None

    def cluster(self) -> ClusterSpec:
        """Read and validate the whole file. Raises UserError."""
        top = self._top_section
        name_value = top.take("name")
        name = checked_name(read_raw_text(name_value), name_value) if name_value else default_name(self._path)
        network = self._read_network()
        slurm = self._read_slurm_options()
        kubernetes = self._read_kubernetes()
        deadlines = top.section("deadlines").fill(Deadlines())
        ray = top.section("ray").fill(RaySettings())
        restart = self._read_restart_limit()
        top.finish([key for kind in (SPARK, WORKER, LENDER) for key in self._options[kind].by_key], role_options.hint)
        if not self._group_sections and not self._pool_sections:
            raise top.error("groups", "nothing to start: add one, as in `groups: {main: {ranks: 1}}`")
        for duplicate_name in self._group_sections.keys() & self._pool_sections.keys():
            raise self._pool_sections[duplicate_name].value.error("a group has this name too: rename one of them")
        services = {name: self._read_group(name, section) for name, section in self._group_sections.items()}
        services |= {name: self._read_pool(name, section) for name, section in self._pool_sections.items()}
        for duplicate_name in services.keys() & self._lenders.keys():
            section = (self._group_sections | self._pool_sections)[duplicate_name]
            raise section.value.error("a group's lenders have this name: choose another")
        services |= self._lenders
        if self._backend == "slurm":
            services = packing.packed(services, packing.gpus_per_node(slurm))
        if self._router_section:
            services[ROUTER] = self._read_router(self._router_section, services)
            if services[ROUTER].groups_by_model:
                services = self._separate_models(services)
        described_hosts = {name: self._read_host(name, section) for name, section in self._host_sections.items()}
        used_hosts = [host for service in services.values() for ranks in service.placements for host in ranks]
        hosts = {
            host: described_hosts.get(host) or HostSpec(host, self._python, self._directory, (host,))
            for host in used_hosts
        }
        cluster = ClusterSpec(
            self._path,
            name,
            self._backend,
            hosts,
            services,
            network,
            deadlines,
            restart,
            slurm,
            ray,
            kubernetes,
            self._pods,
        )
        self._check_names_and_ports(cluster)
        self._check_links(cluster)
        for service in (service for service in services.values() if service.kind not in (LENDER, ROUTER)):
            with self.locating_errors(service):
                start_checks.check_options(service)
        cluster = offers.with_one_name_per_model(cluster)
        if self._router_section:
            router_section.check_model_names(self._router_section, cluster)
        return generated_keys.add_missing(cluster)

    def _separate_models(self, services: dict[str, ServiceSpec]) -> dict[str, ServiceSpec]:
        """Confine a host's `target`, and the default of using all pools, to one of the router's several models."""
        services = dict(services)
        groups = [services[name] for name in self._group_sections]
        pools = [services[name] for name in self._pool_sections]
        for group in groups:
            if group.pools and group.name in self._groups_with_all_pools:
                peers = next((names for names in services[ROUTER].groups_by_model if group.name in names), [group.name])
                targets = {_name_drafted_target(services[name]) for name in peers}
                own_pools = tuple(pool.name for pool in pools if _name_drafted_target(pool) in targets)
                services[group.name] = replace(group, pools=own_pools)
        for pool in pools:
            is_used = any(pool.name in services[group.name].pools for group in groups)
            if not is_used and _name_drafted_target(pool) not in map(_name_drafted_target, groups):
                remedy = "give it the `target` of the group that it drafts for, or name it in that group's `workers`"
                raise self._pool_sections[pool.name].value.error(f"no group has this pool's target: {remedy}")
        target_value = self._top_section.rest.get("target")
        file_target = target_value and read_raw_text(target_value)
        for section in self._host_sections.values():
            if "target" in section.rest and not file_target:
                raise section.error("target", "the router has several models: name this one as the file's `target`")
        for service in (*groups, *pools):
            has_other_target = service.option("--target") != file_target
            services[service.name] = replace(services[service.name], ignores_host_target=has_other_target)
        return services

    def _read_restart_limit(self) -> RestartLimit:
        section = self._top_section.section("restart")
        restart = RestartLimit(
            is_limited=bool(section.rest),
            attempts=section.number("attempts", RestartLimit().attempts, low=0),
            within_s=section.number("within_s", RestartLimit().within_s, low=0),
        )
        section.finish()
        return restart

    def _read_router(self, section: FileSection, services: dict[str, ServiceSpec]) -> ServiceSpec:
        if ROUTER in services:
            clashing_section = (self._group_sections | self._pool_sections)[ROUTER]
            raise clashing_section.value.error("the router has this name: choose another")
        self._pods[ROUTER] = json.loads(read_raw_text(section.section("pod").value))
        groups = [services[name] for name in self._routed_groups]
        listen = checked_listen_host(self._top_section.rest["host"]) if "host" in self._top_section.rest else None
        return router_section.read_service(section, groups, self._host_sections, listen, self._env, self._backend)

    def _read_network(self) -> str | None:
        text = self._top_section.text("network")
        try:
            return text and str(ipaddress.ip_network(text, strict=False))
        except ValueError:
            raise self._top_section.error("network", "give a subnet, such as 10.20.0.0/24") from None

    def _read_slurm_options(self) -> dict[str, str]:
        fields = self._top_section.section("slurm").rest
        for key, value in fields.items():
            if key in ("nodes", "ntasks", "ntasks_per_node", "output", "error"):
                raise value.error("the launcher sets this option: delete the line")
            if not key.isidentifier() or "\n" in read_raw_text(value):
                raise value.error("give a long option of sbatch and its value, on one line")
        return {key.replace("_", "-"): read_raw_text(value) for key, value in fields.items()}

    def _read_kubernetes(self) -> KubernetesSettings:
        section = self._top_section.section("kubernetes")
        settings = section.fill(KubernetesSettings(kind=section.choice("kind", ("LeaderWorkerSet", "StatefulSet"))))
        if self._backend == "kubernetes" and not settings.image:
            raise section.error("image", "name the image that you built from deploy/containers/Containerfile")
        return settings

    def _read_host(self, name: str, section: FileSection) -> HostSpec:
        address = section.text("address")
        try:
            address = address and str(ipaddress.ip_address(address.strip("[]")))
        except ValueError:
            raise section.error("address", "give an IP address: a host's name often means loopback there") from None
        host = HostSpec(
            name,
            section.text("python") or self._python,
            section.text("directory") or self._directory,
            section.texts("ssh") or (name,),
            address,
            section.text("target"),
            section.environment(),
        )
        section.finish()
        return host

    def _read_group(self, name: str, section: FileSection) -> ServiceSpec:
        engine_value = section.rest.get("engine")
        engine = section.choice("engine", ("dspark", VLLM, AUTO, *ENGINES))
        kind = VLLM if engine == VLLM else SPARK
        if engine_value is not None and engine not in ("dspark", VLLM):
            section.rest["engine"] = engine_value  # it is the option --engine too
        rank_entries = section.texts("ranks") or ("1",)
        is_count = len(rank_entries) == 1 and rank_entries[0].isdecimal()
        rank_count = int(rank_entries[0]) if is_count else len(rank_entries)
        if not 1 <= rank_count <= MAX_RANKS:
            raise section.error("ranks", f"give 1 to {MAX_RANKS} ranks")
        if kind == VLLM and len(set(Counter(rank_entries).values())) > 1:
            raise section.error("ranks", "vLLM needs the same number of ranks on every host")
        pools = section.texts("workers")
        for pool in set(pools or ()) - self._pool_sections.keys():
            raise section.error("workers", f"no pool is named {pool}: add it under the file's `workers`")
        args = (section.texts("args") or ()) if kind == VLLM else ()
        if any(word.partition("=")[0].replace("_", "-") in ("--api-key", "--hf-token") for word in args):
            raise section.error("args", "every user of a host can read arguments: give secrets as files")
        placements = self._read_placements(name, section, "ranks", () if is_count else rank_entries, rank_count)
        lenders = self._read_lender_hosts(name, section) if kind == SPARK else ()
        ports = {"port": 0 if name in self._routed_groups else 8000}
        group = self._read_service(name, kind, section, placements, ports, args=args, lenders=len(lenders))
        if group.pipeline_stages not in (1, rank_count):
            stages = group.pipeline_stages
            problem = f"each of the {stages} pipeline stages is a rank: give {stages}, or as many hosts"
            raise section.error("ranks", problem)
        if lenders:
            self._add_lenders(group, section, lenders)
        if group.uses_prompt_lookup:
            if pools:
                raise section.error("workers", "prompt lookup needs no worker: delete this line, or use another method")
            return group
        return replace(group, pools=tuple(dict.fromkeys(self._pool_sections if pools is None else pools)))

    def _read_lender_hosts(self, name: str, section: FileSection) -> tuple[str, ...]:
        lender_entries = section.texts("lenders") or ()
        is_count = len(lender_entries) == 1 and lender_entries[0].isdecimal()
        if (lender_count := int(lender_entries[0]) if is_count else len(lender_entries)) > MAX_LENDERS:
            raise section.error("lenders", f"give at most {MAX_LENDERS}")
        if lender_count and self._backend == "kubernetes":
            raise section.error("lenders", "the launcher makes no pods for lenders: use another backend, or `ranks`")
        if not lender_count:
            return ()
        listed_hosts = () if is_count else lender_entries
        return self._read_placements(f"{name}-lender", section, "lenders", listed_hosts, lender_count)[0]

    def _add_lenders(self, group: ServiceSpec, section: FileSection, hosts: tuple[str, ...]) -> None:
        if len(group.placements) > 1 or len(group.placements[0]) > 1 or group.option("--rpc"):
            raise section.error("lenders", "they serve a group of one rank and one replica, and without `rpc`")
        name = f"{group.name}-lender"
        options = self._options[LENDER].read(self._top_section.rest, {})[0]
        if secret := group.options.get("--secret-file"):
            options["--secret-file"] = secret
        placements = tuple((host,) for host in hosts)
        self._lenders[name] = ServiceSpec(name, LENDER, placements, options, {}, self._env, lends_to=group.name)

    def _read_pool(self, name: str, section: FileSection) -> ServiceSpec:
        ranks_per_worker = section.number("ranks_per_worker", 1, high=MAX_RANKS)
        listed_hosts = section.texts("hosts") or ()
        if len(listed_hosts) % ranks_per_worker:
            raise section.error("hosts", f"name the host of every rank, {ranks_per_worker} for each worker")
        placements = self._read_placements(name, section, "hosts", listed_hosts, ranks_per_worker)
        transport = section.choice("transport", TRANSPORTS)
        return self._read_service(name, WORKER, section, placements, {"port": 0, "http_port": 0}, transport=transport)

    def _read_placements(
        self, name: str, section: FileSection, key: str, listed_hosts: tuple[str, ...], size: int
    ) -> tuple[tuple[str, ...], ...]:
        """Return the host of each rank of each replica, for replicas of `size` ranks.

        `listed_hosts` are the hosts that the file gives under `key`. Without any, the backend decides.
        """
        replica_count = section.number("replicas", 1, high=MAX_REPLICAS)
        for host in listed_hosts:
            if self._host_sections and host not in self._host_sections:
                raise section.error(key, f"no host is named {host}: use {', '.join(self._host_sections)}")
            checked_name(host, section.value)
        if listed_hosts:
            placements = tuple(listed_hosts[start : start + size] for start in range(0, len(listed_hosts), size))
            return placements * replica_count
        if self._backend == "ssh":
            raise section.error(key, "ssh needs the host of each rank, as in [spark-a, spark-b]")
        if self._backend == "local":
            return (("local",) * size,) * replica_count
        return packing.make_placeholder_placements(name, replica_count, size)

    def _read_service(
        self,
        name: str,
        kind: str,
        section: FileSection,
        placements: tuple[tuple[str, ...], ...],
        ports: dict[str, int],
        **other_fields: Any,
    ) -> ServiceSpec:
        highest_port = 65536 - len(placements)
        ports = {key: section.number(key, port, 0, highest_port) for key, port in (ports | {"master_port": 0}).items()}
        env = self._env | section.environment()
        pod = section.section("pod").value
        self._pods[name] = json.loads(read_raw_text(pod))
        section.finish(self._options[kind].by_key, self._options[kind].hint)
        shared_keys = self._top_section.rest | self._secrets.rest
        options, self._option_sources[name] = self._options[kind].read(shared_keys, section.rest)
        if "--weights-dir" not in options and "weights_key_file" not in section.rest:
            options.pop("--weights-key-file", None)  # the file's key is only for the groups that are trained
        if "--target" not in options:
            raise section.error("target", "name the model, here or at the top of the file")
        return ServiceSpec(name, kind, placements, options, ports, env, **other_fields)

    def _check_names_and_ports(self, cluster: ClusterSpec) -> None:
        owners: dict[tuple[str, int], str] = {}
        sections = self._group_sections | self._pool_sections
        if self._router_section:
            sections[ROUTER] = self._router_section
        for replica in cluster.replicas:
            service = replica.service
            section = sections[service.lends_to or service.name]
            if service.name == "launcher" or cluster.services.get(replica.name, service) is not service:
                raise section.value.error(f"the name {replica.name} is taken: choose another")
            host = "this machine" if cluster.backend == "local" else replica.ranks[0]
            for key, port in replica.ports.items():
                if port and (host, port) in owners and cluster.backend != "kubernetes":
                    raise section.error(key, f"{owners[host, port]} has {port} on {host} too: give another, or 0")
                owners[host, port] = replica.name

    def _check_links(self, cluster: ClusterSpec) -> None:
        for host in cluster.hosts.values():
            if cluster.spans_hosts and host.address and ipaddress.ip_address(host.address).is_loopback:
                raise self._host_sections[host.name].error("address", "other hosts cannot reach it: give another")
        for name, section in self._group_sections.items():
            group = cluster.services[name]
            self._check_method(cluster, group, section)
            self._check_pools(cluster, group, section)
            self._check_training(cluster, group, section)

    def check_encryption(self, cluster: ClusterSpec) -> None:
        """Refuse links between hosts that cannot be encrypted, unless the file states that the network is private."""
        for name, section in (self._group_sections | self._pool_sections).items():
            service = cluster.services[name]
            if not cluster.spans_hosts or "--private-network" in service.options:
                continue
            if service.transport == "ucx":
                raise section.error("transport", f"UCX cannot be encrypted: {_PRIVATE_NETWORK_REMEDY}")
            library = service.unencrypted_rank_library
            if library and any(len(set(ranks)) > 1 for ranks in service.placements):
                raise section.error("ranks", f"{library} does not encrypt between hosts: {_PRIVATE_NETWORK_REMEDY}")
            if service.kind == VLLM and cluster.router and name in cluster.router.routes_to:
                hosts = {ranks[0] for ranks in (*service.placements, *cluster.router.placements)}
                if len(hosts) > 1 or cluster.backend == "kubernetes":
                    problem = f"the router's link to vLLM cannot be encrypted: {_PRIVATE_NETWORK_REMEDY}"
                    raise section.value.error(problem)

    def _check_method(self, cluster: ClusterSpec, group: ServiceSpec, section: FileSection) -> None:
        """Refuse a group whose speculative method lacks its workers or its drafter."""
        method = group.method if group.speculative.get("num_speculative_tokens") != 0 else None
        if method == "mtp" and not group.pools:
            alternative = ", or give vLLM its own --speculative-config in `args`" if group.kind == VLLM else ""
            raise section.value.error(f"mtp runs in a worker: add `workers: {{pool: {{drafter: mtp}}}}`{alternative}")
        if method in ("draft_model", "dflash", "eagle3"):
            if not group.pools:
                raise section.value.error(f"{method} runs in a worker: add `workers: {{pool: {{drafter: MODEL}}}}`")
            if cluster.chooses_drafter(group):
                raise section.value.error("give its pool a `drafter`, or leave `method` out to let dspark choose")

    def _check_training(self, cluster: ClusterSpec, group: ServiceSpec, section: FileSection) -> None:
        """Refuse a group that could answer with the weights of the start after a trainer has loaded others."""
        groups_of_model = cluster.list_groups_of_model(group)
        if "--weights-dir" not in group.options:
            if trained := [other.name for other in groups_of_model if "--weights-dir" in other.options]:
                problem = f"it would go on with the weights of the start when {trained[0]} loads a checkpoint"
                raise section.value.error(f"{problem}: give it a `weights_dir` too, or another `served_model_name`")
        elif cluster.backend == "kubernetes" and not groups_of_model:
            problem = "a pod that Kubernetes replaces would answer with the weights of the start"
            raise section.error("weights_dir", f"{problem}: put this group behind a `router`")

    def _check_pools(self, cluster: ClusterSpec, group: ServiceSpec, section: FileSection) -> None:
        """Refuse a group that has too many workers, or disagrees with a pool on the keys or the drafter."""
        if len(cluster.workers_of(group)) > MAX_WORKERS:
            raise section.error("workers", f"a group uses at most {MAX_WORKERS} workers: name fewer pools")
        for pool in (cluster.services[pool] for pool in group.pools):
            for flag in (LINK_PROTECTIONS | {"--private-network"}) & (group.options.keys() ^ pool.options.keys()):
                raise section.value.error(f"give {flag[2:]} to both this group and {pool.name}, or to neither")
            if cluster.drafters(group) and not cluster.chooses_drafter(group) and not cluster.drafters(pool):
                problem = f"{group.name} does not leave the choice to dspark: name it"
                raise self._pool_sections[pool.name].error("drafter", problem)
