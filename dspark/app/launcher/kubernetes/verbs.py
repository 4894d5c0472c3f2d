"""Implements `dspark launch`, `apply`, `status`, `logs`, `stop` and `restart` for Kubernetes, through kubectl.

Kubernetes supervises the pods, so nothing of the launcher keeps running. Labels and annotations say what a cluster
consists of, so any operator can run these commands. The local *record* only saves naming the cluster file.
A *namesake* is a running cluster of the same name in another place, and a *workload* is an object that owns pods.
"""

import shlex
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from dspark.app.launcher import control, generated_keys, state, verdict
from dspark.app.launcher.cluster import ClusterSpec
from dspark.app.launcher.control import ClusterControl
from dspark.app.launcher.kubernetes import location as kubernetes_location
from dspark.app.launcher.kubernetes import manifests, workloads
from dspark.app.launcher.kubernetes import plan as kubernetes_plan
from dspark.app.launcher.kubernetes import status as kubernetes_status
from dspark.app.launcher.kubernetes.kubectl import Kubectl, selector
from dspark.app.launcher.kubernetes.manifests import name_of, service_of
from dspark.app.launcher.kubernetes.objects import FILE_ANNOTATION, ClusterObjects, read_annotation
from dspark.app.launcher.kubernetes.plan import RolloutPlan
from dspark.app.launcher.kubernetes.record import LocalRecord, is_same_file
from dspark.app.launcher.kubernetes.rollout import POLL_S, KubernetesRollout, NotReadyError, RolloutProgress
from dspark.errors import CommandFailedExit, UserError


def check(cluster: ClusterSpec) -> None:
    """Check that the API server accepts every object, and that what they mount exists. Raises UserError."""
    objects = ClusterObjects(Kubectl.for_settings(cluster.kubernetes), cluster.name)
    kubernetes_plan.make(objects, cluster, objects.find())


def launch(cluster: ClusterSpec, detach: bool) -> int:
    """Apply the manifests, and wait for the pods unless detached.

    If the cluster runs already, whoever has launched it, it is changed by a rollout where the change allows that.
    """
    folder = state.ClusterFolder(cluster.name)
    cluster_control = KubernetesControl(folder, Kubectl.for_settings(cluster.kubernetes))
    if cluster_control.record.has_namesake() and folder.record().get("backend") == "kubernetes":
        with suppress(UserError):
            KubernetesControl(folder).status()  # this corrects the record if another operator has stopped that cluster
    if cluster_control.record.has_namesake():
        raise folder.runs_already()
    plan = cluster_control.launch(cluster)
    if detach:
        return 0
    print(f"waiting for the pods; Ctrl-C ends only the wait, `dspark stop {cluster.name}` removes them", flush=True)
    status = _await_ready(cluster_control, cluster.deadlines.load_s)
    addresses = [status["endpoint"]] if cluster.router else []
    routed_groups = cluster.router.routes_to if cluster.router else ()
    unrouted_names = [name_of(manifest) for manifest in plan.manifests if service_of(manifest) not in routed_groups]
    print("ready:", *addresses, *(name for name in unrouted_names if name.endswith("-api")))
    return 0


def control_for_file(file: Path) -> KubernetesControl | None:
    """Return a `KubernetesControl` for the cluster that `file` describes, whichever machine has launched it.

    Return None if the file is not for Kubernetes, or if its cluster still runs under an earlier name or backend.
    """
    location = kubernetes_location.read(file)
    if location is None:
        return None
    with suppress(control.NoClusterError):
        file_folder = control.find(str(file))
        is_same_cluster = file_folder.name == location.name and file_folder.record()["backend"] == "kubernetes"
        if not is_same_cluster and ClusterControl(file_folder).is_alive():
            return None
    folder = state.ClusterFolder(location.name)
    record = folder.record()
    recorded_kubectl = Kubectl(record["kubectl"]) if "kubectl" in record and ClusterControl(folder).is_alive() else None
    if recorded_kubectl and location.is_reached_by(recorded_kubectl):
        return KubernetesControl(folder, recorded_kubectl, file)
    kubectl = Kubectl.for_settings(location.settings)
    if recorded_kubectl and is_same_file(file, record["file"]) and not ClusterObjects(kubectl, location.name).find():
        kubectl = recorded_kubectl  # the file's namespace or context has been edited since the launch
    return KubernetesControl(folder, kubectl, file)


class KubernetesControl(ClusterControl):
    """Controls a cluster through `kubectl`, by default in the context and namespace of its record.

    `file` is the cluster file by which the user has named it, if any.
    """

    def __init__(self, folder: state.ClusterFolder, kubectl: Kubectl | None = None, file: Path | None = None) -> None:
        super().__init__(folder)
        self._kubectl = kubectl or Kubectl(folder.record()["kubectl"])
        self._objects = ClusterObjects(self._kubectl, folder.name)
        self._file = file
        self.record = LocalRecord(folder, self._kubectl)

    def launch(self, cluster: ClusterSpec) -> RolloutPlan:
        """Create or change the objects, and return the plan. Raises UserError."""
        with self._claim("launch", "`dspark apply` finishes the change"):
            live = self._objects.find()
            if read_annotation(live, FILE_ANNOTATION):
                self.record.refuse_other_file(cluster.file, live)
            plan = kubernetes_plan.make(self._objects, cluster, live)
            if workloads.among(live.values()) and not plan.obstacles:
                _roll_out(self._objects, self.record, cluster, plan)
                return plan
            if plan.obstacles:
                print(f"changing all objects at once, because {'; '.join(plan.obstacles)}", flush=True)
            _provide_generated_keys(self._objects, cluster)
            self.record.write(cluster, plan)
            self._objects.delete(plan.removed)
            self._objects.apply(plan.manifests)
            self._objects.write_annotations(plan.names, str(cluster.file))
            print("\n".join(f"applied {name}" for name in plan.names), flush=True)
        return plan

    def status(self) -> dict[str, Any]:
        live = self._objects.find()
        pods = self._objects.pods()
        facts = self.record.read() | {"name": self.folder.name, "backend": "kubernetes", "kubectl": self._kubectl.words}
        if live:
            facts |= kubernetes_status.describe(self._objects, live, pods, self.record.expected_names(live))
        else:
            facts["state"] = "stopped"
            if not self.record.read():
                facts["why"] = f"it has no objects in {self._kubectl.place}"
            elif not state.is_locked(self.folder.lock_file):  # else a launch is about to create them
                self.record.mark_stopped()
        replicas = {pod["metadata"]["name"]: kubernetes_status.describe_pod(pod) for pod in pods}
        return facts | {"replicas": replicas, "healthy": facts["state"] == "running"}

    def has_role(self, name: str) -> bool:
        return any(service_of(workload.body) == name for workload in workloads.among(self._objects.find().values()))

    def logs(self, role: str | None, follow: bool, last: int | None, previous: bool) -> None:
        pod_selection = selector(self.folder.name)
        if role and any(pod["metadata"]["name"] == role for pod in self._objects.pods()):
            pod_selection = role
        elif role:
            _find_workloads(self._objects, role)  # refuses an unknown name
            pod_selection += f",{manifests.COMPONENT}={role}"
        options = [f"--tail={-1 if last is None else last}"]
        if follow:
            options.append("--follow")
        if previous:
            options.append("--previous")
        fixed_options = ["--container=dspark", "--prefix", "--max-log-requests=1024"]
        self._kubectl.stream("logs", pod_selection, *fixed_options, *options)

    def stop(self) -> None:
        if self._objects.find():
            with self._claim("stop", "`dspark stop` finishes the deletion"):
                self._delete_objects()
        else:
            self.record.refuse_during_change()  # a launch may be about to create them
            print(f"{self.folder.name} does not run in {self._kubectl.place}")
        self.record.mark_stopped()

    def _delete_objects(self) -> None:
        live = self._objects.find()
        if self._file:
            self.record.refuse_other_file(self._file, live)
        elif self.record.read()["state"] == "stopped":  # a bare `dspark stop` falls back on the last cluster that ran
            problem = f"{self.folder.name} has been launched again from elsewhere"
            raise UserError(f"{problem}: if you mean to stop that, give its file, as in `dspark stop FILE`")
        for name in self.record.expected_names(live):
            if not self._objects.can_find(name):
                print(f"leaving {name}, because you may not list its kind", flush=True)
        self._objects.delete(list(live))
        self._objects.delete_orphaned_pods()

    def abort_rollout(self) -> None:
        raise UserError("on Kubernetes a rollout ends with its command: press Ctrl-C there")

    def restart(self, role: str) -> None:
        """Replace the replicas of a service in turn, with the settings that they have. Raises UserError."""
        with self._claim("restart", "`dspark apply` finishes the change"):
            if self._file:
                self.record.refuse_other_file(self._file, self._objects.find())
            pods = self._objects.pods()
            rollout = KubernetesRollout(self._objects)
            for workload in sorted(_find_workloads(self._objects, role), key=lambda workload: workload.is_ready(pods)):
                print(f"restarting {workload.name}", flush=True)
                rollout.restart(workload.name)
        print(f"{role} is ready")

    def apply(self, cluster: ClusterSpec, dry_run: bool) -> None:
        if dry_run:
            _print_plan(self._plan(cluster))
            return
        with self._claim("apply", "`dspark apply` finishes the change"):
            _roll_out(self._objects, self.record, cluster, self._plan(cluster))
        pods = self._objects.pods()
        serving_services = {
            service_of(workload.body)
            for workload in workloads.among(self._objects.find().values())
            if any(replica.is_ready for replica in workload.replicas(pods))
        }
        replicas = {pod["metadata"]["name"]: kubernetes_status.describe_pod(pod) for pod in pods}
        verdict.require_service(cluster, serving_services, replicas)
        print(f"{cluster.name} matches {cluster.file}")

    def _plan(self, cluster: ClusterSpec) -> RolloutPlan:
        """Return the plan of a rollout, or raise UserError if the change allows none."""
        for key in ("context", "namespace"):
            launched_in = self._kubectl.option(f"--{key}")
            if getattr(cluster.kubernetes, key) not in ("", launched_in):
                raise UserError(f"{cluster.name} runs in the {key} {launched_in}: to move it, stop and launch it again")
        if not (live := self._objects.find()):
            remedy = f"start it with `dspark launch {cluster.file}`"
            raise UserError(f"no cluster named {cluster.name} runs in {self._kubectl.place}: {remedy}")
        self.record.refuse_other_file(cluster.file, live)
        plan = kubernetes_plan.make(self._objects, cluster, live)
        if plan.obstacles:
            remedy = "rename it so that it starts beside the old one, or let `dspark launch` replace all pods at once"
            raise UserError(f"{cluster.file}: {plan.obstacles[0]}: {remedy}")
        return plan

    @contextmanager
    def _claim(self, command: str, remedy: str) -> Iterator[None]:
        """Keep other commands from changing the cluster during the block. `remedy` says what to do after Ctrl-C."""
        with self.record.claimed(), self._objects.locked(command):
            try:
                yield
            except KeyboardInterrupt:
                print(f"interrupted: Kubernetes keeps what it has been given, and {remedy}", flush=True)
                raise


def _roll_out(objects: ClusterObjects, record: LocalRecord, cluster: ClusterSpec, plan: RolloutPlan) -> None:
    _print_plan(plan)
    _provide_generated_keys(objects, cluster)
    KubernetesRollout(objects).apply(plan)
    objects.write_annotations(plan.names, str(cluster.file))
    objects.delete(plan.removed)
    record.write(cluster, plan)


def _provide_generated_keys(objects: ClusterObjects, cluster: ClusterSpec) -> None:
    """Create the Secret of the generated keys if pods need it and it is missing, and say how to read the API key."""
    secret = manifests.new_generated_secret(cluster)
    try:
        if manifests.needs_generated_secret(cluster) and objects.create_if_missing(secret):
            print(f"created {name_of(secret)}, which outlives the cluster", flush=True)
    except UserError as error:
        if "forbidden" not in str(error).lower():
            raise
        remedy = f"pods wait until somebody has run: {manifests.describe_secret_creation(cluster)}"
        print(f"warning: you may not create {name_of(secret)}: unless it exists, {remedy}", flush=True)
    read_secret_command = shlex.join([*objects.kubectl.words, "get", name_of(secret)])
    read_key_command = f"{read_secret_command} -o jsonpath='{{.data.{generated_keys.API_KEY}}}' | base64 -d"
    for line in generated_keys.describe_access(cluster, read_key_command):
        print(line, flush=True)


def _print_plan(plan: RolloutPlan) -> None:
    print("\n".join(plan.describe()) or "nothing to change", flush=True)
    for warning in plan.warnings:
        print(f"warning: {warning}", flush=True)


def _await_ready(cluster_control: KubernetesControl, timeout_s: int) -> dict[str, Any]:
    """Print why pods fail until all are ready, and return the status. Ends the command if they never are."""
    deadline_s = time.monotonic() + timeout_s
    progress = RolloutProgress()
    printed_problems: set[str] = set()
    while not (status := cluster_control.status())["healthy"]:
        if status["state"] == "stopped":
            raise CommandFailedExit(f"{cluster_control.folder.name} has been stopped meanwhile")
        failures = [f"{name}: {pod['why']}" for name, pod in status["replicas"].items() if pod["why"]]
        for problem in (*status["refusals"], *failures):
            if problem not in printed_problems:
                print(problem, flush=True)
                printed_problems.add(problem)
        try:
            progress.check_refusals(status["refusals"], pods=[])
        except NotReadyError as error:
            remedy = f"Kubernetes keeps trying until `dspark stop {cluster_control.folder.name}`"
            raise CommandFailedExit(f"{error}\n{remedy}") from None
        if time.monotonic() > deadline_s:
            raise CommandFailedExit(f"not ready after {timeout_s} s: {status['why']}: see `dspark status`")
        time.sleep(POLL_S)
    return status


def _find_workloads(objects: ClusterObjects, service: str) -> list[workloads.Workload]:
    """Return the workloads of a group, a pool or the router. Raises UserError."""
    live_workloads = workloads.among(objects.find().values())
    if not live_workloads:
        raise UserError(f"{objects.cluster_name} does not run: see `dspark status`")
    services = dict.fromkeys(service_of(workload.body) for workload in live_workloads)
    if service not in services:
        raise UserError(f"no group or pool is named {service}: use {', '.join(services)}")
    return [workload for workload in live_workloads if service_of(workload.body) == service]
