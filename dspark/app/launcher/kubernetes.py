"""The launcher's verbs as calls of kubectl. Kubernetes supervises, so nothing of the launcher keeps running."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from dspark.app.launcher import kubernetes_plan, manifests, starting, state, workloads
from dspark.app.launcher.cluster import ROUTER, Cluster
from dspark.app.launcher.control import Control
from dspark.app.launcher.kubectl import Kubectl, selector
from dspark.app.launcher.kubernetes_plan import Plan
from dspark.app.launcher.kubernetes_rollout import POLL_S, Rollout
from dspark.app.launcher.manifests import Object, name_of, service_of
from dspark.errors import UserError


def check(cluster: Cluster) -> None:
    """Check that the API server accepts every object, and that what they mount exists. Raises UserError."""
    kubernetes_plan.make(Kubectl.for_settings(cluster.kubernetes), cluster, launched=())


def launch(cluster: Cluster, detach: bool) -> int:
    """Apply the manifests, and wait for the pods unless detached.

    Over an earlier launch this is a rollout, unless the command must not wait or the change allows none.
    """
    folder = state.Folder(cluster.name)
    kubectl = Kubectl.for_settings(cluster.kubernetes)
    control = KubernetesControl(folder)
    is_running = control.is_alive()
    if is_running and folder.record().get("kubectl") != kubectl.words:
        raise folder.runs_already()
    with _claim(folder):
        plan = kubernetes_plan.make(kubectl, cluster, folder.record()["objects"] if is_running else ())
        if is_running and not detach and not plan.obstacles:
            _roll_out(kubectl, folder, cluster, plan)
        else:
            if is_running:
                reason = "; ".join(plan.obstacles) or "--detach does not wait for a rollout, as `dspark apply` does"
                print(f"changing all objects at once, because {reason}", flush=True)
            _apply_at_once(kubectl, folder, cluster, plan)
    if detach:
        return 0
    print(f"waiting for the pods; Ctrl-C ends only the wait, `dspark stop {cluster.name}` removes them", flush=True)
    until = time.monotonic() + cluster.deadlines.load_s
    while not (status := control.status())["healthy"]:
        if time.monotonic() > until:
            raise SystemExit(f"dspark: not ready after {cluster.deadlines.load_s} s: see `dspark status`")
        time.sleep(POLL_S)
    addresses = [status["endpoint"]] if cluster.router else []
    routed = cluster.router.routes_to if cluster.router else ()
    unrouted = [name_of(one) for one in plan.manifests if service_of(one) not in routed]
    print("ready:", *addresses, *(name for name in unrouted if name.endswith("-api")))
    return 0


def _apply_at_once(kubectl: Kubectl, folder: state.Folder, cluster: Cluster, plan: Plan) -> None:
    if plan.removed:
        kubectl.run("delete", "--ignore-not-found", *plan.removed, show=True)
    _write_record(kubectl, folder, cluster, plan)
    for name in kubectl.apply(plan.manifests):
        print(f"applied {name}", flush=True)


def _roll_out(kubectl: Kubectl, folder: state.Folder, cluster: Cluster, plan: Plan) -> None:
    _print_plan(plan)
    Rollout(kubectl, folder).apply(plan)
    _write_record(kubectl, folder, cluster, plan)


def _print_plan(plan: Plan) -> None:
    print("\n".join(plan.describe()) or "nothing to change", flush=True)


def _write_record(kubectl: Kubectl, folder: state.Folder, cluster: Cluster, plan: Plan) -> None:
    names = list(map(name_of, plan.manifests))
    starting.begin_record(manifests.in_pods(cluster), folder, kubectl=kubectl.words, objects=names)


@contextmanager
def _claim(folder: state.Folder) -> Iterator[None]:
    """Keep other commands from changing the cluster during the block."""
    _refuse_during_rollout(folder)
    with folder.claim():
        try:
            yield
        except KeyboardInterrupt:
            print("interrupted: the pods keep running, and `dspark apply` finishes the change", flush=True)
            raise


def _refuse_during_rollout(folder: state.Folder) -> None:
    if state.is_locked(folder.lock_file):
        raise UserError(f"another command is changing {folder.name}: wait for it, or end it with Ctrl-C")


class KubernetesControl(Control):
    """Controls a cluster in the context and namespace of its launch."""

    @property
    def _kubectl(self) -> Kubectl:
        return Kubectl(self.folder.record()["kubectl"])

    def _fetch_objects(self) -> dict[str, Object]:
        return self._kubectl.get(*self.folder.record()["objects"])

    def _find_workloads(self, service: str) -> list[workloads.Workload]:
        """Return the workloads of a group, a pool or the router. Raises UserError."""
        running = workloads.among(self._fetch_objects().values())
        if not running:
            raise UserError(f"{self.folder.name} does not run: see `dspark status`")
        services = dict.fromkeys(service_of(workload.body) for workload in running)
        if service not in services:
            raise UserError(f"no group or pool is named {service}: use {', '.join(services)}")
        return [workload for workload in running if service_of(workload.body) == service]

    def status(self) -> dict[str, Any]:
        record = self.folder.record()
        pods = self._kubectl.pods(self.folder.name)
        if record["state"] != "stopped":
            live = self._fetch_objects()
            running = workloads.among(live.values())
            # The counts come from Kubernetes and not from the file, because an autoscaler may have changed them.
            wanted_pods = sum(workload.replica_count * workload.pods_per_replica for workload in running)
            missing = [name for name in record["objects"] if name not in live]
            is_ready = not missing and all(workload.is_ready(pods) for workload in running)
            why = f"{sum(map(workloads.is_ready, pods))} of {wanted_pods} pods ready"
            if missing:
                why += f"; `dspark apply` restores the missing {', '.join(missing)}"
            record |= {"state": "running" if is_ready else "not ready", "why": why, "endpoint": self._endpoint(live)}
        replicas = {pod["metadata"]["name"]: _pod_status(pod) for pod in pods}
        return record | {"replicas": replicas, "healthy": record["state"] == "running"}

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
        if role and any(pod["metadata"]["name"] == role for pod in self._kubectl.pods(self.folder.name)):
            which = role
        elif role:
            self._find_workloads(role)  # refuses an unknown name
            which += f",{manifests.COMPONENT}={role}"
        options = [f"--tail={-1 if last is None else last}"]
        if follow:
            options.append("--follow")
        if previous:
            options.append("--previous")
        self._kubectl.run(
            "logs", which, "--container=dspark", "--prefix", "--max-log-requests=1024", *options, show=True
        )

    def stop(self) -> None:
        _refuse_during_rollout(self.folder)  # it would create objects again
        self._kubectl.run("delete", "--ignore-not-found", *self.folder.record()["objects"], show=True)
        # This returns when they are gone.
        self._kubectl.run("delete", "pods", "--ignore-not-found", selector(self.folder.name), show=True)
        self.folder.update(state="stopped")

    def restart(self, role: str) -> None:
        """Replace the replicas of a service one at a time, with the settings that they have. Raises UserError."""
        with _claim(self.folder):
            pods = self._kubectl.pods(self.folder.name)
            rollout = Rollout(self._kubectl, self.folder)
            for workload in sorted(self._find_workloads(role), key=lambda workload: workload.is_ready(pods)):
                print(f"restarting {workload.name}", flush=True)
                rollout.restart(workload.name)
        print(f"{role} is ready")

    def apply(self, cluster: Cluster, dry_run: bool) -> None:
        if dry_run:
            _print_plan(self._plan(cluster))
            return
        with _claim(self.folder):
            _roll_out(self._kubectl, self.folder, cluster, self._plan(cluster))
        print(f"{cluster.name} matches {cluster.file}")

    def _plan(self, cluster: Cluster) -> Plan:
        """Return the plan of a rollout, or raise UserError if the change allows none."""
        for key in ("context", "namespace"):
            launched_in = self._kubectl.option(f"--{key}")
            if getattr(cluster.kubernetes, key) not in ("", launched_in):
                raise UserError(f"{cluster.name} runs in the {key} {launched_in}: to move it, stop and launch it again")
        plan = kubernetes_plan.make(self._kubectl, cluster, self.folder.record()["objects"])
        if plan.obstacles:
            remedy = "rename it so that it starts beside the old one, or let `dspark launch` replace all pods at once"
            raise UserError(f"{cluster.file}: {plan.obstacles[0]}: {remedy}")
        return plan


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
