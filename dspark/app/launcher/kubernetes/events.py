"""Finds out from events why Kubernetes refuses to create a workload's pods, since no pod exists that could say so.

A *workload* is an object that owns pods: a StatefulSet, a LeaderWorkerSet or a Deployment.
"""

import re
from collections.abc import Iterable

from dspark.app.launcher.kubernetes.kubectl import Kubectl
from dspark.app.launcher.kubernetes.manifests import KubernetesObject
from dspark.app.launcher.kubernetes.workloads import Workload
from dspark.errors import UserError

FAILED_CREATE = "FailedCreate"


def find_refusals(kubectl: Kubectl, running: Iterable[Workload], pods: list[KubernetesObject]) -> list[str]:
    """Return a message for each workload whose controller reports that it cannot create a missing pod."""
    events: list[KubernetesObject] | None = None
    refusals = []
    for workload in running:
        if workload.kind == "Deployment":  # it repeats the events of its ReplicaSets in a condition
            conditions = workload.body.get("status", {}).get("conditions", ())
            reports = [condition for condition in conditions if condition.get("reason") == FAILED_CREATE]
        elif workload.lacks_pods(pods):  # events are kept for an hour, so they count only while a pod is missing
            if events is None:
                events = _fetch_events(kubectl)
            reports = [event for event in events if _is_about(event, workload)]
        else:
            continue
        if reports:
            message = " ".join(reports[-1].get("message", "").split())
            refusals.append(f"{workload.name} cannot create a pod: {message}")
    return refusals


def _fetch_events(kubectl: Kubectl) -> list[KubernetesObject]:
    """Return the namespace's FailedCreate events, the latest last. An account that may not list them gets none."""
    try:
        events = kubectl.get("events", f"--field-selector=reason={FAILED_CREATE}")
    except UserError as error:
        if "cannot list resource" not in str(error):
            raise
        return []
    return sorted(events.values(), key=_read_timestamp)


def _is_about(event: KubernetesObject, workload: Workload) -> bool:
    metadata = workload.body["metadata"]
    subject = event["involvedObject"]
    if subject.get("uid") == metadata["uid"]:
        return True
    if workload.kind != "LeaderWorkerSet" or subject.get("kind") != "StatefulSet":
        return False
    # A LeaderWorkerSet's pods come from a StatefulSet for the leaders, and one per replica for the other ranks.
    has_its_name = re.fullmatch(re.escape(metadata["name"]) + r"(-\d+)?", subject["name"]) is not None
    return has_its_name and _read_timestamp(event) >= metadata["creationTimestamp"]


def _read_timestamp(event: KubernetesObject) -> str:
    return str(event.get("lastTimestamp") or event["metadata"]["creationTimestamp"])
