"""Builds the command line and environment of every role, for all launch backends.

A *role* is one process of the cluster, such as a rank of a model server, a draft worker or the router. A group's
*workers file* lists the addresses of its workers.
"""

import json
import math
import posixpath
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from dspark.app.launcher import gpus
from dspark.app.launcher.cluster import (
    GENERATED,
    KEY_FILES,
    LENDER,
    PLUGIN_FIELDS,
    ROUTER,
    SPARK,
    VLLM,
    WORKER,
    ClusterSpec,
    ReplicaSpec,
    ServiceSpec,
)
from dspark.app.launcher.offers import RouterOffer
from dspark.app.router import control
from dspark.app.serving import host_share
from dspark.app.serving.ports import INHERITED_PORT_VARIABLE
from dspark.errors import UserError
from dspark.process.hardware import nvidia
from dspark.startup.capacity import WORKER_SLOTS
from dspark.startup.settings.endpoint import SHUTDOWN_TIMEOUT_VARIABLE
from dspark_proto.transports.endpoint import Address
from dspark_spark.requests import router_protocol
from dspark_vllm import PUBLIC_METRICS_VARIABLE

DEFAULT_PORTS = {"port": 7777, "http_port": 8100, "master_port": 29500}
"""The default ports, for backends that cannot ask a host for free ports."""


@dataclass(frozen=True, slots=True)
class HostSite:
    """A host's address, folders and hardware, as the launcher's checks have found them."""

    address: str
    state: str  # the cluster's state folder there, which holds the workers files
    directory: str = ""
    home: str = "~"
    interface: str | None = None
    cores: int = 0  # 0 if unknown
    gpus: int = 0  # 0 if unknown
    drafters: dict[str, str] = field(default_factory=dict)  # each drafter's directory or GGUF, by its name

    def expanded(self, word: str) -> str:
        """Expand `~/` and the generated keys' folder in a value of the cluster file."""
        if word.startswith(f"{GENERATED}/"):
            return f"{self.state}/generated{word.removeprefix(GENERATED)}"
        return self.home + word[1:] if word.startswith("~/") else word


@dataclass(frozen=True, slots=True)
class RoleCommand:
    """A role's command line, and the variables to add to its environment."""

    argv: list[str]
    env: dict[str, str]


@dataclass(slots=True)
class ClusterLayout:
    """A cluster with addresses (by host) and ports (by replica and key).

    Attributes:
        gpu_indices: overrides `ClusterSpec.gpu_index` by replica and rank, so that replicas keep their GPUs while the
            cluster is scaled.
        uses_spare_files: selects a second name for the workers file, so that a replica can start while the replica
            that it replaces (its *predecessor*) still uses the first. It flips at each such replacement.
        inherited_port: the predecessor's port. The replica starts on spare `ports`, and also listens on this port once
            its predecessor has closed it.
        later_drafters: overrides a group's drafters in `cluster`, after a rollout that has changed only its pools.
    """

    cluster: ClusterSpec
    sites: dict[str, HostSite] = field(default_factory=dict)
    ports: dict[str, dict[str, int]] = field(default_factory=dict)
    gpu_indices: dict[tuple[str, int], int] = field(default_factory=dict)
    uses_spare_files: bool = False
    inherited_port: int | None = None
    later_drafters: tuple[str | None, ...] = ()

    def drafters(self, group: ServiceSpec) -> list[str | None]:
        """Return the drafters that a group is started for. None stands for the default drafter."""
        return list(self.later_drafters) or self.cluster.expected_drafters(group)

    def configured_drafter(self, group: ServiceSpec) -> str | None:
        """Return the drafter that a group is configured with when it starts, or None if dspark chooses that."""
        return next(iter(self.drafters(group)), None)

    def gpu_index(self, replica: ReplicaSpec, rank: int) -> int:
        return self.gpu_indices.get((replica.name, rank), self.cluster.gpu_index(replica, rank))

    def address(self, replica: ReplicaSpec) -> str:
        """Return the address to which a replica's clients connect. A lender has none."""
        if replica.service.kind != WORKER:
            return self.url(replica)
        host = self.sites[replica.ranks[0]].address
        return str(Address(replica.service.transport, host, self.ports[replica.name]["port"]))

    def url(self, replica: ReplicaSpec) -> str:
        """Return the base URL of a replica's HTTP routes. A lender has none."""
        if replica.service.kind == LENDER:
            return ""
        host = replica.service.option("--host") or ""
        if host in ("", "0.0.0.0", "::"):
            host = self.sites[replica.ranks[0]].address
        ports = self.ports[replica.name]
        url = str(Address("http", host, ports.get("http_port", ports["port"])))
        has_tls = replica.service.kind == ROUTER and "--tls-certificate" in replica.service.options
        return url.replace("http", "https", 1) if has_tls else url

    def routed_url(self, group: ReplicaSpec) -> str:
        """Return the URL by which a router knows a replica of a group."""
        return control.as_dspark_url(self.url(group)) if group.service.kind == SPARK else self.url(group)

    def api_key_file(self, group: ReplicaSpec) -> str | None:
        """Return the path of a group's API keys on its first host."""
        path = group.service.option("--api-key-file")
        return path and self.sites[group.ranks[0]].expanded(path)

    def workers_file(self, group: ReplicaSpec) -> str:
        """Return the path of a verifier replica's workers file on its first host."""
        suffix = "spare.workers" if self.uses_spare_files else "workers"
        return f"{self.sites[group.ranks[0]].state}/{group.name}.{suffix}"

    def checkpoint_record_file(self, group: ReplicaSpec, record_id: str) -> str:
        """Return the path at which a verifier replica records a trainer's latest checkpoint, on its first host."""
        return f"{self.sites[group.ranks[0]].state}/{record_id}.checkpoint"

    def workers_text(
        self, group: ReplicaSpec, workers: Mapping[str, ServiceSpec], started_for: Sequence[str | None] = ()
    ) -> str:
        """Return the text of a group's workers file. `workers` has the pool of each worker, by its address.

        `started_for` is what `drafters` returned when the group's current process was started.
        """
        site = self.sites[group.ranks[0]]
        configured_drafters = (started_for or self.drafters(group.service))[:1]
        return "".join(worker_line(address, pool, site, configured_drafters) for address, pool in workers.items())

    def router_folder(self, router: ReplicaSpec) -> str:
        """Return the folder of a router's files and sockets. Several hosts may share a state folder."""
        host = router.ranks[0]
        state = self.sites[host].state
        return state if len(router.service.placements) == 1 else f"{state}/router-on-{host}"

    def router_command(
        self,
        router: ReplicaSpec,
        backend_urls: Mapping[int, str],
        folder: str | None = None,
        *,
        take_over: bool = False,
    ) -> RoleCommand:
        """Return the command of a router that starts with these replicas' URLs. It writes into `folder`."""
        host = self.cluster.hosts[router.ranks[0]]
        site = self.sites[host.name]
        listen = router.service.option("--host") or site.address
        port = self.ports[router.name]["port"]
        words = control.arguments(folder or self.router_folder(router), listen, port, backend_urls)
        words += router_options(self.cluster, router.service, site.expanded) + (["--take-over"] if take_over else [])
        return RoleCommand([site.expanded(host.python), "-P", "-m", *words], {**router.service.env, **host.env})

    def command(self, replica: ReplicaSpec, rank: int, flag_overrides: Mapping[str, str] | None = None) -> RoleCommand:
        """Return the command of a role. `flag_overrides` overrides the values of flags that the launcher sets."""
        service = replica.service
        if service.kind == ROUTER:
            backend_urls = dict(enumerate(map(self.routed_url, self.cluster.routed_replicas)))
            command = self.router_command(replica, backend_urls, (flag_overrides or {}).get("--folder"))
            command.argv.extend(model_options(self.cluster, lambda group: map(self.routed_url, group.replicas)))
            return command
        host = self.cluster.hosts[list(replica.roles.values())[rank]]
        site = self.sites[host.name]
        # -P: a folder named dspark in the working directory must not hide the installed package.
        python = [site.expanded(host.python), "-P", "-m"]
        env = {"PYTHONUNBUFFERED": "1", **self._endpoint_variables(service)}
        if service.kind == LENDER:
            lender_options = {flag: tuple(map(site.expanded, values)) for flag, values in service.options.items()}
            borrower_address = self._lenders_address(self.cluster.borrower(service))
            words = [borrower_address, "--lend", "--lender-number", str(replica.index), *_to_arguments(lender_options)]
            return RoleCommand([*python, "dspark.cli", LENDER, *words], {**env, **service.env, **host.env})
        if service.kind != VLLM and (replica_count := self.cluster.count_sharing(service, host.name)) > 1:
            env[host_share.VARIABLE] = str(replica_count)
        assigned_flags = self._address_flags(replica) | self._rank_flags(replica, rank)
        assigned_flags |= self._thread_and_gpu_flags(replica, rank)
        assigned_flags |= {flag: value for flag, value in (flag_overrides or {}).items() if flag in assigned_flags}
        assigned_flags["--target"] = self.cluster.target(service, host.name)
        if folder := service.option("--answers-folder"):  # two verifiers must never share it
            assigned_flags["--answers-folder"] = posixpath.join(folder, replica.name)
        options = {**service.options, **{flag: (str(value),) for flag, value in assigned_flags.items()}}
        options = {flag: tuple(map(site.expanded, values)) for flag, values in options.items()}
        if site.interface and len(replica.ranks) > 1:
            env |= dict.fromkeys(("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"), site.interface)
        if service.kind == VLLM:
            env["VLLM_HOST_IP"] = site.address
            if site.gpus and service.on_gpu:
                first_gpu = self.gpu_index(replica, replica.ranks.index(host.name))
                if first_gpu:
                    env[gpus.FIRST] = str(first_gpu)
            vllm_arguments = self._vllm_arguments(replica, site, options)
            words = [*python, "dspark.app.launcher.vllm_role", *vllm_arguments, *service.args]
        else:
            if service.kind != WORKER:
                options["--speculative-config"] = (json.dumps(self._speculative_config(service)),)
            words = [*python, "dspark.cli", service.kind, *_to_arguments(options)]
        return RoleCommand(words, {**env, **service.env, **host.env})

    def _endpoint_variables(self, service: ServiceSpec) -> dict[str, str]:
        """Return the variables with a group's drain timeout, open metrics, inherited port and trusted proxies."""
        variables = {}
        if service.kind == SPARK:
            variables[SHUTDOWN_TIMEOUT_VARIABLE] = str(self.cluster.deadlines.stop_s)
        is_keyless = "--no-api-key" in service.options and "--api-key-file" not in service.options
        if service.kind == VLLM and (is_keyless or "--public-metrics" in service.options):
            variables[PUBLIC_METRICS_VARIABLE] = "1"
        if self.inherited_port is not None:
            variables[INHERITED_PORT_VARIABLE] = str(self.inherited_port)
        router = self.cluster.router
        if router and service.name in router.routes_to and self.cluster.backend != "kubernetes":
            # uvicorn trusts X-Forwarded-For only from these addresses.
            variables["FORWARDED_ALLOW_IPS"] = ",".join(self.sites[host].address for (host,) in router.placements)
        return variables

    def _address_flags(self, replica: ReplicaSpec) -> dict[str, object]:
        """Return the flags with a role's addresses and ports, and with a verifier's workers file and lenders."""
        address = self.sites[replica.ranks[0]].address
        ports = self.ports[replica.name]
        if replica.service.kind == WORKER:
            return {"--listen": self.address(replica), "--http-host": address, "--http-port": ports["http_port"]}
        host = replica.service.option("--host") or address
        worker_flags = {} if replica.service.uses_prompt_lookup else {"--workers-file": self.workers_file(replica)}
        lender_count = replica.service.lenders
        lender_flags = (
            {"--lenders": lender_count, "--join-listen": self._lenders_address(replica)} if lender_count else {}
        )
        return {"--host": host, "--port": ports["port"], **worker_flags, **lender_flags}

    def _lenders_address(self, group: ReplicaSpec) -> str:
        """Return the HOST:PORT to which a group's lenders connect."""
        address = Address("tcp", self.sites[group.ranks[0]].address, self.ports[group.name]["master_port"])
        return str(address).removeprefix("tcp://")

    def _rank_flags(self, replica: ReplicaSpec, rank: int) -> dict[str, object]:
        """Return the flags with which the ranks of a replica find each other."""
        is_tensor_parallel = len(replica.ranks) > 1 and replica.service.pipeline_stages == 1
        flags: dict[str, object] = {"--tensor-parallel-size": len(replica.ranks)} if is_tensor_parallel else {}
        if len(replica.roles) > 1:
            flags |= {"--nnodes": len(replica.roles), "--node-rank": rank}
            flags["--master-addr"] = self.sites[replica.ranks[0]].address
            flags["--master-port"] = self.ports[replica.name]["master_port"]
        if len(replica.ranks) > 1 and replica.service.kind != VLLM:
            for stage in ("join", "load", "step"):
                flags[f"--{stage}-deadline-s"] = getattr(self.cluster.deadlines, f"{stage}_s")
        return flags

    def _thread_and_gpu_flags(self, replica: ReplicaSpec, rank: int) -> dict[str, object]:
        """Return the flags that give a rank its share of a host.

        The ranks of a replica compute at the same time, so they split its part of the cores. A replica with a single
        rank on the host finds that part itself. GPUs are assigned round-robin.
        """
        service = replica.service
        host = replica.ranks[rank]
        site = self.sites[host]
        ranks_on_host = replica.ranks.count(host)
        flags: dict[str, object] = {}
        if service.kind == VLLM:
            return flags
        if site.cores and ranks_on_host > 1 and "--threads" not in service.options:
            has_own_threads = "OMP_NUM_THREADS" in {**service.env, **self.cluster.hosts[host].env}
            replica_count = 1 if has_own_threads else self.cluster.count_sharing(service, host)
            flags["--threads"] = max(1, site.cores // (replica_count * ranks_on_host))
        visible_gpus = self.cluster.visible_gpus(service, host)
        gpu_count = site.gpus if visible_gpus is None else len(nvidia.names_in(visible_gpus))
        if site.gpus and gpu_count > 1 and service.option("--device") == "cuda":
            flags["--device"] = f"cuda:{self.gpu_index(replica, rank) % gpu_count}"
        return flags

    def _speculative_config(self, group: ServiceSpec) -> dict[str, object]:
        if group.uses_prompt_lookup:
            return group.speculative
        if not group.pools:
            return {"method": "dspark", "num_speculative_tokens": 0}
        drafter = self.configured_drafter(group)
        return group.speculative | ({"model": drafter} if drafter else {})

    def _worker_slots(self, group: ServiceSpec) -> int:
        """Return a replica's share of its pools' slots."""
        services = self.cluster.services
        slot_share = 0.0
        for pool in (services[name] for name in group.pools):
            verifier_count = sum(len(service.placements) for service in services.values() if pool.name in service.pools)
            slot_share += len(pool.placements) * int(pool.option("--slots") or WORKER_SLOTS) / verifier_count
        return math.ceil(slot_share)

    def _vllm_arguments(self, replica: ReplicaSpec, site: HostSite, options: dict[str, tuple[str, ...]]) -> list[str]:
        """Return the arguments of `vllm serve`. dspark's own flags move from `options` into the plugin's config."""
        (target,) = options.pop("--target")
        config = json.loads(options.pop("--speculative-config", ("{}",))[0])
        config.pop("model", None)
        options.pop("--device", None)
        link_flags = [flag for flag in ("--workers-file", "--checkpoint-line", *KEY_FILES) if flag != "--api-key-file"]
        plugin_options: dict[str, object] = {
            flag[2:].replace("-", "_"): options.pop(flag)[0] for flag in link_flags if flag in options
        }
        if drafter := self.configured_drafter(replica.service):
            plugin_options["drafter"] = site.expanded(drafter)
        elif replica.service.method == "mtp":  # vLLM's `method` must name the plugin
            plugin_options["drafter"] = "mtp"
        contexts = [self.cluster.services[pool].option("--max-context") for pool in replica.service.pools]
        if contexts and all(contexts):
            plugin_options["worker_context"] = min(int(context or 0) for context in contexts)
        if slots := self._worker_slots(replica.service):
            plugin_options["worker_slots"] = slots
        for switch in ("--digest-whole-files", "--private-network"):
            if options.pop(switch, None) is not None:
                plugin_options[switch[2:].replace("-", "_")] = True
        for switch in ("--no-api-key", "--public-metrics", "--no-public-metrics"):
            options.pop(switch, None)
        plugin_options |= {key: config.pop(key) for key in PLUGIN_FIELDS if key in config}
        if replica.service.uses_prompt_lookup:
            options["--speculative-config"] = (json.dumps(replica.service.speculative),)
        elif replica.service.pools and config.get("num_speculative_tokens") != 0:
            speculator_options = plugin_options | config.get("speculator_options", {})
            config |= {"method": "dspark_remote", "speculator_options": speculator_options}
            options["--speculative-config"] = (json.dumps(config),)
        names = options.pop("--served-model-name", ())
        return [target, *_to_arguments(options), *(("--served-model-name", *names) if names else ())]


def comparison_variables(cluster: ClusterSpec, service: ServiceSpec) -> dict[str, str]:
    """Return the variable that makes the router check a verifier's weights, for clusters without a launcher."""
    is_routed_verifier = service.kind == SPARK and cluster.needs_router_secret(service)
    return {router_protocol.TARGET_VARIABLE: service.options["--target"][0]} if is_routed_verifier else {}


def router_options(cluster: ClusterSpec, router: ServiceSpec, locate: Callable[[str], str]) -> list[str]:
    """Return a router's options, except its address. `locate` maps a path in the cluster file to the real path."""
    words = [f"--shutdown-timeout={cluster.deadlines.stop_s}"]
    if "metrics_port" in router.ports:
        words.append(f"--metrics-port={router.ports['metrics_port']}")
    for flag, values in router.options.items():
        if flag != "--host":
            words += [f"{flag}={locate(value) if flag in KEY_FILES else value}" for value in values] or [flag]
    return words


def model_options(cluster: ClusterSpec, list_urls: Callable[[ServiceSpec], Iterable[str]]) -> list[str]:
    """Return the options that name the models to a router without a launcher. `list_urls` locates a group."""
    models = [
        control.RoutedModel(
            names=list(RouterOffer.of(cluster, groups[0].replicas[0]).names),
            urls=[url for group in groups for url in list_urls(group)],
        )
        for groups in cluster.routed_groups_by_model
    ]
    return control.model_arguments(models) if len(models) > 1 else []


def worker_line(address: str, pool: ServiceSpec, reader: HostSite, configured: Collection[str | None]) -> str:
    """Return a line of a workers file. Directories are made absolute, or they would be relative to that file.

    `reader` is the host of the group that reads the file. `configured` has the drafter that this group was started
    with, which the line need not name.
    """
    drafter = pool.option("--drafter")
    if drafter is None or drafter in configured:
        return f"{address}\n"
    directory = reader.drafters.get(drafter) or reader.expanded(drafter)
    if not directory.startswith("/") and not reader.drafters:  # on an unchecked host, it may be a name on the hub
        raise UserError(f"workers.{pool.name}.drafter: give a group's second drafter as an absolute path")
    return f"{address} {posixpath.join(reader.directory, directory)}\n"


def fixed_ports(replicas: Collection[ReplicaSpec]) -> dict[str, dict[str, int]]:
    """Return all ports by replica and key. A port that the file omits is the default, or the host's next free port."""
    taken_ports = {(replica.ranks[0], port) for replica in replicas for port in replica.ports.values()}
    ports = {replica.name: replica.ports for replica in replicas}
    for replica in replicas:
        for key in [key for key, port in replica.ports.items() if not port]:
            port = 8000 if key == "port" and replica.service.kind != WORKER else DEFAULT_PORTS[key]
            while (replica.ranks[0], port) in taken_ports:
                port += 1
            taken_ports.add((replica.ranks[0], port))
            ports[replica.name][key] = port
    return ports


def _to_arguments(options: Mapping[str, tuple[str, ...]]) -> list[str]:
    words = []
    for flag, values in options.items():
        words += [word for value in values for word in (flag, value)] or [flag]
    return words
