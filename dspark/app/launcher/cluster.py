"""The data model of a cluster file.

- A *service* is a *group* of verifiers, a *pool* of draft workers, a group's *lenders* (the RPC servers to which it
  offloads layers), or the router.
- A service has *replicas*. A replica is a set of ranks that start and stop together.
- A *role* is a process of a replica.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dspark.process.hardware.nvidia import VISIBLE

BACKENDS = ("local", "ssh", "slurm", "kubernetes", "ray")
# The kinds of service. SPARK, WORKER and LENDER are also the names of the dspark commands that they run.
SPARK = "spark"  # dspark's verifier
VLLM = "vllm"
WORKER = "worker"
LENDER = "join"
ROUTER = "router"
EXIT_S = 5
"""The time after a drain in which a role sends its last errors and exits, before it is killed."""
PRIVATE_FILES = ("--secret-file", "--api-key-file", "--weights-key-file", "--curve-secret-key", "--tls-key")
PLUGIN_FIELDS = ("draft_temperature", "draft_support", "draft_reach")
"""The fields of a speculative config that vLLM does not know. They are passed to dspark's vLLM plugin as options."""
KEY_FILES = (*PRIVATE_FILES, "--curve-server-key", "--curve-clients", "--tls-ca", "--tls-certificate")
LINK_PROTECTIONS = frozenset(("--secret-file", "--curve-secret-key", "--tls-key"))
"""The options of which any one encrypts the connections between verifiers and workers."""
GENERATED = "GENERATED-KEYS"
"""A placeholder for the folder of generated keys, which differs from host to host."""
NO_MOVE_STREAMS_FLAG = "--no-move-streams"  # the router's option for `move_streams: false`
REREAD_KEY_FILES = ("--api-key-file", "--weights-key-file", "--curve-clients")
"""The key files that roles reread when they change. They must not be copied, or a revoked key would stay valid."""


def is_prompt_lookup(fields: Mapping[str, Any]) -> bool:
    """Return whether a --speculative-config asks for prompt lookup. Its `model` may name the method too."""
    if not (method := fields.get("method") or fields.get("model")):
        return False
    from dspark.startup.speculative import PROMPT_LOOKUP_METHODS  # late, because it loads numpy

    return method in PROMPT_LOOKUP_METHODS


@dataclass(frozen=True, slots=True)
class HostSpec:
    """A machine of the cluster."""

    name: str
    python: str
    directory: str
    ssh: tuple[str, ...] = ()  # the ssh client's options, and then its destination
    address: str | None = None
    target: str | None = None  # the model's path on this host, if it differs
    env: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ServiceSpec:
    """A group of verifiers, a pool of workers, a group's lenders, or the router.

    Attributes:
        placements: for each replica, the host of each rank.
        options: the values of each flag. A switch has none.
        ports: the ports of the first replica on a host, by their key in the file, such as "http_port".
        pools: for a group, the names of the pools whose workers draft for it.
        transport: for a pool, the transport on which its workers listen.
        args: further arguments of `vllm serve`.
        ranks_per_process: the number of consecutive ranks that a single process starts.
        lenders: the number of a group's lenders.
        lends_to: for lenders, the name of their group.
        routes_to: for the router, the names of the groups behind it.
        groups_by_model: for a router of several models, the names of each model's groups.
        ignores_host_target: whether it has another model than the one that a host's `target` stands for.
    """

    name: str
    kind: str
    placements: tuple[tuple[str, ...], ...]
    options: Mapping[str, tuple[str, ...]]
    ports: Mapping[str, int]
    env: Mapping[str, str]
    pools: tuple[str, ...] = ()
    transport: str = "tcp"
    args: tuple[str, ...] = ()
    ranks_per_process: int = 1
    lenders: int = 0
    lends_to: str = ""
    routes_to: tuple[str, ...] = ()
    groups_by_model: tuple[tuple[str, ...], ...] = ()
    ignores_host_target: bool = False

    def option(self, flag: str) -> str | None:
        """Return the first value of a flag, or None if the flag is missing or is a switch."""
        return next(iter(self.options.get(flag, ())), None)

    @property
    def is_group(self) -> bool:
        """Whether it is a group of verifiers, be they dspark's or vLLM's."""
        return self.kind in (SPARK, VLLM)

    @property
    def pipeline_stages(self) -> int:
        """Its --pipeline-parallel-size. Above 1, its ranks divide the layers instead of sharding each layer."""
        return int(self.option("--pipeline-parallel-size") or 1)

    @property
    def is_spread(self) -> bool:
        """Whether layers of its model are offloaded to other machines."""
        return bool(self.lenders or self.option("--rpc"))

    @property
    def speculative(self) -> dict[str, Any]:
        """The fields of its --speculative-config."""
        return dict(json.loads(self.option("--speculative-config") or "{}"))

    @property
    def original_target(self) -> str | None:
        """The model that the workers draft for, if vLLM serves another copy of it, such as a quantised one."""
        return (self.speculative.get("speculator_options") or {}).get("target") if self.kind == VLLM else None

    @property
    def method(self) -> str | None:
        """The method of its --speculative-config. All spellings of an MTP head give the same name."""
        method, model = (self.speculative.get(name) for name in ("method", "model"))
        if not method and not model:
            return None
        from dspark.drafters.mtp import kind as mtp  # late, because it loads numpy

        model_is_mtp = model == mtp.METHOD or str(model).startswith(mtp.PREFIX)
        is_mtp = (method in mtp.SPELLINGS) if method else model_is_mtp
        return mtp.METHOD if is_mtp else method

    @property
    def uses_prompt_lookup(self) -> bool:
        """Whether its method is prompt lookup, which needs no worker."""
        return is_prompt_lookup(self.speculative)

    @property
    def max_context(self) -> int:
        """Its --max-context, or 0 if that is left to the model."""
        return int(self.option("--max-context") or 0)

    @property
    def on_gpu(self) -> bool:
        return (self.option("--device") or "").startswith("cuda")

    @property
    def unencrypted_rank_library(self) -> str | None:
        """The library that connects its ranks in the clear, or None if they use dspark's connections."""
        if self.kind == VLLM:
            return "vLLM"
        backend = "tcp" if self.pipeline_stages > 1 else self.option("--distributed-backend") or "auto"
        return {"auto": "NCCL" if self.on_gpu else None, "nccl": "NCCL", "gloo": "gloo"}.get(backend)

    @property
    def replicas(self) -> list[ReplicaSpec]:
        return [ReplicaSpec(self, index) for index in range(len(self.placements))]


@dataclass(frozen=True, slots=True)
class ReplicaSpec:
    """One replica of a service. `index` is its position in the service's `placements`."""

    service: ServiceSpec
    index: int

    @property
    def name(self) -> str:
        is_only_replica = self.service.kind in (SPARK, VLLM, ROUTER) and len(self.service.placements) == 1
        return self.service.name if is_only_replica else f"{self.service.name}-{self.index}"

    @property
    def ranks(self) -> tuple[str, ...]:
        """The host of each rank."""
        return self.service.placements[self.index]

    @property
    def roles(self) -> dict[str, str]:
        """The host of each process, by its name. vLLM starts the ranks of a host by itself."""
        service = self.service
        hosts = list(dict.fromkeys(self.ranks) if service.kind == VLLM else self.ranks[:: service.ranks_per_process])
        return {self.name if len(hosts) == 1 else f"{self.name}.rank{rank}": host for rank, host in enumerate(hosts)}

    @property
    def ports(self) -> dict[str, int]:
        """The ports on its first host by key, with 0 for any free port. They count up per replica on a host."""
        keys = {WORKER: ["port", "http_port"], LENDER: []}.get(self.service.kind, ["port"])
        if len(self.roles) > 1 or self.service.lenders > 0:
            keys.append("master_port")
        if "metrics_port" in self.service.ports:
            keys.append("metrics_port")
        offset = sum(ranks[0] == self.ranks[0] for ranks in self.service.placements[: self.index])
        first_ports = {key: self.service.ports.get(key, 0) for key in keys}
        return {key: port + offset if port else 0 for key, port in first_ports.items()}


@dataclass(frozen=True, slots=True)
class Deadlines:
    """The cluster file's `deadlines`, in seconds."""

    join_s: int = 120  # for a replica's ranks to connect
    load_s: int = 900  # for a role to load its model
    step_s: int = 8  # for a silent rank to answer
    health_s: int = 8  # for an unhealthy role to recover
    host_s: int = 60  # for a host that is cut off to come back
    stop_s: int = 35  # for requests to drain

    @property
    def kill_s(self) -> int:
        """The time from asking a role to stop until killing it."""
        return self.stop_s + EXIT_S

    @property
    def longest_stop_s(self) -> int:
        """The longest time that stopping a cluster can take: first its groups, and then the rest."""
        return 2 * (self.kill_s + self.host_s)


@dataclass(frozen=True, slots=True)
class RestartLimit:
    """The limit on a replica's restarts. It applies only if the file gives it, which `is_limited` says."""

    attempts: int = 5
    within_s: int = 600
    is_limited: bool = False


@dataclass(frozen=True, slots=True)
class RaySettings:
    """The cluster file's section `ray`."""

    address: str = "auto"
    cpus: int = 1


@dataclass(frozen=True, slots=True)
class KubernetesSettings:
    """The cluster file's section `kubernetes`. `kind` is the kind of workload for a replica of several ranks."""

    image: str = ""
    namespace: str = "default"
    context: str = ""
    kind: str = "LeaderWorkerSet"
    secret: str = ""
    rdma: str = ""
    models_claim: str = ""


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """A validated cluster file."""

    file: Path
    name: str
    backend: str
    hosts: Mapping[str, HostSpec]
    services: Mapping[str, ServiceSpec]
    network: str | None
    deadlines: Deadlines
    restart: RestartLimit
    slurm: Mapping[str, str]  # long options of sbatch
    ray: RaySettings
    kubernetes: KubernetesSettings
    pods: Mapping[str, Mapping[str, Any]]  # Kubernetes fields for each service's pods

    @property
    def replicas(self) -> list[ReplicaSpec]:
        return [replica for service in self.services.values() for replica in service.replicas]

    @property
    def router(self) -> ServiceSpec | None:
        return next((service for service in self.services.values() if service.kind == ROUTER), None)

    @property
    def spans_hosts(self) -> bool:
        """Whether its roles may run on different machines."""
        return self.backend == "kubernetes" or (self.backend != "local" and len(self.hosts) > 1)

    def needs_router_secret(self, service: ServiceSpec) -> bool:
        """Whether a service is the router, or a group of dspark verifiers behind it."""
        if self.router is None:
            return False
        return service.kind == ROUTER or (service.kind == SPARK and service.name in self.router.routes_to)

    def uses_ucx(self, service: ServiceSpec) -> bool:
        """Whether a service is a pool with the UCX transport, or a group that uses a UCX pool."""
        return any(self.services[name].transport == "ucx" for name in (service.name, *service.pools))

    @property
    def routed_replicas(self) -> list[ReplicaSpec]:
        """The replicas behind the router."""
        groups = self.router.routes_to if self.router else ()
        return [replica for group in groups for replica in self.services[group].replicas]

    @property
    def routed_groups_by_model(self) -> list[list[ServiceSpec]]:
        """The groups behind the router, in one list for each model."""
        if self.router is None:
            return []
        names_by_model = self.router.groups_by_model or (self.router.routes_to,)
        return [[self.services[name] for name in names] for names in names_by_model]

    @property
    def routed_models(self) -> list[list[ReplicaSpec]]:
        """The replicas behind the router, in one list for each model."""
        return [[replica for group in groups for replica in group.replicas] for groups in self.routed_groups_by_model]

    def list_groups_of_model(self, group: ServiceSpec) -> list[ServiceSpec]:
        """Return the groups behind the router that serve the model of `group`, which is among them if it is routed."""
        return next(
            (groups for groups in self.routed_groups_by_model if group.name in (one.name for one in groups)), []
        )

    def ranks_on(self, host: str) -> list[tuple[ReplicaSpec, int]]:
        """Return the replica and rank of everything that computes on a host. The router is left out."""
        computing_replicas = [replica for replica in self.replicas if replica.service.kind != ROUTER]
        return [
            (replica, rank)
            for replica in computing_replicas
            for rank, rank_host in enumerate(replica.ranks)
            if rank_host == host
        ]

    def count_sharing(self, service: ServiceSpec, host: str) -> int:
        """Return the number of replicas that share a host's cores and RAM with a replica of `service`, itself included.

        Groups are counted apart from workers, because a verifier and its worker take turns to compute.
        """
        if self.backend == "kubernetes" or service.kind in (LENDER, ROUTER):  # Kubernetes limits each pod
            return 1
        competing_services = [
            other for other in self.services.values() if (other.is_group if service.is_group else other.kind == WORKER)
        ]
        placements = [ranks for competitor in competing_services for ranks in competitor.placements]
        return len([ranks for ranks in placements if self.backend == "local" or host in ranks])

    def gpus_on(self, host: str) -> int:
        """Return the number of GPUs that the ranks on a host need."""
        return sum(replica.service.on_gpu for replica, _ in self.ranks_on(host))

    def visible_gpus(self, service: ServiceSpec, host: str) -> str | None:
        """The file's CUDA_VISIBLE_DEVICES for the service's roles on that host."""
        return {**service.env, **self.hosts[host].env}.get(VISIBLE)

    def gpu_index(self, replica: ReplicaSpec, rank: int) -> int:
        """The rank's index among its host's ranks that see the same GPUs."""
        host = replica.ranks[rank]
        visible_gpus = self.visible_gpus(replica.service, host)
        sharing_ranks = [
            (other.name, other_rank)
            for other, other_rank in self.ranks_on(host)
            if other.service.on_gpu and self.visible_gpus(other.service, host) == visible_gpus
        ]
        return sharing_ranks.index((replica.name, rank))

    def workers_of(self, group: ServiceSpec) -> list[ReplicaSpec]:
        """Return the replicas of all pools that draft for a group."""
        return [replica for pool in group.pools for replica in self.services[pool].replicas]

    def borrower(self, lenders: ServiceSpec) -> ReplicaSpec:
        """Return the verifier replica whose layers these lenders hold."""
        return self.services[lenders.lends_to].replicas[0]

    def target(self, service: ServiceSpec, host: str) -> str:
        """Return the name or path of a service's model on a host. The host's own `target` takes precedence."""
        host_target = None if service.ignores_host_target else self.hosts[host].target
        return host_target or service.options["--target"][0]

    def drafted_target(self, service: ServiceSpec, host: str) -> str:
        """The target as its workers know it. vLLM may serve a requantised copy, with a drafter dspark cannot read."""
        return service.original_target or self.target(service, host)

    def drafters(self, service: ServiceSpec) -> list[str]:
        """The named drafters that a service reads. A verifier needs the digests of its workers' drafters."""
        if service.uses_prompt_lookup:
            return []
        configured_drafter = service.speculative.get("model") or service.option("--drafter")
        named_drafters = [configured_drafter, *(self.services[pool].option("--drafter") for pool in service.pools)]
        return [path for path in dict.fromkeys(named_drafters) if path]

    def chooses_drafter(self, service: ServiceSpec) -> bool:
        """Whether it uses the target's default drafter, as a group does if any of its pools names none."""
        if service.kind == WORKER:
            return not self.drafters(service)
        if service.speculative.get("num_speculative_tokens") == 0:
            return False
        if service.speculative.get("model") or service.option("--drafter"):
            return False
        return any(not self.drafters(self.services[pool]) for pool in service.pools)

    def expected_drafters(self, group: ServiceSpec) -> list[str | None]:
        """The drafters of a group's workers, with None for the default. The group is configured with the first."""
        return [None, *self.drafters(group)] if self.chooses_drafter(group) else [*self.drafters(group)]
