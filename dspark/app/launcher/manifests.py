"""A cluster as Kubernetes objects: pods of one rank or of several, in a LeaderWorkerSet or in StatefulSets."""

from __future__ import annotations

import json
import math
import posixpath
from dataclasses import replace
from itertools import groupby
from typing import Any

import yaml

from dspark.app.launcher.cluster import FOLLOWED_FILES, KEY_FILES, VLLM, WORKER, Cluster, Replica, Service
from dspark.app.launcher.role_commands import Layout, Site, fixed_ports, worker_line
from dspark.errors import UserError

Object = dict[str, Any]

INSTANCE = "app.kubernetes.io/instance"
COMPONENT = "app.kubernetes.io/component"
MANAGED_BY = "app.kubernetes.io/managed-by"
POD_INDEX = "apps.kubernetes.io/pod-index"
WORKER_INDEX = "leaderworkerset.sigs.k8s.io/worker-index"
SECRET = "/run/dspark/secret"
KEYS = "/run/dspark/keys"
WORKERS = "/run/dspark/workers"
MODELS = "/models"
LONGEST_NAME = 52
"""The maximum length of a StatefulSet's name.

Its pods get a label of the name and a hash, which must fit into 63 characters.
"""
GROUP = 1000
"""Owns the volume of the models; any number would do, for every container of a pod gets it."""
_SITE = Site("$(POD_IP)", WORKERS, directory=MODELS)


def in_pods(cluster: Cluster) -> Cluster:
    """Return the cluster with one role for each pod.

    The ranks of one host share a pod. In separate pods they would see neither each other's GPU nor the same /dev/shm,
    and might not even be on one node. The pods of a service are identical, so all hold the same number of ranks.
    """
    services = {name: replace(one, ranks_per_process=math.gcd(*_runs(one))) for name, one in cluster.services.items()}
    return replace(cluster, services=services)


def advice(cluster: Cluster) -> list[str]:
    """Return a warning for each service in which `in_pods` must separate ranks that the file puts on one host."""
    return [
        f"{service.name}: ranks of one host get several pods, and sum over the network: "
        "give every host the same number of ranks, one after the other"
        for service in in_pods(cluster).services.values()
        if any(len(one.roles) > len(set(one.ranks)) for one in service.replicas)
    ]


def _runs(service: Service) -> list[int]:
    return [len(list(run)) for ranks in service.placements for _, run in groupby(ranks)]


def objects(cluster: Cluster) -> list[Object]:
    cluster = in_pods(cluster)
    return [one for service in cluster.services.values() for one in _Service(cluster, service).objects()]


def text(cluster: Cluster) -> str:
    # Through JSON, or shared parts would be printed as YAML anchors.
    return yaml.safe_dump_all(json.loads(json.dumps(objects(cluster))), sort_keys=False, width=120)


class _Service:
    def __init__(self, cluster: Cluster, service: Service) -> None:
        self._cluster = cluster
        self._settings = cluster.kubernetes
        self._keys = {flag: posixpath.basename(path) for flag in KEY_FILES if (path := service.option(flag))}
        mounted = {flag: (f"{SECRET if flag in FOLLOWED_FILES else KEYS}/{name}",) for flag, name in self._keys.items()}
        self._service = replace(service, options={**service.options, **mounted})
        self._first = self._service.replicas[0]
        self._size = len(self._first.roles)
        self._ports = fixed_ports([self._first])[self._first.name]
        self._name = f"{cluster.name}-{service.name}"
        self._labels = {MANAGED_BY: "dspark", INSTANCE: cluster.name, COMPONENT: service.name}
        self._in_sets = self._size > 1 and self._settings.kind == "StatefulSet"
        if len(f"{self._name}-{len(service.placements)}") > LONGEST_NAME or not self._name[0].isalpha():
            raise UserError(f"name: Kubernetes cannot use {self._name}: begin with a letter, and keep it short")

    def objects(self) -> list[Object]:
        count = len(self._service.placements)
        # Ranks must find each other before any of them is ready.
        peers = {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": self._labels}
        found = [self._object("v1", "Service", self._name, spec=peers)]
        leaders = {}
        if self._size == 1:
            found.append(self._stateful_set(self._name, count))
        elif self._in_sets:
            found += [self._stateful_set(f"{self._name}-{index}", self._size) for index in range(count)]
            leaders = {POD_INDEX: "0"}
        else:
            found = [self._leader_worker_set(count)]  # it makes that Service itself
            leaders = {WORKER_INDEX: "0"}
        if self._service.kind == WORKER:
            return found
        port = {"name": "http", "port": self._ports["port"], "targetPort": "http"}
        endpoint = {"selector": self._labels | leaders, "ports": [port]}
        workers = self._cluster.workers_of(self._service)
        configured = self._cluster.drafters(self._service)[:1]
        lines = [_Service(self._cluster, one.service).line(one, configured) for one in workers]
        return [
            self._object("v1", "ConfigMap", self._name, data={"workers": "".join(lines)}),
            *found,
            self._object("v1", "Service", f"{self._name}-api", spec=endpoint),
        ]

    def line(self, worker: Replica, configured: list[str]) -> str:
        pod = f"{self._name}-{worker.index}"
        if self._in_sets:
            pod += "-0"
        address = f"{self._service.transport}://{pod}.{self._name}:{self._ports['port']}"
        return worker_line(address, self._service, _SITE, configured)

    def _object(self, version: str, kind: str, name: str, **body: object) -> Object:
        metadata = {"name": name, "namespace": self._settings.namespace, "labels": self._labels}
        return {"apiVersion": version, "kind": kind, "metadata": metadata, **body}

    def _stateful_set(self, name: str, pods: int) -> Object:
        labels = self._labels | {"app.kubernetes.io/name": name}
        spec = {
            "serviceName": self._name,
            "replicas": pods,
            "podManagementPolicy": "Parallel",  # rank 0 becomes ready only with the others
            "selector": {"matchLabels": labels},
            "template": self._pod(labels, POD_INDEX, f"{name}-0.{self._name}", probed=True),
        }
        return self._object("apps/v1", "StatefulSet", name, spec=spec)

    def _leader_worker_set(self, count: int) -> Object:
        template = {
            "size": self._size,
            "restartPolicy": "RecreateGroupOnPodRestart",
            "leaderTemplate": self._pod(self._labels, WORKER_INDEX, "$(LWS_LEADER_ADDRESS)", probed=True),
            "workerTemplate": self._pod(self._labels, WORKER_INDEX, "$(LWS_LEADER_ADDRESS)", probed=False),
        }
        spec = {"replicas": count, "startupPolicy": "LeaderCreated", "leaderWorkerTemplate": template}
        return self._object("leaderworkerset.x-k8s.io/v1", "LeaderWorkerSet", self._name, spec=spec)

    def _pod(self, labels: dict[str, str], rank_label: str, master: str, probed: bool) -> Object:
        volumes = self._volumes()
        overrides = self._cluster.pods[self._service.name]
        container = self._container(rank_label, master) | (self._probes() if probed else {})
        container["volumeMounts"] = [{"name": one["name"], "mountPath": path} for path, one in volumes.items()]
        spec: Object = {
            "terminationGracePeriodSeconds": self._cluster.deadlines.stop_s,
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "containers": [container],
            "volumes": list(volumes.values()),
        }
        if self._keys:
            # A mounted Secret is root's or the group's to read; dspark wants keys that only their owner can read.
            names = sorted(set(self._keys.values()))
            secret = {
                "secretName": self._settings.secret or self._cluster.name,
                "items": [{"key": name, "path": name} for name in names],
            }
            spec["volumes"].append({"name": "secret", "secret": secret})
            mounts = [{"name": "secret", "mountPath": SECRET}, {"name": "keys", "mountPath": KEYS}]
            container["volumeMounts"].append(mounts[0])
            copy = ["install", "-m", "600", *(f"{SECRET}/{name}" for name in names), KEYS]
            # In the role's own image, and so by its user: nobody else may read the copies.
            image = overrides.get("image", container["image"])
            spec["initContainers"] = [{"name": "keys", "image": image, "command": copy, "volumeMounts": mounts}]
        if rights := self._security_context(overrides.get("securityContext") or {}):
            spec["securityContext"] = rights
        for key, value in overrides.items():
            where = container if key in ("image", "resources", "volumeMounts", "envFrom") else spec
            where[key] = _merged(where.get(key), value)
        return {"metadata": {"labels": labels}, "spec": spec}

    def _security_context(self, given: Object) -> Object:
        """Return what dspark adds to the pod's securityContext. `given` is the one in the cluster file."""
        rights: Object = {}
        if self._settings.models_claim:  # a new volume is root's, and hides the image's directory
            rights |= {"fsGroup": GROUP, "fsGroupChangePolicy": "OnRootMismatch"}
        if self._settings.rdma and not ("runAsUser" in given or given.get("runAsNonRoot")):
            rights["runAsUser"] = 0  # any other user loses IPC_LOCK when the command starts; root keeps no other one
        return rights

    def _volumes(self) -> dict[str, Object]:
        volumes = {"/dev/shm": {"name": "shm", "emptyDir": {"medium": "Memory"}}}
        if self._service.kind != WORKER:
            volumes[WORKERS] = {"name": "workers", "configMap": {"name": self._name}}
        if self._keys:
            volumes[KEYS] = {"name": "keys", "emptyDir": {"medium": "Memory"}}
        if self._settings.models_claim:
            volumes[MODELS] = {"name": "models", "persistentVolumeClaim": {"claimName": self._settings.models_claim}}
        return volumes

    def _container(self, rank_label: str, master: str) -> Object:
        service = self._service
        settings = self._settings
        anywhere, bracketed = ("::", "[::]") if ":" in (self._cluster.network or "") else ("0.0.0.0",) * 2
        instead = {
            "--node-rank": "$(DSPARK_RANK)",
            "--master-addr": master,
            "--host": anywhere,
            "--http-host": anywhere,
            "--listen": f"{service.transport}://{bracketed}:{self._ports['port']}",
            "--workers-file": f"{WORKERS}/workers",
        }
        layout = Layout(self._cluster, dict.fromkeys(self._first.ranks, _SITE), {self._first.name: self._ports})
        command = layout.command(self._first, 0, instead)
        fields = {"POD_IP": "status.podIP", "DSPARK_RANK": f"metadata.labels['{rank_label}']"}
        env = [{"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}} for name, path in fields.items()]
        limits = {"nvidia.com/gpu": len(self._first.ranks) // self._size} if service.on_gpu else {}
        names = {"port": "drafts" if service.kind == WORKER else "http", "http_port": "http", "master_port": "ranks"}
        capabilities = {"drop": ["ALL"]} | ({"add": ["IPC_LOCK"]} if settings.rdma else {})
        return {
            "name": "dspark",
            "image": settings.image,
            "command": ["python3", *command.words[1:]],
            "workingDir": MODELS,
            "env": [*env, *({"name": name, "value": value} for name, value in command.env.items())],
            "ports": [{"name": names[key], "containerPort": port} for key, port in self._ports.items()],
            "resources": {"limits": limits | ({settings.rdma: 1} if settings.rdma else {})},
            "securityContext": {"allowPrivilegeEscalation": False, "capabilities": capabilities},
            "terminationMessagePolicy": "FallbackToLogsOnError",
        }

    def _probes(self) -> Object:
        deadlines = self._cluster.deadlines
        ready = "/health" if self._service.kind == VLLM else "/ready"
        return {
            "startupProbe": self._probe(ready, deadlines.load_s),
            "readinessProbe": self._probe(ready, 4),
            "livenessProbe": self._probe("/health", deadlines.health_s),
        }

    def _probe(self, route: str, within_s: int) -> Object:
        how: Object = {"httpGet": {"path": route, "port": "http"}}
        if self._in_sets:  # all ranks have one template, and only rank 0 has a port
            url = f"http://localhost:{self._ports.get('http_port', self._ports['port'])}{route}"
            how = {"exec": {"command": ["sh", "-c", f'[ "$DSPARK_RANK" != 0 ] || curl -fs --noproxy "*" {url}']}}
        return how | {"periodSeconds": 2, "timeoutSeconds": 2, "failureThreshold": max(1, within_s // 2)}


def _merged(ours: Any, theirs: Any) -> Any:
    if isinstance(ours, dict) and isinstance(theirs, dict):
        return ours | {key: _merged(ours.get(key), value) for key, value in theirs.items()}
    return ours + theirs if isinstance(ours, list) and isinstance(theirs, list) else theirs
