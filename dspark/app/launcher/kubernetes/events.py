"""Finds out why Kubernetes refuses to create a workload's pods. No pod exists then that could say so."""

import re
from collections.abc import Iterable

from dspark.app.launcher.kubernetes.kubectl import Kubectl
from dspark.app.launcher.kubernetes.manifests import Object
from dspark.app.launcher.kubernetes.workloads import Workload
from dspark.errors import UserError

FAILED_CREATE = "FailedCreate"


def find_refusals(kubectl: Kubectl, running: Iterable[Workload], pods: list[Object]) -> list[str]:
    """Return a line for each workload that lacks a pod which its controller reports it cannot create."""
    events: list[Object] | None = None
    refusals = []
    for workload in running:
        if workload.kind == "Deployment":  # it repeats the events of its ReplicaSets in a condition
            conditions = workload.body.get("status", {}).get("conditions", ())
            reports = [condition for condition in conditions if condition.get("reason") == FAILED_CREATE]
        elif workload.lacks_pods(pods):  # events outlast their cause by an hour
            if events is None:
                events = _fetch_events(kubectl)
            reports = [event for event in events if _concerns(event, workload)]
        else:
            continue
        if reports:
            message = " ".join(reports[-1].get("message", "").split())
            refusals.append(f"{workload.name} cannot create a pod: {message}")
    return refusals


def _fetch_events(kubectl: Kubectl) -> list[Object]:
    """Return the namespace's FailedCreate events, the latest last. An account that may not list them gets none."""
    try:
        events = kubectl.get("events", f"--field-selector=reason={FAILED_CREATE}")
    except UserError as error:
        if "cannot list resource" not in str(error):
            raise
        return []
    return sorted(events.values(), key=_time_of)


def _concerns(event: Object, workload: Workload) -> bool:
    metadata = workload.body["metadata"]
    subject = event["involvedObject"]
    if subject.get("uid") == metadata["uid"]:
        return True
    if workload.kind != "LeaderWorkerSet" or subject.get("kind") != "StatefulSet":
        return False
    # Its pods come from a StatefulSet for the leaders, and a StatefulSet per replica for the other ranks.
    has_its_name = re.fullmatch(re.escape(metadata["name"]) + r"(-\d+)?", subject["name"]) is not None
    return has_its_name and _time_of(event) >= metadata["creationTimestamp"]


def _time_of(event: Object) -> str:
    return str(event.get("lastTimestamp") or event["metadata"]["creationTimestamp"])
