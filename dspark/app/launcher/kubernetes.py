"""The launcher's verbs as calls of kubectl. Kubernetes supervises, so nothing of the launcher keeps running."""

from __future__ import annotations

import json
import time
from typing import Any

from dspark.app.launcher import manifests, starting, state, tools
from dspark.app.launcher.cluster import Cluster
from dspark.app.launcher.control import Control
from dspark.errors import UserError

POLL_S = 2.0


def _client(cluster: Cluster) -> list[str]:
    # Pinned, so that a later `stop` cannot hit the cluster that the user has switched to meanwhile.
    context = cluster.kubernetes.context or tools.run("kubectl", "config", "current-context").strip()
    return ["kubectl", "--context", context, "--namespace", cluster.kubernetes.namespace]


def check(cluster: Cluster) -> None:
    """The API server accepts every object, and what they mount exists. Raises UserError."""
    client = _client(cluster)
    settings = cluster.kubernetes
    text = manifests.text(cluster)
    for line in manifests.advice(cluster):
        print(line, flush=True)
    try:
        tools.run(*client, "apply", "--dry-run=server", "--filename=-", stdin=text)
    except UserError as error:
        hint = "\nor use `kubernetes: {kind: StatefulSet}`" if "no matches for kind" in str(error) else ""
        raise UserError(f"{error}{hint}") from None
    if "secretName:" in text:
        tools.run(*client, "get", "secret", settings.secret or cluster.name, "--output=name")
    if settings.models_claim:
        tools.run(*client, "get", "persistentvolumeclaim", settings.models_claim, "--output=name")


def launch(cluster: Cluster, detach: bool) -> int:
    """Apply the manifests, also over those of an earlier launch, and wait for the pods unless detached."""
    check(cluster)
    folder = state.Folder(cluster.name)
    client = _client(cluster)
    control = KubernetesControl(folder)
    before = folder.record()
    again = control.is_alive()
    if again and before.get("kubectl") != client:
        raise folder.runs_already()
    names = [f"{one['kind']}/{one['metadata']['name']}" for one in manifests.objects(cluster)]
    with folder.claim():
        if gone := again and [name for name in before["objects"] if name not in names]:
            tools.run(*client, "delete", "--ignore-not-found", *gone, show=True)
        starting.begin_record(manifests.in_pods(cluster), folder, kubectl=client, objects=names)
        tools.run(*client, "apply", "--filename=-", stdin=manifests.text(cluster), show=True)
    if detach:
        return 0
    print(f"waiting for the pods; Ctrl-C ends only the wait, `dspark stop {cluster.name}` removes them", flush=True)
    until = time.monotonic() + cluster.deadlines.load_s
    while not control.status()["healthy"]:
        if time.monotonic() > until:
            raise SystemExit(f"dspark: not ready after {cluster.deadlines.load_s} s: see `dspark status`")
        time.sleep(POLL_S)
    print("ready:", *(name for name in names if name.endswith("-api")))
    return 0


class KubernetesControl(Control):
    def _kubectl(self, *words: str, show: bool = True) -> str:
        return tools.run(*self.folder.record()["kubectl"], *words, show=show)

    def _selector(self, service: str | None = None) -> str:
        services = dict.fromkeys(names[1] for names in self.folder.record()["roles"].values())
        if service and service not in services:
            raise UserError(f"no group or pool is named {service}: use {', '.join(services)}")
        selector = f"--selector={manifests.MANAGED_BY}=dspark,{manifests.INSTANCE}={self.folder.name}"
        return f"{selector},{manifests.COMPONENT}={service}" if service else selector

    def status(self) -> dict[str, Any]:
        record = self.folder.record()
        pods = json.loads(self._kubectl("get", "pods", self._selector(), "--output=json", show=False))["items"]
        replicas = {pod["metadata"]["name"]: _pod_status(pod) for pod in pods}
        ready = sum(one["state"] == "running" for one in replicas.values())
        wanted = len(record["roles"])
        if record["state"] != "stopped":
            record |= {"state": "running" if ready >= wanted else "not ready", "why": f"{ready} of {wanted} pods ready"}
        return record | {"replicas": replicas, "healthy": record["state"] == "running"}

    def logs(self, role: str | None, follow: bool, last: int | None, previous: bool) -> None:
        which = role if role and role in self.status()["replicas"] else self._selector(role)
        options = [f"--tail={-1 if last is None else last}"]
        if follow:
            options.append("--follow")
        if previous:
            options.append("--previous")
        self._kubectl("logs", which, "--container=dspark", "--prefix", "--max-log-requests=1024", *options)

    def stop(self) -> None:
        self._kubectl("delete", "--ignore-not-found", *self.folder.record()["objects"])
        self._kubectl("delete", "pods", self._selector())  # returns when they are gone
        self.folder.update(state="stopped")

    def restart(self, role: str) -> None:
        """Restart a service by changing its pod template, which Kubernetes then rolls out."""
        launched = self.folder.record()["objects"]
        kinds = ",".join({name.partition("/")[0] for name in launched if "Set/" in name})
        stamp = {"metadata": {"annotations": {"kubectl.kubernetes.io/restartedAt": time.strftime("%FT%T%z")}}}
        for one in json.loads(self._kubectl("get", kinds, self._selector(role), "--output=json", show=False))["items"]:
            name = f"{one['kind']}/{one['metadata']['name']}"
            in_sets = one["kind"] == "StatefulSet"
            spec = {"template": stamp} if in_sets else {"leaderWorkerTemplate": {"leaderTemplate": stamp}}
            if name in launched:
                self._kubectl("patch", name, "--type=merge", "--patch", json.dumps({"spec": spec}))


def _pod_status(pod: dict[str, Any]) -> dict[str, Any]:
    status = pod["status"]
    container = (status.get("containerStatuses") or [{}])[0]
    waiting = container.get("state", {}).get("waiting", {})
    return {
        "state": "running" if container.get("ready") else waiting.get("reason", "not ready"),
        "why": waiting.get("message", ""),
        "restarts": container.get("restartCount", 0),
        "address": status.get("podIP", ""),
        "engine": {},
        "roles": {pod["metadata"]["name"]: {"host": pod["spec"].get("nodeName", "-"), "pid": None}},
    }
