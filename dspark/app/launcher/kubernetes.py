"""The launcher's verbs as calls of kubectl. Kubernetes supervises, so nothing of the launcher keeps running.

Kubernetes also knows what a cluster consists of. The record in the user's home only remembers where it runs, so that
commands need not be given its file.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from dspark.app.launcher import control, kubernetes_location, kubernetes_plan, manifests, starting, state, workloads
from dspark.app.launcher.cluster import ROUTER, Cluster
from dspark.app.launcher.control import Control
from dspark.app.launcher.kubectl import Kubectl, selector
from dspark.app.launcher.kubernetes_events import find_refusals
from dspark.app.launcher.kubernetes_objects import FILE_NOTE, OBJECTS_NOTE, ClusterObjects, read_note
from dspark.app.launcher.kubernetes_plan import Plan
from dspark.app.launcher.kubernetes_rollout import POLL_S, NotReadyError, Progress, Rollout
from dspark.app.launcher.manifests import Object, name_of, service_of
from dspark.errors import UserError


def check(cluster: Cluster) -> None:
    """Check that the API server accepts every object, and that what they mount exists. Raises UserError."""
    objects = ClusterObjects(Kubectl.for_settings(cluster.kubernetes), cluster.name)
    kubernetes_plan.make(objects, cluster, objects.find())


def launch(cluster: Cluster, detach: bool) -> int:
    """Apply the manifests, and wait for the pods unless detached.

    If the cluster runs already, whoever has launched it, this is a rollout, unless the change allows none.
    """
    folder = state.Folder(cluster.name)
    launched = KubernetesControl(folder, Kubectl.for_settings(cluster.kubernetes))
    if launched.has_local_namesake() and folder.record().get("backend") == "kubernetes":
        with suppress(UserError):
            KubernetesControl(folder).status()  # it corrects the record if another operator has stopped that one
    if launched.has_local_namesake():
        raise folder.runs_already()
    plan = launched.launch(cluster)
    if detach:
        return 0
    print(f"waiting for the pods; Ctrl-C ends only the wait, `dspark stop {cluster.name}` removes them", flush=True)
    status = launched.await_ready(cluster.deadlines.load_s)
    addresses = [status["endpoint"]] if cluster.router else []
    routed = cluster.router.routes_to if cluster.router else ()
    unrouted = [name_of(one) for one in plan.manifests if service_of(one) not in routed]
    print("ready:", *addresses, *(name for name in unrouted if name.endswith("-api")))
    return 0


def control_for_file(file: Path) -> KubernetesControl | None:
    """Return the control of the cluster that a file places in Kubernetes, wherever it was launched from.

    Return None for any other file, and if what runs from this file has another name or backend than it gives now.
    """
    location = kubernetes_location.read(file)
    if location is None:
        return None
    with suppress(control.NoClusterError):
        from_file = control.find(str(file))
        is_same_cluster = from_file.name == location.name and from_file.record()["backend"] == "kubernetes"
        if not is_same_cluster and Control(from_file).is_alive():
            return None
    folder = state.Folder(location.name)
    record = folder.record()
    recorded = Kubectl(record["kubectl"]) if "kubectl" in record and Control(folder).is_alive() else None
    if recorded and location.is_reached_by(recorded):
        return KubernetesControl(folder, recorded, file)
    kubectl = Kubectl.for_settings(location.settings)
    if recorded and _is_same_file(file, record["file"]) and not ClusterObjects(kubectl, location.name).find():
        kubectl = recorded  # the file's namespace or context has been edited since the launch
    return KubernetesControl(folder, kubectl, file)


class KubernetesControl(Control):
    """Controls a cluster through `kubectl`, by default in the context and namespace of its record.

    `file` is the cluster file by which the user has named it, if any.
    """

    def __init__(self, folder: state.Folder, kubectl: Kubectl | None = None, file: Path | None = None) -> None:
        super().__init__(folder)
        self._kubectl = kubectl or Kubectl(folder.record()["kubectl"])
        self._objects = ClusterObjects(self._kubectl, folder.name)
        self._file = file
        self._holds_folder = False

    def has_local_namesake(self) -> bool:
        """Return whether the folder of this name belongs to a running cluster in another place."""
        if self._record() or self.folder.record().get("state", "stopped") in control.ENDED:
            return False
        return Control(self.folder).is_alive()

    def launch(self, cluster: Cluster) -> Plan:
        """Create or change the objects, and return the plan. Raises UserError."""
        with self._claim("launch", "`dspark apply` finishes the change"):
            live = self._objects.find()
            if read_note(live, FILE_NOTE) and self._record().get("state", "stopped") == "stopped":
                self._refuse_other_file(cluster.file, live)
            plan = kubernetes_plan.make(self._objects, cluster, live)
            if workloads.among(live.values()) and not plan.obstacles:
                self._roll_out_plan(cluster, plan)
                return plan
            if plan.obstacles:
                print(f"changing all objects at once, because {'; '.join(plan.obstacles)}", flush=True)
            self._write_record(cluster, plan)
            self._objects.delete(plan.removed)
            self._objects.apply(plan.manifests)
            self._objects.write_notes(plan.names, str(cluster.file))
            print("\n".join(f"applied {name}" for name in plan.names), flush=True)
        return plan

    def await_ready(self, timeout_s: int) -> dict[str, Any]:
        """Print why pods fail until all are ready, and return the status. Ends the command if they never are."""
        until = time.monotonic() + timeout_s
        progress = Progress()
        printed: set[str] = set()
        while not (status := self.status())["healthy"]:
            if status["state"] == "stopped":
                raise SystemExit(f"dspark: {self.folder.name} has been stopped meanwhile")
            failures = [f"{name}: {pod['why']}" for name, pod in status["replicas"].items() if pod["why"]]
            for problem in (*status["refusals"], *failures):
                if problem not in printed:
                    print(problem, flush=True)
                    printed.add(problem)
            try:
                progress.check_refusals(status["refusals"], pods=[])
            except NotReadyError as error:
                remedy = f"Kubernetes keeps trying until `dspark stop {self.folder.name}`"
                raise SystemExit(f"dspark: {error}\n{remedy}") from None
            if time.monotonic() > until:
                raise SystemExit(f"dspark: not ready after {timeout_s} s: {status['why']}: see `dspark status`")
            time.sleep(POLL_S)
        return status

    def status(self) -> dict[str, Any]:
        live = self._objects.find()
        pods = self._objects.pods()
        facts = self._record() | {"name": self.folder.name, "backend": "kubernetes", "kubectl": self._kubectl.words}
        if live:
            facts |= self._describe(live, pods)
        else:
            facts["state"] = "stopped"
            if not self._record():
                facts["why"] = f"it has no objects in {self._place}"
            elif not state.is_locked(self.folder.lock_file):  # else a launch is about to create them
                self._mark_stopped()
        replicas = {pod["metadata"]["name"]: _pod_status(pod) for pod in pods}
        return facts | {"replicas": replicas, "healthy": facts["state"] == "running"}

    def _describe(self, live: dict[str, Object], pods: list[Object]) -> dict[str, Any]:
        """Return the fields of the status that say how a cluster with these objects is doing."""
        running = workloads.among(live.values())
        # The counts come from Kubernetes and not from the file, because an autoscaler may have changed them.
        wanted_pods = sum(workload.replica_count * workload.pods_per_replica for workload in running)
        expected = self._expected_names(live)
        missing = [name for name in expected if name not in live and self._objects.can_find(name)]
        is_ready = bool(running) and not missing and all(workload.is_ready(pods) for workload in running)
        refusals = find_refusals(self._kubectl, running, pods)
        reasons = [f"{sum(map(workloads.is_ready, pods))} of {wanted_pods} pods ready", *refusals]
        if missing:
            reasons.append(f"`dspark apply` restores the missing {', '.join(missing)}")
        return {
            "state": "running" if is_ready else "not ready",
            "why": "; ".join(reasons),
            "endpoint": self._endpoint(live),
            "objects": list(dict.fromkeys([*expected, *live])),
            "refusals": refusals,
        }

    def _expected_names(self, live: dict[str, Object]) -> list[str]:
        """Return the names of the objects that were last applied. Earlier releases noted them only in the record."""
        note = read_note(live, OBJECTS_NOTE)
        return note.split() if note else list(self._record().get("objects", ()))

    def _endpoint(self, live: dict[str, Object]) -> str:
        """Return the URL of the router, or else of the only group. Several groups without a router have none."""
        services = [one for one in live.values() if one["kind"] == "Service" and one["spec"]["clusterIP"] != "None"]
        candidates = [one for one in services if name_of(one) == f"Service/{self.folder.name}-{ROUTER}"] or services
        if len(candidates) != 1:
            return ""
        metadata = candidates[0]["metadata"]
        return f"http://{metadata['name']}.{metadata['namespace']}.svc:{candidates[0]['spec']['ports'][0]['port']}"

    def logs(self, role: str | None, follow: bool, last: int | None, previous: bool) -> None:
        which = selector(self.folder.name)
        if role and any(pod["metadata"]["name"] == role for pod in self._objects.pods()):
            which = role
        elif role:
            self._find_workloads(role)  # refuses an unknown name
            which += f",{manifests.COMPONENT}={role}"
        options = [f"--tail={-1 if last is None else last}"]
        if follow:
            options.append("--follow")
        if previous:
            options.append("--previous")
        self._kubectl.stream("logs", which, "--container=dspark", "--prefix", "--max-log-requests=1024", *options)

    def stop(self) -> None:
        if self._objects.find():
            with self._claim("stop", "`dspark stop` finishes the deletion"):
                self._delete_objects()
        else:
            self._refuse_during_local_change()  # a launch may be about to create them
            print(f"{self.folder.name} does not run in {self._place}")
        self._mark_stopped()

    def _delete_objects(self) -> None:
        live = self._objects.find()
        if self._file:
            self._refuse_other_file(self._file, live)
        elif self._record()["state"] == "stopped":  # a bare `dspark stop` falls back on the last cluster that ran
            problem = f"{self.folder.name} has been launched again from elsewhere"
            raise UserError(f"{problem}: if you mean to stop that, give its file, as in `dspark stop FILE`")
        for name in self._expected_names(live):
            if not self._objects.can_find(name):
                print(f"leaving {name}, because you may not list its kind", flush=True)
        self._objects.delete(list(live))
        self._objects.delete_orphaned_pods()

    def restart(self, role: str) -> None:
        """Replace the replicas of a service one at a time, with the settings that they have. Raises UserError."""
        with self._claim("restart", "`dspark apply` finishes the change"):
            if self._file:
                self._refuse_other_file(self._file, self._objects.find())
            pods = self._objects.pods()
            rollout = Rollout(self._objects)
            for workload in sorted(self._find_workloads(role), key=lambda workload: workload.is_ready(pods)):
                print(f"restarting {workload.name}", flush=True)
                rollout.restart(workload.name)
        print(f"{role} is ready")

    def apply(self, cluster: Cluster, dry_run: bool) -> None:
        if dry_run:
            _print_plan(self._plan(cluster))
            return
        with self._claim("apply", "`dspark apply` finishes the change"):
            self._roll_out_plan(cluster, self._plan(cluster))
        print(f"{cluster.name} matches {cluster.file}")

    def _plan(self, cluster: Cluster) -> Plan:
        """Return the plan of a rollout, or raise UserError if the change allows none."""
        for key in ("context", "namespace"):
            launched_in = self._kubectl.option(f"--{key}")
            if getattr(cluster.kubernetes, key) not in ("", launched_in):
                raise UserError(f"{cluster.name} runs in the {key} {launched_in}: to move it, stop and launch it again")
        if not (live := self._objects.find()):
            remedy = f"start it with `dspark launch {cluster.file}`"
            raise UserError(f"no cluster named {cluster.name} runs in {self._place}: {remedy}")
        self._refuse_other_file(cluster.file, live)
        plan = kubernetes_plan.make(self._objects, cluster, live)
        if plan.obstacles:
            remedy = "rename it so that it starts beside the old one, or let `dspark launch` replace all pods at once"
            raise UserError(f"{cluster.file}: {plan.obstacles[0]}: {remedy}")
        return plan

    def _roll_out_plan(self, cluster: Cluster, plan: Plan) -> None:
        _print_plan(plan)
        Rollout(self._objects).apply(plan)
        self._objects.write_notes(plan.names, str(cluster.file))
        self._objects.delete(plan.removed)
        self._write_record(cluster, plan)

    def _refuse_other_file(self, file: Path, live: dict[str, Object]) -> None:
        """Refuse a file without a `name` that the cluster did not come from. Many files are called cluster.yaml."""
        record = self._record()
        origins = [read_note(live, FILE_NOTE), record.get("file") if record.get("state") != "stopped" else None]
        known = [origin for origin in origins if origin]
        if kubernetes_location.has_name(file) or any(_is_same_file(file, origin) for origin in known):
            return
        name = self.folder.name
        origin = known[0] if known else "another home"
        raise UserError(f"{name} was launched from {origin}: if {file} means that cluster, add `name: {name}`")

    def _find_workloads(self, service: str) -> list[workloads.Workload]:
        """Return the workloads of a group, a pool or the router. Raises UserError."""
        running = workloads.among(self._objects.find().values())
        if not running:
            raise UserError(f"{self.folder.name} does not run: see `dspark status`")
        services = dict.fromkeys(service_of(workload.body) for workload in running)
        if service not in services:
            raise UserError(f"no group or pool is named {service}: use {', '.join(services)}")
        return [workload for workload in running if service_of(workload.body) == service]

    @property
    def _place(self) -> str:
        return f"the namespace {self._kubectl.option('--namespace')} of {self._kubectl.option('--context')}"

    def _record(self) -> dict[str, Any]:
        """Return the local record if it is about this cluster, or else nothing."""
        record = self.folder.record()
        return record if record.get("kubectl") == self._kubectl.words else {}

    def _write_record(self, cluster: Cluster, plan: Plan) -> None:
        if self._holds_folder:
            in_pods = manifests.in_pods(cluster)
            starting.begin_record(in_pods, self.folder, kubectl=self._kubectl.words, objects=plan.names)

    def _mark_stopped(self) -> None:
        if self._record().get("state", "stopped") != "stopped":
            self.folder.update(state="stopped")

    @contextmanager
    def _claim(self, command: str, remedy: str) -> Iterator[None]:
        """Keep other commands from changing the cluster during the block. `remedy` says what to do after Ctrl-C."""
        with ExitStack() as locks:
            # The local lock also stops earlier releases, and accounts that may not use Leases.
            self._holds_folder = not self.has_local_namesake()
            if self._holds_folder:
                self._refuse_during_local_change()
                locks.enter_context(self.folder.claim())
            locks.enter_context(self._objects.locked(command))
            try:
                yield
            except KeyboardInterrupt:
                print(f"interrupted: Kubernetes keeps what it has been given, and {remedy}", flush=True)
                raise

    def _refuse_during_local_change(self) -> None:
        if state.is_locked(self.folder.lock_file) and not self.has_local_namesake():
            raise UserError(f"another command is changing {self.folder.name}: wait for it, or end it with Ctrl-C")


def _print_plan(plan: Plan) -> None:
    print("\n".join(plan.describe()) or "nothing to change", flush=True)


def _is_same_file(file: Path, recorded_path: str) -> bool:
    return file.resolve() == Path(recorded_path).resolve()


def _pod_status(pod: Object) -> dict[str, Any]:
    pod_state, why = workloads.pod_state(pod)
    return {
        "state": pod_state,
        "why": why,
        "restarts": workloads.restart_count(pod),
        "address": pod["status"].get("podIP", ""),
        "engine": {},
        "roles": {pod["metadata"]["name"]: {"host": pod["spec"].get("nodeName", "-"), "pid": None}},
    }
