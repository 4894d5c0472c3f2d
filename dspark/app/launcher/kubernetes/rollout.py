"""Changes a cluster in Kubernetes replica by replica, and rolls back a workload whose new pods fail.

A *workload* is an object that owns pods. A new *stamp*, a timestamp in its pod template, marks its pods as outdated.

A StatefulSet's built-in rolling update would stop a healthy pod while another is down, and would replace a replica's
ranks in sequence. So during a rollout its strategy is OnDelete, and this module deletes the pods. The controllers of
LeaderWorkerSets and Deployments keep the right order themselves, and are only watched.

A rollout stops in these cases, and the rollback begins with the failed replica:

- A new pod restarts three times, or its LeaderWorkerSet recreates it that often.
- A new pod cannot pull its image, or lacks a Secret of its `envFrom`.
- Kubernetes refuses to create a pod for 30 s.
- No replica has become ready for `load_s` plus the grace period.
"""

from collections import defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime
from time import monotonic, sleep

from dspark.app.launcher.kubernetes import workloads
from dspark.app.launcher.kubernetes.events import find_refusals
from dspark.app.launcher.kubernetes.manifests import ROLLING_UPDATE, KubernetesObject
from dspark.app.launcher.kubernetes.objects import ClusterObjects
from dspark.app.launcher.kubernetes.plan import ObjectChange, RolloutPlan
from dspark.app.launcher.kubernetes.workloads import PodReplica, Workload
from dspark.errors import UserError

POLL_S = 2.0
MAX_RESTARTS = 3
"""A new pod has failed when it has restarted this often. Ranks may need a second attempt to connect."""
REFUSAL_S = 30
"""How long Kubernetes may refuse to create a pod before a command gives up. A webhook may be restarting."""
_FAILED_STATES = ("ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull", "CreateContainerConfigError")
_ON_DELETE = {"type": "OnDelete", "rollingUpdate": None}


class NotReadyError(UserError):
    """A replica has not become ready."""


class KubernetesRollout:
    """Changes the objects of a cluster, whose lock the caller holds."""

    def __init__(self, objects: ClusterObjects) -> None:
        self._objects = objects

    def apply(self, plan: RolloutPlan) -> None:
        """Carry out the steps of a plan. The caller deletes its `removed` objects afterwards. Raises UserError."""
        for steps in plan.steps_by_service:
            self._apply_service(steps)

    def restart(self, name: str) -> None:
        """Replace every replica of a workload. Raises UserError."""
        old_workload = Workload(self._objects.fetch(name))
        try:
            self._set_template(old_workload.with_stamp(_new_stamp()))
            self._converge(name)
        except NotReadyError as error:
            raise self._roll_back(old_workload, error, restores_count=False) from None
        self._restore_strategy(old_workload)

    def _apply_service(self, steps: list[ObjectChange]) -> None:
        # The applied steps that can still be undone: Services and the like, until a new pod depends on them.
        revocable_steps: list[ObjectChange] = []
        for step in steps:
            if not step.is_workload:
                self._objects.apply([step.manifest])
                revocable_steps.append(step)
                continue
            try:
                self._apply_workload(step)
            except NotReadyError as error:
                for earlier_step in revocable_steps:
                    self._undo(earlier_step)
                if step.before:
                    raise self._roll_back(Workload(step.before), error, restores_count=not step.is_autoscaled) from None
                self._undo(step)
                raise UserError(f"{step.name} was removed again, because {error}") from None
            revocable_steps.clear()

    def _apply_workload(self, step: ObjectChange) -> None:
        wanted_workload = Workload(step.manifest)
        if step.before is None:
            self._objects.apply([wanted_workload.body])
            self._converge(step.name)
            return
        current_count = Workload(self._objects.fetch(step.name)).replica_count
        # A Deployment chooses its surplus pods itself, and keeps enough of them ready.
        has_fewer_replicas = wanted_workload.replica_count < current_count
        shrinks = has_fewer_replicas and not step.is_autoscaled and wanted_workload.kind != "Deployment"
        # While pods are replaced, the workload keeps its surplus replicas, and a StatefulSet has the OnDelete strategy.
        interim_workload = wanted_workload.with_stamp(_new_stamp()) if step.replaces_pods else wanted_workload
        if shrinks or (step.is_autoscaled and not wanted_workload.is_one_replica):
            interim_workload = interim_workload.with_spec(replicas=current_count)
        if wanted_workload.kind == "StatefulSet":
            interim_workload = interim_workload.with_spec(updateStrategy=_ON_DELETE)
        self._objects.apply([interim_workload.body])
        if shrinks:  # the surplus replicas serve while the others are replaced
            self._converge(step.name, kept_count=wanted_workload.replica_count)
            self._objects.patch(step.name, {"/spec/replicas": wanted_workload.replica_count})
        self._converge(step.name)
        self._restore_strategy(wanted_workload)

    def _roll_back(self, old_workload: Workload, cause: NotReadyError, restores_count: bool) -> UserError:
        """Give a workload its old settings back, and return the error that reports the outcome."""
        print(f"rolling back {old_workload.name}", flush=True)
        self._set_template(old_workload, restores_count)
        if old_workload.kind == "LeaderWorkerSet":  # its controller would wait for the failed replica
            for replica in old_workload.replicas(self._objects.pods()):
                if not replica.is_ready:
                    self._delete_outdated_pods(replica)
        try:
            self._converge(old_workload.name)
        except NotReadyError as error:
            # The strategy stays OnDelete, or Kubernetes would go on to stop the replicas that still serve.
            return UserError(f"{cause}\n{old_workload.name} has its old settings again, but {error}")
        self._restore_strategy(old_workload)
        return UserError(f"{old_workload.name} runs with its old settings again, because {cause}")

    def _set_template(self, workload: Workload, with_count: bool = False) -> None:
        fields = _restorable_annotations(workload.body)
        fields[f"/spec/{workload.template_key}"] = workload.spec[workload.template_key]
        if with_count:
            fields["/spec/replicas"] = workload.spec["replicas"]
        if workload.kind == "StatefulSet":
            fields["/spec/updateStrategy"] = _ON_DELETE
        self._objects.patch(workload.name, fields)

    def _restore_strategy(self, workload: Workload) -> None:
        if workload.kind == "StatefulSet":
            self._objects.patch(workload.name, {"/spec/updateStrategy": ROLLING_UPDATE})

    def _undo(self, step: ObjectChange) -> None:
        if step.before is None:
            self._objects.delete([step.name])
        else:
            fields = {f"/{key}": step.before[key] for key in ("spec", "data") if key in step.before}
            self._objects.patch(step.name, fields | _restorable_annotations(step.before))

    def _converge(self, name: str, kept_count: int | None = None) -> None:
        """Replace a workload's outdated replicas, and wait until all are ready. Raises NotReadyError.

        With `kept_count`, only that many replicas matter, because the others are about to be removed.
        """
        progress = RolloutProgress()
        while True:
            workload = Workload(self._objects.fetch(name))  # each time, because an autoscaler may change its count
            pods = self._objects.pods()
            all_replicas = workload.replicas(pods)
            count = workload.replica_count if kept_count is None else kept_count
            kept_replicas = [replica for replica in all_replicas if replica.index < count]
            awaited_replicas = all_replicas if kept_count is None else kept_replicas
            if len(awaited_replicas) == count and all(
                replica.is_ready and not replica.outdated_pods for replica in awaited_replicas
            ):
                return
            progress.check_refusals(find_refusals(self._objects.kubectl, [workload], pods), pods)
            if workload.kind != "StatefulSet":
                progress.check(workload, all_replicas)
            else:
                progress.check(workload, awaited_replicas)
                # Until its controller has seen the new template, it would recreate a pod from the old template.
                if workload.body["status"].get("observedGeneration") == workload.body["metadata"]["generation"]:
                    for replica in next_to_replace(kept_replicas, count):
                        self._delete_outdated_pods(replica)
            sleep(POLL_S)

    def _delete_outdated_pods(self, replica: PodReplica) -> None:
        if pods := [pod for pod in replica.outdated_pods if not workloads.is_terminating(pod)]:
            print(f"draining and replacing {replica.name}", flush=True)
            self._objects.delete_pods(pods)


def next_to_replace(replicas: list[PodReplica], count: int) -> list[PodReplica]:
    """Return the outdated replicas that may stop now, given that the workload should have `count`.

    If all replicas are ready, only the last outdated replica may stop. Otherwise every unready outdated replica may.
    """
    outdated = [replica for replica in replicas if replica.outdated_pods]
    if sum(replica.is_ready for replica in replicas) == count:
        return outdated[-1:]
    return [replica for replica in outdated if not replica.is_ready]


class RolloutProgress:
    """Decides when the rollout of a workload has failed."""

    def __init__(self) -> None:
        self._ready_replica_names: set[str] = set()
        self._last_progress_at_s = monotonic()
        self._grace_s = 0
        self._initial_restarts: dict[str, int] = {}
        self._uids_by_pod_name: defaultdict[str, set[str]] = defaultdict(set)
        self._failures: dict[str, str] = {}  # by replica, because the output vanishes with the pod
        self._refused_since_s: float | None = None

    def check_refusals(self, refusals: Sequence[str], pods: list[KubernetesObject]) -> None:
        """Raise NotReadyError if Kubernetes keeps refusing to create a pod."""
        if not refusals or any(map(workloads.is_terminating, pods)):  # a draining pod still counts against a quota
            self._refused_since_s = None
        elif self._refused_since_s is None:
            self._refused_since_s = monotonic()
        elif monotonic() - self._refused_since_s > REFUSAL_S:
            raise NotReadyError(refusals[0])

    def check(self, workload: Workload, replicas: list[PodReplica]) -> None:
        """Raise NotReadyError if a new pod has failed, or if no further replica has become ready in time."""
        for replica in replicas:
            if replica.outdated_pods:  # its new ranks cannot start before the old ranks have drained
                continue
            if not replica.is_ready:
                self._check_new_pods(replica)
                self._check_recreations(replica)
            elif replica.name not in self._ready_replica_names:
                self._ready_replica_names.add(replica.name)
                self._last_progress_at_s = monotonic()
        pods = [pod for replica in replicas for pod in replica.pods]
        self._grace_s = max([self._grace_s, *(pod["spec"]["terminationGracePeriodSeconds"] for pod in pods)])
        timeout_s = self._grace_s + workload.load_s
        if monotonic() - self._last_progress_at_s > timeout_s:
            unready = (_describe(pod) for pod in pods if not workloads.is_ready(pod))
            reason = next(unready, f"see `kubectl describe {workload.name}`")
            failures = [
                f"{name} last failed with: {text}" for name, text in self._failures.items() if text not in reason
            ]
            reason = "\n".join([reason, *failures])
            raise NotReadyError(f"no further replica became ready within {timeout_s} s: {reason}")

    def _check_new_pods(self, replica: PodReplica) -> None:
        for pod in replica.pods:
            restarts = workloads.restart_count(pod)
            initial_restarts = self._initial_restarts.setdefault(pod["metadata"]["uid"], restarts)
            pod_state, _ = workloads.pod_state(pod)
            if pod_state in _FAILED_STATES or restarts - initial_restarts >= MAX_RESTARTS:
                raise NotReadyError(f"a pod does not start: {_describe(pod)}")

    def _check_recreations(self, replica: PodReplica) -> None:
        """Count new pods as restarts. A LeaderWorkerSet replaces all pods of a replica as soon as any restarts."""
        stamped_pods = list(filter(workloads.has_stamp, replica.pods))
        if not stamped_pods:  # the remaining ranks may belong to the old replica
            return
        restarted_pods = [pod for pod in replica.pods if workloads.restart_count(pod)]
        failure = workloads.last_failure(restarted_pods or replica.pods)
        # Ranks that were only stopped along with the crashed rank must not hide the cause.
        if failure and (restarted_pods or replica.name not in self._failures):
            self._failures[replica.name] = failure
        for pod in stamped_pods:
            uids = self._uids_by_pod_name[pod["metadata"]["name"]]
            uids.add(pod["metadata"]["uid"])
            if len(uids) > MAX_RESTARTS:
                cause = self._failures.get(replica.name, "its pods left no message: see `kubectl get events`")
                raise NotReadyError(f"{replica.name} does not start, and was recreated {MAX_RESTARTS} times: {cause}")


def _describe(pod: KubernetesObject) -> str:
    return ": ".join(filter(None, [pod["metadata"]["name"], *workloads.pod_state(pod)]))


def _restorable_annotations(old_object: KubernetesObject) -> KubernetesObject:
    """Return the patch that restores an object's annotations. `kubectl apply` notes there which fields it has set."""
    return {"/metadata/annotations": old_object["metadata"].get("annotations", {})}


def _new_stamp() -> str:
    return datetime.now(UTC).isoformat()
