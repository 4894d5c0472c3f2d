"""Turns a cluster file into Kubernetes objects: pods with one or several ranks, in a LeaderWorkerSet or StatefulSets.

A *group* is a service of model servers (verifiers), and a *pool* is a service of draft workers. Each group and pool,
like the router, is a `ServiceSpec`. A *role* is one process of a replica.

A deleted pod of a group first waits until it gets no new requests, and then finishes its requests within `stop_s`.
vLLM does that through `--shutdown-timeout`. A vLLM pod instead waits for all of `stop_s` if it is not its replica's
first pod, or if the group's `args` give that option.
"""

import json
import math
import posixpath
from collections import Counter
from collections.abc import Mapping
from copy import replace
from itertools import groupby
from typing import Any

import yaml

from dspark.app.launcher import alignment, consistency, generated_keys
from dspark.app.launcher.cluster import (
    KEY_FILES,
    REREAD_KEY_FILES,
    ROUTER,
    SPARK,
    VLLM,
    WORKER,
    ClusterSpec,
    ReplicaSpec,
    ServiceSpec,
)
from dspark.app.launcher.role_commands import (
    ClusterLayout,
    HostSite,
    comparison_variables,
    fixed_ports,
    model_options,
    router_options,
    worker_line,
)
from dspark.app.router import control
from dspark.app.serving.common_kv import ReplicaKvAdvice
from dspark.errors import UserError
from dspark.process.access import secret_files
from dspark_spark.requests import router_protocol

KubernetesObject = dict[str, Any]

INSTANCE = "app.kubernetes.io/instance"
COMPONENT = "app.kubernetes.io/component"
MANAGED_BY = "app.kubernetes.io/managed-by"
POD_INDEX = "apps.kubernetes.io/pod-index"
WORKER_INDEX = "leaderworkerset.sigs.k8s.io/worker-index"
GROUP_INDEX = "leaderworkerset.sigs.k8s.io/group-index"
# Mount points in a pod.
SECRET_FOLDER = "/run/dspark/secret"
GENERATED_SECRET_FOLDER = "/run/dspark/generated"
KEYS_FOLDER = "/run/dspark/keys"
WORKERS_FOLDER = "/run/dspark/workers"
MODELS_FOLDER = "/models"
ROUTER_FOLDER = "/run/dspark/router"
ROUTER_REQUESTS = {"cpu": "100m", "memory": "384Mi"}
"""The router's default requests. A pod without requests is among the first that a node under pressure evicts."""
ENDPOINT_DELAY_S = 10
"""How long a deleted pod goes on accepting requests, until every node has removed it from its Service."""
DNS_DELAY_S = 35
"""The same delay for a pod behind the router, whose list of pods may be 30 s old because of CoreDNS's cache.

In a rollout, this also lets the router find the previous replica's new pod before the next replica closes its port.
"""
ROLLING_UPDATE = {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}
MAX_NAME_LENGTH = 52
"""The limit for a StatefulSet's name. Its pods get a label of the name and a hash, of at most 63 characters."""
VOLUME_GROUP_ID = 1000
"""The group id that owns the models' volume. Any number would do, since every container of a pod gets it."""
_GENERATED_NAMES = (generated_keys.LINK_SECRET, generated_keys.API_KEY, generated_keys.ROUTER_SECRET)
_REFERENCE_DOLLAR = "\0"
"""Stands for `$` in the `$(VARIABLE)` references that Kubernetes is to expand. `_escaped` escapes all other `$`.

No argument can contain this character.
"""
_POD_SITE = HostSite(f"{_REFERENCE_DOLLAR}(POD_IP)", WORKERS_FOLDER, directory=MODELS_FOLDER)
_ANSWERS_FOLDER_SCRIPT = '[ "$DSPARK_REPLICA" = 0 ] || set -- "$@" --answers-folder "$0-$DSPARK_REPLICA"; exec "$@"'
"""A script that runs its arguments, and appends the replica's number to the folder in $0 unless that number is 0."""


def in_pods(cluster: ClusterSpec) -> ClusterSpec:
    """Return the cluster with its ranks grouped into pods, each of which runs one role.

    The ranks of a host share a pod. In separate pods they would see neither each other's GPU nor the same /dev/shm, and
    might not even be on the same node. The pods of a service are identical, so all hold the same number of ranks.
    """
    services = {
        name: replace(service, ranks_per_process=math.gcd(*_count_consecutive_ranks(service)))
        for name, service in cluster.services.items()
    }
    return replace(cluster, services=services)


def advice(cluster: ClusterSpec) -> list[str]:
    """Return warnings about replicas that may be inconsistent, and about a host's ranks that get separate pods."""
    separation_warnings = [
        f"{service.name}: ranks of one host get several pods, and sum over the network: "
        "give every host the same number of ranks, one after the other"
        for service in in_pods(cluster).services.values()
        if any(len(replica.roles) > len(set(replica.ranks)) for replica in service.replicas)
    ]
    inconsistency_warnings = consistency.describe_inconsistent_groups(cluster)
    return [*separation_warnings, *inconsistency_warnings, *alignment.warn_without_launcher(cluster)]


def _count_consecutive_ranks(service: ServiceSpec) -> list[int]:
    """Return the length of each run of consecutive ranks on the same host."""
    return [len(list(run)) for ranks in service.placements for _, run in groupby(ranks)]


def objects(cluster: ClusterSpec) -> list[KubernetesObject]:
    """Return all objects of a cluster. Raises UserError."""
    cluster = in_pods(cluster)
    manifests = []
    for service in cluster.services.values():
        builder = _RouterObjectBuilder if service.kind == ROUTER else _RoleObjectBuilder
        manifests += builder(cluster, service).objects()
    for name, count in Counter(map(name_of, manifests)).items():
        if count > 1:
            raise UserError(f"{cluster.file}: two groups or pools would both make {name}: rename one of them")
    return manifests


def needs_generated_secret(cluster: ClusterSpec) -> bool:
    """Return whether any pod needs the Secret of the generated keys."""
    return cluster.router is not None or bool(generated_keys.list_names(cluster.services.values()))


def generated_secret_name(cluster: ClusterSpec) -> str:
    return f"{cluster.name}-generated-keys"


def new_generated_secret(cluster: ClusterSpec) -> KubernetesObject:
    """Return a Secret with new generated keys. It is not among the `objects`, which are printed and compared."""
    labels = {MANAGED_BY: "dspark", INSTANCE: cluster.name}
    metadata = {"name": generated_secret_name(cluster), "namespace": cluster.kubernetes.namespace, "labels": labels}
    values = {name: secret_files.generate() for name in _GENERATED_NAMES}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": values}


def describe_secret_creation(cluster: ClusterSpec) -> str:
    """Return the command that creates the Secret of the generated keys without the launcher."""
    files = " ".join(f"--from-file={name}=<(openssl rand -hex 32 | tr -d '\\n')" for name in _GENERATED_NAMES)
    return f"kubectl -n {cluster.kubernetes.namespace} create secret generic {generated_secret_name(cluster)} {files}"


def name_of(manifest: KubernetesObject) -> str:
    """Return an object's KIND/NAME, by which kubectl knows it."""
    return f"{manifest['kind']}/{manifest['metadata']['name']}"


def service_of(manifest: KubernetesObject) -> str:
    """Return the name of the group, pool or router that an object belongs to."""
    return str(manifest["metadata"].get("labels", {}).get(COMPONENT, ""))


def text(cluster: ClusterSpec) -> str:
    """Return the cluster's manifests as YAML, for `dspark launch --dry-run`."""
    heading = ""
    if needs_generated_secret(cluster):
        heading = f"# Unless you use `dspark launch`, first run:\n# {describe_secret_creation(cluster)}\n"
    # Through JSON, or shared parts would be printed as YAML anchors.
    return heading + yaml.safe_dump_all(json.loads(json.dumps(objects(cluster))), sort_keys=False, width=120)


class _ObjectBuilder:
    """The base of the builders, with the name and labels that all objects of a service share."""

    def __init__(self, cluster: ClusterSpec, service: ServiceSpec) -> None:
        self._cluster = cluster
        self._service = service
        self._settings = cluster.kubernetes
        self._name = f"{cluster.name}-{service.name}"
        self._labels = {MANAGED_BY: "dspark", INSTANCE: cluster.name, COMPONENT: service.name}
        self._is_ipv6 = ":" in (cluster.network or "")
        first_replica = service.replicas[0]
        self._ports = fixed_ports([first_replica])[first_replica.name]

    def _object(self, version: str, kind: str, name: str, **body: object) -> KubernetesObject:
        metadata = {"name": name, "namespace": self._settings.namespace, "labels": self._labels}
        return {"apiVersion": version, "kind": kind, "metadata": metadata, **body}

    def _disruption_budget(self) -> KubernetesObject:
        spec = {
            # It covers every rank, because losing any rank stops the whole replica.
            "selector": {"matchLabels": self._labels},
            "maxUnavailable": 1,
            "unhealthyPodEvictionPolicy": "AlwaysAllow",  # a pod that serves nobody must not block a node's drain
        }
        return self._object("policy/v1", "PodDisruptionBudget", self._name, spec=spec)

    def _mount_keys(self, pod: KubernetesObject, paths: list[str]) -> list[KubernetesObject]:
        """Mount the Secrets that hold these key files into a pod, and return the mounts.

        `paths` are results of `_path_in_secret`.
        """
        secrets = {
            SECRET_FOLDER: ("secret", self._settings.secret or self._cluster.name),
            GENERATED_SECRET_FOLDER: ("generated", generated_secret_name(self._cluster)),
        }
        mounts = []
        for folder, (volume_name, secret_name) in secrets.items():
            if names := [posixpath.basename(path) for path in paths if posixpath.dirname(path) == folder]:
                items = [{"key": name, "path": name} for name in names]
                pod["volumes"].append({"name": volume_name, "secret": {"secretName": secret_name, "items": items}})
                mounts.append({"name": volume_name, "mountPath": folder})
        pod["containers"][0]["volumeMounts"] += mounts
        return mounts

    def _router_variables(self) -> list[KubernetesObject]:
        """Return the variable with the router's secret, if the service needs it."""
        if not self._cluster.needs_router_secret(self._service):
            return []
        reference = {"name": generated_secret_name(self._cluster), "key": generated_keys.ROUTER_SECRET}
        return [{"name": router_protocol.SECRET_VARIABLE, "valueFrom": {"secretKeyRef": reference}}]

    def _http_service(self, name: str, selector: dict[str, str], **spec: object) -> KubernetesObject:
        port = {"name": "http", "port": self._ports["port"], "targetPort": "http"}
        return self._object("v1", "Service", name, spec={"selector": selector, "ports": [port], **spec})


class _RouterObjectBuilder(_ObjectBuilder):
    """Builds the router's objects. Its pods are independent of each other, and share a Service."""

    def objects(self) -> list[KubernetesObject]:
        same_node = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": self._labels}}
        spreading = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": same_node}]}
        pod: KubernetesObject = {
            "affinity": {"podAntiAffinity": spreading},
            "terminationGracePeriodSeconds": ENDPOINT_DELAY_S + self._cluster.deadlines.kill_s,
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "containers": [self._container()],
            "volumes": [{"name": "router", "emptyDir": {"medium": "Memory"}}],
        }
        service = self._http_service(self._name, self._labels)
        self._mount_keys(pod, self._list_key_paths())
        if "--tls-certificate" in self._service.options:
            pod["containers"][0]["startupProbe"]["httpGet"]["scheme"] = "HTTPS"
            service["spec"]["ports"][0]["appProtocol"] = "https"
        _override(pod, self._cluster.pods[ROUTER])
        replica_count = len(self._service.placements)
        spec = {
            "replicas": replica_count,
            "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
            "selector": {"matchLabels": self._labels},
            "template": {"metadata": {"labels": self._labels}, "spec": pod},
        }
        deployment = self._object("apps/v1", "Deployment", self._name, spec=spec)
        return [deployment, service, *([self._disruption_budget()] if replica_count > 1 else [])]

    def _list_key_paths(self) -> list[str]:
        paths = {path for flag in KEY_FILES if (path := self._service.option(flag))}
        mounted_paths = sorted(set(map(_path_in_secret, paths)))
        if len(mounted_paths) < len(paths):
            raise UserError("router: give its TLS files and API keys different file names, as keys of one Secret")
        return mounted_paths

    def _container(self) -> KubernetesObject:
        groups = [_RoleObjectBuilder(self._cluster, self._cluster.services[name]) for name in self._service.routes_to]
        host = "::" if self._is_ipv6 else "0.0.0.0"
        arguments = control.arguments(ROUTER_FOLDER, host, self._ports["port"], {})
        arguments += [f"--service={group.discovery_url()}" for group in groups]
        arguments += model_options(
            self._cluster, lambda group: [_RoleObjectBuilder(self._cluster, group).discovery_url()]
        )
        arguments += router_options(self._cluster, self._service, _path_in_secret)
        port_names = {"port": "http", "metrics_port": "metrics"}
        deadlines = self._cluster.deadlines
        # Request only the resources that the file does not limit. Kubernetes requests a limit by itself.
        limits = _standard_resources(self._cluster.pods[ROUTER]).get("limits", {})
        return {
            "name": "dspark",
            "image": self._settings.image,
            "command": [_escaped(word) for word in ("python3", "-P", "-m", *arguments)],
            "resources": {"requests": {name: amount for name, amount in ROUTER_REQUESTS.items() if name not in limits}},
            "env": self._router_variables(),
            "ports": [{"name": port_names[key], "containerPort": port} for key, port in self._ports.items()],
            "volumeMounts": [{"name": "router", "mountPath": ROUTER_FOLDER}],
            "securityContext": _container_security_context(),
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "lifecycle": {"preStop": {"exec": {"command": ["sleep", str(ENDPOINT_DELAY_S)]}}},
            # The router passes /health on to a replica, so a new router takes over only once it has found a backend.
            "startupProbe": {"httpGet": {"path": "/health", "port": "http"}} | _probe_timing(deadlines.load_s),
            "livenessProbe": {"tcpSocket": {"port": "http"}} | _probe_timing(deadlines.health_s),
        }


class _RoleObjectBuilder(_ObjectBuilder):
    """Builds the objects of a group or a pool. Names and selectors must stay, or running clusters could not upgrade."""

    def __init__(self, cluster: ClusterSpec, service: ServiceSpec) -> None:
        super().__init__(cluster, service)
        paths = {flag: path for flag in KEY_FILES if (path := service.option(flag))}
        self._keys = {flag: _path_in_secret(path) for flag, path in paths.items()}
        """The path of each key file in its mounted Secret."""
        mounted_options = {
            flag: (path if flag in REREAD_KEY_FILES else f"{KEYS_FOLDER}/{posixpath.basename(path)}",)
            for flag, path in self._keys.items()
        }
        self._service = replace(service, options={**service.options, **mounted_options})
        self._first_replica = self._service.replicas[0]
        self._pods_per_replica = len(self._first_replica.roles)
        self._is_routed = cluster.router is not None and service.name in cluster.router.routes_to
        self._has_stateful_set_per_replica = self._pods_per_replica > 1 and self._settings.kind == "StatefulSet"
        if len(f"{self._name}-{len(service.placements)}") > MAX_NAME_LENGTH or not self._name[0].isalpha():
            raise UserError(f"name: Kubernetes cannot use {self._name}: begin with a letter, and keep it short")

    def objects(self) -> list[KubernetesObject]:
        replica_count = len(self._service.placements)
        # Ranks must find each other before any of them is ready.
        peer_service_spec = {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": self._labels}
        built_objects = [self._object("v1", "Service", self._name, spec=peer_service_spec)]
        leader_labels = {}
        if self._pods_per_replica == 1:
            built_objects.append(self._stateful_set(self._name, replica_count, self._first_replica))
        elif self._has_stateful_set_per_replica:
            built_objects += [
                self._stateful_set(f"{self._name}-{replica.index}", self._pods_per_replica, replica)
                for replica in self._service.replicas
            ]
            leader_labels = {POD_INDEX: "0"}
        else:
            built_objects = [self._leader_worker_set(replica_count)]  # it makes that Service itself
            leader_labels = {WORKER_INDEX: "0"}
        built_objects.append(self._disruption_budget())
        if self._service.kind == WORKER:
            return built_objects
        if self._is_routed:
            discovery_service = self._http_service(
                f"{self._name}-ready", self._labels | leader_labels, clusterIP="None"
            )
            built_objects.append(discovery_service)
        workers = self._cluster.workers_of(self._service)
        configured_drafters = self._cluster.expected_drafters(self._service)[:1]
        lines = [
            _RoleObjectBuilder(self._cluster, worker.service).workers_file_line(worker, configured_drafters)
            for worker in workers
        ]
        workers_file = self._object("v1", "ConfigMap", self._name, data={"workers": "".join(lines)})
        api_service = self._http_service(f"{self._name}-api", self._labels | leader_labels)
        return [workers_file, *built_objects, api_service]

    def discovery_url(self) -> str:
        """Return the URL under whose host name DNS lists the ready replicas of a routed group."""
        url = f"http://{self._name}-ready.{self._settings.namespace}:{self._ports['port']}"
        return control.as_dspark_url(url) if self._service.kind == SPARK else url

    def workers_file_line(self, worker: ReplicaSpec, configured: list[str | None]) -> str:
        """Return a worker's line in a group's workers file. `configured` has the drafter that the group starts with."""
        pod = f"{self._name}-{worker.index}"
        if self._has_stateful_set_per_replica:
            pod += "-0"
        address = f"{self._service.transport}://{pod}.{self._name}:{self._ports['port']}"
        return worker_line(address, self._service, _POD_SITE, configured)

    def _stateful_set(self, name: str, pod_count: int, replica: ReplicaSpec) -> KubernetesObject:
        labels = self._labels | {"app.kubernetes.io/name": name}
        spec = {
            "serviceName": self._name,
            "replicas": pod_count,
            "podManagementPolicy": "Parallel",  # rank 0 becomes ready only with the others
            "updateStrategy": ROLLING_UPDATE,
            "selector": {"matchLabels": labels},
            "template": self._pod(labels, replica, f"{name}-0.{self._name}", probed=True),
        }
        return self._object("apps/v1", "StatefulSet", name, spec=spec)

    def _leader_worker_set(self, replica_count: int) -> KubernetesObject:
        leader_address = f"{_REFERENCE_DOLLAR}(LWS_LEADER_ADDRESS)"
        template = {
            "size": self._pods_per_replica,
            "restartPolicy": "RecreateGroupOnPodRestart",
            "leaderTemplate": self._pod(self._labels, self._first_replica, leader_address, probed=True),
            "workerTemplate": self._pod(self._labels, self._first_replica, leader_address, probed=False),
        }
        spec = {"replicas": replica_count, "startupPolicy": "LeaderCreated", "leaderWorkerTemplate": template}
        return self._object("leaderworkerset.x-k8s.io/v1", "LeaderWorkerSet", self._name, spec=spec)

    def _pod(self, labels: dict[str, str], replica: ReplicaSpec, master: str, probed: bool) -> KubernetesObject:
        """Return the pod template of `replica`, and of any further replicas in its workload.

        `master` is the address of rank 0. With `probed`, the container gets health probes.
        """
        volumes = self._volumes()
        overrides = self._cluster.pods[self._service.name]
        container = self._container(replica, master) | (self._probes() if probed else {})
        container["volumeMounts"] = [{"name": volume["name"], "mountPath": path} for path, volume in volumes.items()]
        if self._stop_delay_s:
            container["lifecycle"] = {"preStop": {"exec": {"command": self._pre_stop_command()}}}
        spec: KubernetesObject = {
            "terminationGracePeriodSeconds": self._stop_delay_s + self._cluster.deadlines.kill_s,
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "containers": [container],
            "volumes": list(volumes.values()),
        }
        if self._keys:
            # A mounted Secret is readable by root or by a group, and dspark wants keys that only their owner can read.
            paths = sorted(set(self._keys.values()))
            mounts = [*self._mount_keys(spec, paths), {"name": "keys", "mountPath": KEYS_FOLDER}]
            spec["initContainers"] = [self._key_copier(paths, overrides) | {"volumeMounts": mounts}]
        if security_context := self._security_context(overrides.get("securityContext") or {}):
            spec["securityContext"] = security_context
        _override(spec, overrides)
        return {"metadata": {"labels": labels}, "spec": spec}

    def _key_copier(self, paths: list[str], overrides: Mapping[str, Any]) -> KubernetesObject:
        """Return the init container that copies the keys. A namespace's policies and quotas apply to it too."""
        copy_command = ["install", "-m", "600", *paths, KEYS_FOLDER]
        return {
            "name": "keys",
            # The role's image gives the role's user, who alone may read the copies.
            "image": overrides.get("image", self._settings.image),
            "command": list(map(_escaped, copy_command)),
            # It ends before the role starts, so the pod needs no more for it.
            "resources": _standard_resources(overrides),
            "securityContext": _container_security_context(),
            "terminationMessagePolicy": "FallbackToLogsOnError",
        }

    @property
    def _stop_delay_s(self) -> int:
        """How long a deleted pod goes on accepting requests."""
        if self._service.kind == WORKER:  # a worker tells its verifiers itself that it is leaving
            return 0
        return DNS_DELAY_S if self._is_routed else ENDPOINT_DELAY_S

    @property
    def _sets_vllm_drain(self) -> bool:
        """Whether it is a vLLM group whose `args` leave --shutdown-timeout to dspark."""
        has_option = any(word.replace("_", "-").startswith("--shutdown-timeout") for word in self._service.args)
        return self._service.kind == VLLM and not has_option

    def _pre_stop_command(self) -> list[str]:
        stop_s = self._cluster.deadlines.stop_s
        if self._service.kind == VLLM and not self._sets_vllm_drain:  # its own timeout may cut the streams
            return ["sleep", str(self._stop_delay_s + stop_s)]
        if self._service.kind == VLLM and self._pods_per_replica > 1:  # only the first pod knows of the requests
            return ["sh", "-c", f'sleep {self._stop_delay_s}; [ "$DSPARK_RANK" = 0 ] || sleep {stop_s}']
        return ["sleep", str(self._stop_delay_s)]

    def _security_context(self, file_context: KubernetesObject) -> KubernetesObject:
        """Return what dspark adds to the pod's securityContext. `file_context` is the cluster file's."""
        added_fields: KubernetesObject = {}
        if self._settings.models_claim:  # a new volume is root's, and hides the image's directory
            added_fields |= {"fsGroup": VOLUME_GROUP_ID, "fsGroupChangePolicy": "OnRootMismatch"}
        if self._settings.rdma and not ("runAsUser" in file_context or file_context.get("runAsNonRoot")):
            added_fields["runAsUser"] = 0  # any other user loses IPC_LOCK at exec; root keeps no other capability
        return added_fields

    def _volumes(self) -> dict[str, KubernetesObject]:
        volumes = {"/dev/shm": {"name": "shm", "emptyDir": {"medium": "Memory"}}}
        if self._service.kind != WORKER:
            volumes[WORKERS_FOLDER] = {"name": "workers", "configMap": {"name": self._name}}
        if self._keys:
            volumes[KEYS_FOLDER] = {"name": "keys", "emptyDir": {"medium": "Memory"}}
        if self._settings.models_claim:
            claim = {"claimName": self._settings.models_claim}
            volumes[MODELS_FOLDER] = {"name": "models", "persistentVolumeClaim": claim}
        return volumes

    def _advise(self) -> ReplicaKvAdvice:
        """Tell a verifier behind the router where to ask for the endpoint's context.

        It names Services and no pods, so that scaling changes no pod's template.
        """
        if not self._is_routed or self._service.kind != SPARK:
            return ReplicaKvAdvice()
        names = dict.fromkeys((self._cluster.list_groups_of_model(self._service)[0].name, self._service.name))
        groups = [_RoleObjectBuilder(self._cluster, self._cluster.services[name]) for name in names]
        peer_urls = tuple(f"http://{group._name}-ready:{group._ports['port']}" for group in groups)
        return ReplicaKvAdvice(peer_urls=peer_urls)

    def _container(self, replica: ReplicaSpec, master: str) -> KubernetesObject:
        service = self._service
        settings = self._settings
        wildcard_address = "::" if self._is_ipv6 else "0.0.0.0"
        wildcard_host = "[::]" if self._is_ipv6 else "0.0.0.0"
        flag_overrides = {
            "--node-rank": f"{_REFERENCE_DOLLAR}(DSPARK_RANK)",
            "--master-addr": master,
            "--host": wildcard_address,
            "--http-host": wildcard_address,
            "--listen": f"{service.transport}://{wildcard_host}:{self._ports['port']}",
            "--workers-file": f"{WORKERS_FOLDER}/workers",
        }
        layout = ClusterLayout(self._cluster, dict.fromkeys(replica.ranks, _POD_SITE), {replica.name: self._ports})
        command = layout.command(replica, 0, flag_overrides)
        words = ["python3", *command.argv[1:]]
        in_leader_worker_set = self._pods_per_replica > 1 and not self._has_stateful_set_per_replica
        rank_label = WORKER_INDEX if in_leader_worker_set else POD_INDEX
        pod_field_paths = {"POD_IP": "status.podIP", "DSPARK_RANK": f"metadata.labels['{rank_label}']"}
        if service.option("--answers-folder") and not self._has_stateful_set_per_replica:
            replica_label = GROUP_INDEX if in_leader_worker_set else POD_INDEX
            pod_field_paths["DSPARK_REPLICA"] = f"metadata.labels['{replica_label}']"
            words = _with_answers_folder_per_replica(words, replica)
        variables = self._advise().as_variables() | comparison_variables(self._cluster, service) | command.env
        if self._sets_vllm_drain:  # otherwise vLLM aborts its requests at SIGTERM
            words += ["--shutdown-timeout", str(self._cluster.deadlines.stop_s)]
        env = [{"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}} for name, path in pod_field_paths.items()]
        env += self._router_variables()
        limits = {"nvidia.com/gpu": len(self._first_replica.ranks) // self._pods_per_replica} if service.on_gpu else {}
        main_port_name = "drafts" if service.kind == WORKER else "http"
        port_names = {"port": main_port_name, "http_port": "http", "master_port": "ranks"}
        return {
            "name": "dspark",
            "image": settings.image,
            "command": list(map(_escaped, words)),
            "workingDir": MODELS_FOLDER,
            "env": [*env, *({"name": name, "value": _escaped(value)} for name, value in variables.items())],
            "ports": [{"name": port_names[key], "containerPort": port} for key, port in self._ports.items()],
            "resources": {"limits": limits | ({settings.rdma: 1} if settings.rdma else {})},
            "securityContext": _container_security_context(locks_memory=bool(settings.rdma)),
            "terminationMessagePolicy": "FallbackToLogsOnError",
        }

    def _probes(self) -> KubernetesObject:
        deadlines = self._cluster.deadlines
        ready_route = "/health" if self._service.kind == VLLM else "/ready"
        return {
            "startupProbe": self._probe(ready_route, deadlines.load_s),
            "readinessProbe": self._probe(ready_route, 4),
            "livenessProbe": self._probe("/health", deadlines.health_s),
        }

    def _probe(self, route: str, within_s: int) -> KubernetesObject:
        handler: KubernetesObject = {"httpGet": {"path": route, "port": "http"}}
        if self._has_stateful_set_per_replica:  # all ranks share a template, and only rank 0 has a port
            url = f"http://localhost:{self._ports.get('http_port', self._ports['port'])}{route}"
            handler = {"exec": {"command": ["sh", "-c", f'[ "$DSPARK_RANK" != 0 ] || curl -fs --noproxy "*" {url}']}}
        return handler | _probe_timing(within_s)


def _path_in_secret(path: str) -> str:
    """Return where a pod has a key file that the cluster file names."""
    folder = GENERATED_SECRET_FOLDER if generated_keys.is_generated(path) else SECRET_FOLDER
    return f"{folder}/{posixpath.basename(path)}"


def _escaped(text: str) -> str:
    """Escape an argument or a variable's value, so that Kubernetes expands only dspark's references in it."""
    return text.replace("$", "$$").replace(_REFERENCE_DOLLAR, "$")


def _with_answers_folder_per_replica(words: list[str], first_replica: ReplicaSpec) -> list[str]:
    """Rewrite the first replica's command so that each replica gets a separate answers folder."""
    position = words.index("--answers-folder") + 1
    folder = words[position]
    if first_replica.name == first_replica.service.name:
        # A group's only replica has no number in its folder's name, but an autoscaler may add further replicas.
        return ["sh", "-c", _ANSWERS_FOLDER_SCRIPT, folder, *words]
    numbered_folder = folder.removesuffix("0") + f"{_REFERENCE_DOLLAR}(DSPARK_REPLICA)"
    return [*words[:position], numbered_folder, *words[position + 1 :]]


def _standard_resources(overrides: Mapping[str, Any]) -> KubernetesObject:
    """Return the requests and limits of a `pod` key, without devices. The API server reports a malformed key."""
    resources = overrides.get("resources")
    if not isinstance(resources, dict):
        return {}
    return {
        bound: {name: amounts[name] for name in ("cpu", "memory", "ephemeral-storage") if name in amounts}
        for bound, amounts in resources.items()
        if isinstance(amounts, dict)
    }


def _container_security_context(locks_memory: bool = False) -> KubernetesObject:
    capabilities = {"drop": ["ALL"]} | ({"add": ["IPC_LOCK"]} if locks_memory else {})
    return {"allowPrivilegeEscalation": False, "capabilities": capabilities}


def _probe_timing(within_s: int) -> KubernetesObject:
    return {"periodSeconds": 2, "timeoutSeconds": 2, "failureThreshold": max(1, within_s // 2)}


def _override(pod_spec: KubernetesObject, overrides: Mapping[str, Any]) -> None:
    """Merge the `pod` key of the cluster file into a pod and its container."""
    for key, value in overrides.items():
        is_container_field = key in ("image", "resources", "volumeMounts", "envFrom")
        destination = pod_spec["containers"][0] if is_container_field else pod_spec
        destination[key] = _merged(destination.get(key), value)


def _merged(base: Any, override: Any) -> Any:
    """Merge `override` into `base`: mappings by key, lists by appending, and anything else by replacing."""
    if isinstance(base, dict) and isinstance(override, dict):
        return base | {key: _merged(base.get(key), value) for key, value in override.items()}
    return base + override if isinstance(base, list) and isinstance(override, list) else override
