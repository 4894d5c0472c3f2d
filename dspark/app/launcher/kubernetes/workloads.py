"""A common view of the Kubernetes objects that own pods: StatefulSets, LeaderWorkerSets and the router's Deployment.

Each rollout writes a timestamp, the *stamp*, into the pod template, as `kubectl rollout restart` does. A pod with
another stamp than its template is outdated. That holds for every kind of workload, and needs no state outside them.
"""

import copy
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from dspark.app.launcher.kubernetes.manifests import GROUP_INDEX, WORKER_INDEX, KubernetesObject, name_of, service_of

KINDS = ("StatefulSet", "LeaderWorkerSet", "Deployment")
STAMP = "kubectl.kubernetes.io/restartedAt"


@dataclass(frozen=True, slots=True)
class PodReplica:
    """The pods of a replica. `index` counts within its workload."""

    name: str
    index: int
    pods: list[KubernetesObject]
    outdated_pods: list[KubernetesObject]
    is_ready: bool


@dataclass(frozen=True, slots=True)
class Workload:
    """A manifest, or an object from the API server, with a kind in `KINDS`."""

    body: KubernetesObject

    @property
    def name(self) -> str:
        return name_of(self.body)

    @property
    def kind(self) -> str:
        return str(self.body["kind"])

    @property
    def spec(self) -> KubernetesObject:
        spec: KubernetesObject = self.body["spec"]
        return spec

    @property
    def template_key(self) -> str:
        """The field of `spec` that holds the pod template. Changing it replaces the pods."""
        return "leaderWorkerTemplate" if self.kind == "LeaderWorkerSet" else "template"

    @property
    def leader_template(self) -> KubernetesObject:
        """The template of each replica's first pod."""
        template_field = self.spec[self.template_key]
        template: KubernetesObject = (
            template_field["leaderTemplate"] if self.kind == "LeaderWorkerSet" else template_field
        )
        return template

    @property
    def container(self) -> KubernetesObject:
        """The container that runs dspark in `leader_template`."""
        containers: list[KubernetesObject] = self.leader_template["spec"]["containers"]
        return next(container for container in containers if container["name"] == "dspark")

    @property
    def stamp(self) -> str | None:
        return _stamp_of(self.leader_template)

    @property
    def is_one_replica(self) -> bool:
        """Whether it is a StatefulSet whose pods are the ranks of one replica, instead of a pod per replica."""
        return self.kind == "StatefulSet" and self.spec["serviceName"] != self.body["metadata"]["name"]

    @property
    def replica_count(self) -> int:
        return 1 if self.is_one_replica else int(self.spec["replicas"])

    @property
    def pods_per_replica(self) -> int:
        return int(self.spec["replicas"] if self.is_one_replica else self.spec[self.template_key].get("size", 1))

    @property
    def load_s(self) -> int:
        """The time that its pods get to become ready."""
        probe = self.container["startupProbe"]
        return int(probe["periodSeconds"] * probe["failureThreshold"])

    @property
    def grace_s(self) -> int:
        """The time that its pods get to drain."""
        return int(self.leader_template["spec"]["terminationGracePeriodSeconds"])

    def with_spec(self, **fields: object) -> Workload:
        return Workload(self.body | {"spec": self.spec | fields})

    def with_stamp(self, stamp: str | None) -> Workload:
        """Return a copy whose pod template has this stamp. None leaves the template as it is."""
        stamped = Workload(copy.deepcopy(self.body))
        if stamp:
            stamped.leader_template["metadata"].setdefault("annotations", {})[STAMP] = stamp
        return stamped

    def replicas(self, cluster_pods: Iterable[KubernetesObject]) -> list[PodReplica]:
        """Return its replicas that have any pod, ordered by their index."""
        pods_by_replica = defaultdict(list)
        for pod in filter(self._owns, cluster_pods):
            pods_by_replica[self._find_replica_index_and_name(pod)].append(pod)
        replicas = []
        for (index, name), pods in sorted(pods_by_replica.items()):
            outdated_pods = [pod for pod in pods if has_stamp(pod) and _stamp_of(pod) != self.stamp]
            are_ready = len(pods) == self.pods_per_replica and all(map(is_ready, pods))
            replicas.append(PodReplica(name, index, pods, outdated_pods, are_ready))
        return replicas

    def is_ready(self, cluster_pods: Iterable[KubernetesObject]) -> bool:
        """Return whether it has as many ready replicas as it should."""
        return sum(replica.is_ready for replica in self.replicas(cluster_pods)) >= self.replica_count

    def lacks_pods(self, cluster_pods: Iterable[KubernetesObject]) -> bool:
        """Return whether any of its pods does not even exist."""
        return sum(map(self._owns, cluster_pods)) < self.replica_count * self.pods_per_replica

    def _owns(self, pod: KubernetesObject) -> bool:
        labels = pod["metadata"]["labels"]
        if self.kind == "LeaderWorkerSet":
            return GROUP_INDEX in labels and service_of(pod) == service_of(self.body)
        if pod["status"].get("phase") in ("Failed", "Succeeded"):  # a Deployment keeps its evicted pods
            return False
        return bool(self.spec["selector"]["matchLabels"].items() <= labels.items())

    def _find_replica_index_and_name(self, pod: KubernetesObject) -> tuple[int, str]:
        name = self.body["metadata"]["name"]
        pod_name = pod["metadata"]["name"]
        if self.kind == "Deployment":
            return 0, pod_name
        if self.is_one_replica:
            return 0, name
        index = pod["metadata"]["labels"].get(GROUP_INDEX) or pod_name.rpartition("-")[2]
        return int(index), f"{name}-{index}"


def among(objects: Iterable[KubernetesObject]) -> list[Workload]:
    """Return the objects that are workloads."""
    return [Workload(body) for body in objects if body["kind"] in KINDS]


def has_stamp(pod: KubernetesObject) -> bool:
    """Return whether rollouts stamp a pod. A LeaderWorkerSet replaces its other ranks together with their leader."""
    return bool(pod["metadata"]["labels"].get(WORKER_INDEX, "0") == "0")


def is_terminating(pod: KubernetesObject) -> bool:
    return "deletionTimestamp" in pod["metadata"]


def is_ready(pod: KubernetesObject) -> bool:
    """Return whether Services send requests to a pod. On a lost node, its containers would still claim to be ready."""
    return _condition(pod, "Ready").get("status") == "True" and not is_terminating(pod)


def restart_count(pod: KubernetesObject) -> int:
    return sum(container["restartCount"] for container in _container_statuses(pod))


def pod_state(pod: KubernetesObject) -> tuple[str, str]:
    """Return a pod's state, and Kubernetes' explanation, if any."""
    if is_terminating(pod):
        return "draining", last_failure([pod])  # a LeaderWorkerSet deletes a pod as soon as it has crashed
    if is_ready(pod):
        return "running", ""
    failure = last_failure([pod])
    for container in _container_statuses(pod):
        if waiting := container.get("state", {}).get("waiting"):
            return waiting.get("reason", "not ready"), f"{waiting.get('message', '')}\n{failure}".strip()
    if failure:
        return "not ready", failure
    scheduling = _condition(pod, "PodScheduled")
    return scheduling.get("reason", "not ready"), scheduling.get("message", "")


def last_failure(pods: Iterable[KubernetesObject]) -> str:
    """Return the last output of the container that failed first, or "" if none has. Later failures are its effects."""
    containers = [container for pod in pods for container in _container_statuses(pod)]
    # Prefer a container that has restarted, because a container that has only ended may have been deleted.
    for key in ("lastState", "state"):
        terminations = [container.get(key, {}).get("terminated") for container in containers]
        failures = [termination for termination in terminations if termination and termination.get("exitCode") != 0]
        if failures:
            first_failure = min(failures, key=lambda termination: termination.get("finishedAt") or "")
            summary = f"{first_failure.get('reason', 'Error')}, exit code {first_failure.get('exitCode')}"
            return str(first_failure.get("message") or summary).strip()
    return ""


def _container_statuses(pod: KubernetesObject) -> list[KubernetesObject]:
    return [*pod["status"].get("initContainerStatuses", ()), *pod["status"].get("containerStatuses", ())]


def _condition(pod: KubernetesObject, kind: str) -> KubernetesObject:
    return next((condition for condition in pod["status"].get("conditions", ()) if condition["type"] == kind), {})


def _stamp_of(pod_or_template: KubernetesObject) -> str | None:
    annotations: dict[str, str] = pod_or_template["metadata"].get("annotations", {})
    return annotations.get(STAMP)
