"""Turns the objects and pods of a cluster in Kubernetes into the fields of `dspark status`."""

from typing import Any

from dspark.app.launcher.cluster import ROUTER
from dspark.app.launcher.kubernetes import workloads
from dspark.app.launcher.kubernetes.events import find_refusals
from dspark.app.launcher.kubernetes.manifests import KubernetesObject, name_of
from dspark.app.launcher.kubernetes.objects import ClusterObjects


def describe(
    objects: ClusterObjects, live: dict[str, KubernetesObject], pods: list[KubernetesObject], expected: list[str]
) -> dict[str, Any]:
    """Return the status fields on a cluster's health.

    `live` has its existing objects by name, and `expected` names the objects that it should have.
    """
    live_workloads = workloads.among(live.values())
    # The counts come from Kubernetes and not from the file, because an autoscaler may have changed them.
    wanted_pods = sum(workload.replica_count * workload.pods_per_replica for workload in live_workloads)
    missing = [name for name in expected if name not in live and objects.can_find(name)]
    is_ready = bool(live_workloads) and not missing and all(workload.is_ready(pods) for workload in live_workloads)
    creation_errors = find_refusals(objects.kubectl, live_workloads, pods)
    reasons = [f"{sum(map(workloads.is_ready, pods))} of {wanted_pods} pods ready", *creation_errors]
    if missing:
        reasons.append(f"`dspark apply` restores the missing {', '.join(missing)}")
    return {
        "state": "running" if is_ready else "not ready",
        "why": "; ".join(reasons),
        "endpoint": _find_endpoint_url(objects.cluster_name, live),
        "objects": list(dict.fromkeys([*expected, *live])),
        "refusals": creation_errors,
    }


def describe_pod(pod: KubernetesObject) -> dict[str, Any]:
    pod_state, why = workloads.pod_state(pod)
    images = [container["image"] for container in pod["spec"].get("containers", ()) if container["name"] == "dspark"]
    release = images[0].rpartition("/")[2] if images else None  # only the image's name and tag tell it from outside
    role = {"host": pod["spec"].get("nodeName", "-"), "pid": None, "release": release}
    return {
        "state": pod_state,
        "why": why,
        "restarts": workloads.restart_count(pod),
        "address": pod["status"].get("podIP", ""),
        "engine": {},
        "roles": {pod["metadata"]["name"]: role},
    }


def _find_endpoint_url(cluster_name: str, live: dict[str, KubernetesObject]) -> str:
    """Return the URL of the router, or else of the only group of model servers, or "" if there are several."""
    all_services = [existing for existing in live.values() if existing["kind"] == "Service"]
    services = [service for service in all_services if service["spec"]["clusterIP"] != "None"]  # not headless
    candidates = [service for service in services if name_of(service) == f"Service/{cluster_name}-{ROUTER}"] or services
    if len(candidates) != 1:
        return ""
    metadata = candidates[0]["metadata"]
    port = candidates[0]["spec"]["ports"][0]
    scheme = "https" if port.get("appProtocol") == "https" else "http"
    return f"{scheme}://{metadata['name']}.{metadata['namespace']}.svc:{port['port']}"
