"""Compares a cluster file with the objects in Kubernetes, and plans the changes. Nothing here changes an object.

The comparison uses a server-side dry run. So defaults do not count as differences, while edits by hand do.

A *workload* is an object that owns pods. Changing its *stamp*, a timestamp in its pod template, replaces those pods. A
replica's *offer* is its model names, target and API keys.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from dspark.app.launcher import offers
from dspark.app.launcher.cluster import ROUTER, WORKER, ClusterSpec
from dspark.app.launcher.kubernetes import manifests, workloads
from dspark.app.launcher.kubernetes.kubectl import Kubectl
from dspark.app.launcher.kubernetes.manifests import KubernetesObject, name_of, service_of
from dspark.app.launcher.kubernetes.objects import ClusterObjects, foreign_error, is_owned
from dspark.app.launcher.kubernetes.workloads import Workload
from dspark.errors import UserError

_LEADER_WORKER_SET_NAME = "leaderworkerset.sigs.k8s.io/name"
"""The label on whatever the controller of a LeaderWorkerSet makes for it."""


@dataclass(frozen=True, slots=True)
class ObjectChange:
    """The change of an object from `before`, which is None for a new object, to `manifest`.

    `descriptions` has the lines that the user is shown, and is empty if nothing changes.
    """

    manifest: KubernetesObject
    before: KubernetesObject | None
    descriptions: list[str]
    replaces_pods: bool = False
    adds_replicas: bool = False
    is_autoscaled: bool = False

    @property
    def name(self) -> str:
        return name_of(self.manifest)

    @property
    def is_workload(self) -> bool:
        return self.manifest["kind"] in workloads.KINDS


@dataclass(slots=True)
class RolloutPlan:
    """The changes that turn the running objects into `manifests`."""

    manifests: list[KubernetesObject]
    removed: list[str]  # the names of the objects to delete after all steps
    obstacles: list[str]  # the changes that cannot be made replica by replica
    steps_by_service: list[list[ObjectChange]] = field(default_factory=list)  # in the order of the rollout
    warnings: list[str] = field(default_factory=list)  # what clients will notice during the rollout

    @property
    def names(self) -> list[str]:
        return list(map(name_of, self.manifests))

    def describe(self) -> list[str]:
        """Return a line for each change."""
        lines = [line for steps in self.steps_by_service for step in steps for line in step.descriptions]
        return [*lines, *(f"remove {name}" for name in self.removed)]


def make(objects: ClusterObjects, cluster: ClusterSpec, live: dict[str, KubernetesObject]) -> RolloutPlan:
    """Return the plan from the cluster's `live` objects to `cluster`, and print any warnings.

    Raises UserError unless every name is free or belongs to the cluster, the API server accepts every object, and what
    they mount exists.
    """
    kubectl = objects.kubectl
    wanted_manifests = _wanted_manifests(kubectl, cluster)
    existing_by_name = _fetch_objects_with_same_names(kubectl, cluster, wanted_manifests)
    live = live | {name: existing for name, existing in existing_by_name.items() if is_owned(existing, cluster.name)}
    _refuse_conflicts(cluster, existing_by_name, live)
    # Skip objects that are deleted with their LeaderWorkerSet. A dry run would reject their replacements as updates.
    manifests_to_check = {
        name: manifest for name, manifest in wanted_manifests.items() if name in live or name not in existing_by_name
    }
    _check_with_api_server(kubectl, cluster, manifests_to_check)
    # Keep each live workload's stamp and autoscaled replica count, so that neither counts as a difference.
    autoscaled_names = _find_autoscaled(kubectl) if live else set()
    for live_workload in workloads.among(live[name] for name in wanted_manifests if name in live):
        workload = Workload(wanted_manifests[live_workload.name]).with_stamp(live_workload.stamp)
        if live_workload.name in autoscaled_names:
            print(f"{live_workload.name} has an autoscaler, so the file's `replicas` does not apply", flush=True)
            workload = workload.with_spec(replicas=live_workload.spec["replicas"])
        wanted_manifests[live_workload.name] = workload.body
    # A Secret is never among the manifests, and no rollout removes a Secret.
    removed_names = [
        name for name, existing in live.items() if name not in wanted_manifests and existing["kind"] != "Secret"
    ]
    obstacles = list(dict.fromkeys(_find_obstacles(wanted_manifests, live)))
    plan = RolloutPlan(list(wanted_manifests.values()), removed_names, obstacles)
    if not live or plan.obstacles:
        return plan

    _check_renamed_groups(live, wanted_manifests)
    plan.warnings = offers.describe_change(routed_offers(live), routed_offers(wanted_manifests))
    dry_run_results = kubectl.apply(plan.manifests, "--dry-run=server")
    pods = objects.pods()
    steps = [
        _plan_object_change(manifest, live.get(name), dry_run_results[name], pods, name in autoscaled_names)
        for name, manifest in wanted_manifests.items()
    ]
    for service in cluster.services:
        if ordered_steps := _order_steps([step for step in steps if service_of(step.manifest) == service], pods):
            plan.steps_by_service.append(ordered_steps)

    def rollout_order(service_steps: list[ObjectChange]) -> tuple[bool, ...]:
        # Groups need their pools, and the router needs its groups. Capacity is added before any is taken away.
        kind = cluster.services[service_of(service_steps[0].manifest)].kind
        return kind != WORKER, kind == ROUTER, not any(step.adds_replicas for step in service_steps)

    plan.steps_by_service.sort(key=rollout_order)
    return plan


def _check_renamed_groups(live: dict[str, KubernetesObject], wanted: dict[str, KubernetesObject]) -> None:
    """Refuse to give a group another model while its old one has other replicas. Raises UserError.

    The router knows a group's pods only by their Service, so it would send them the old model's requests.
    """
    new_offers = _list_offers_with_groups(wanted)
    for old_offers in offers.divide_by_model(_list_offers_with_groups(live), lambda pair: pair[1]):
        groups = {group for group, _ in old_offers}
        offers.check_rename(
            [offer for _, offer in old_offers], [offer for group, offer in new_offers if group in groups]
        )


def routed_offers(objects: dict[str, KubernetesObject]) -> list[offers.RouterOffer]:
    """Return the offer of each replica behind the router."""
    return [offer for _, offer in _list_offers_with_groups(objects)]


def _list_offers_with_groups(objects: dict[str, KubernetesObject]) -> list[tuple[str, offers.RouterOffer]]:
    """Return the group and the offer of each replica behind the router.

    It is read from the pods' commands, because the file that was applied last may be another operator's.
    """
    services = [item for item in objects.values() if item["kind"] == "Service"]
    routed_services = {
        service_of(service) for service in services if name_of(service).endswith(f"-{service_of(service)}-ready")
    }
    replica_offers = []
    for workload in workloads.among(objects.values()):
        if (group := service_of(workload.body)) in routed_services:
            words = [word.replace("$$", "$") for word in workload.container["command"]]
            replica_offers += [(group, offers.RouterOffer.from_command(words))] * workload.replica_count
    return replica_offers


def _wanted_manifests(kubectl: Kubectl, cluster: ClusterSpec) -> dict[str, KubernetesObject]:
    """Return the manifests by name, without the disruption budgets that the user has already or may not create."""
    manifest_by_name = {name_of(manifest): manifest for manifest in manifests.objects(cluster)}
    if not kubectl.is_allowed(("create", "list"), "policy", "poddisruptionbudgets"):
        print("you may not list and create PodDisruptionBudgets, so dspark makes none", flush=True)
        return {
            name: manifest for name, manifest in manifest_by_name.items() if manifest["kind"] != "PodDisruptionBudget"
        }
    budgets = kubectl.get("poddisruptionbudgets").values()
    for budget in (budget for budget in budgets if not is_owned(budget, cluster.name)):
        for workload in workloads.among(manifest_by_name.values()):
            service = service_of(workload.body)
            name = f"PodDisruptionBudget/{cluster.name}-{service}"
            # Kubernetes refuses to evict a pod that has two budgets.
            if name in manifest_by_name and (name == name_of(budget) or _covers(budget, workload)):
                print(f"keeping your {name_of(budget)}, so dspark makes none for {service}", flush=True)
                del manifest_by_name[name]
    return manifest_by_name


def _covers(budget: KubernetesObject, workload: Workload) -> bool:
    """Return whether a disruption budget selects a workload by its labels. Expressions are not evaluated."""
    selector = budget["spec"].get("selector")
    if selector is None or selector.get("matchExpressions"):
        return False
    return bool(selector.get("matchLabels", {}).items() <= workload.leader_template["metadata"]["labels"].items())


def _fetch_objects_with_same_names(
    kubectl: Kubectl, cluster: ClusterSpec, wanted_manifests: dict[str, KubernetesObject]
) -> dict[str, KubernetesObject]:
    """Return the existing objects that applying `wanted_manifests` would change, whoever has made them."""
    names = list(wanted_manifests)
    for workload in workloads.among(wanted_manifests.values()):
        if workload.kind == "LeaderWorkerSet":  # its controller would take these over
            name = workload.body["metadata"]["name"]
            names += [f"Service/{name}", f"StatefulSet/{name}"]
            names += [f"StatefulSet/{name}-{index}" for index in range(workload.replica_count)]
    try:
        return kubectl.get(*dict.fromkeys(names))
    except UserError as error:
        if 'resource type "leaderworkerset' not in str(error).lower():
            raise
        remedy = "install its controller, or use `kubernetes: {kind: StatefulSet}`"
        raise UserError(f"{cluster.file}: this Kubernetes cluster does not know LeaderWorkerSet: {remedy}") from None


def _refuse_conflicts(
    cluster: ClusterSpec, existing_by_name: dict[str, KubernetesObject], live: dict[str, KubernetesObject]
) -> None:
    """Refuse to take over somebody else's object, or to update an object that is being deleted."""
    for name in sorted(existing_by_name.keys() - live.keys()):
        owner_name = existing_by_name[name]["metadata"].get("labels", {}).get(_LEADER_WORKER_SET_NAME)
        if f"LeaderWorkerSet/{owner_name}" not in live:
            raise foreign_error(name, cluster.name)
    for name in sorted(existing_by_name.keys() & live.keys()):
        if workloads.is_terminating(live[name]):
            raise UserError(f"{name} is being deleted: try again when its pods have drained")


def _check_with_api_server(
    kubectl: Kubectl, cluster: ClusterSpec, wanted_manifests: dict[str, KubernetesObject]
) -> None:
    """Print any warnings. Raise UserError if the API server refuses a manifest, or a mounted object is missing."""
    settings = cluster.kubernetes
    for line in manifests.advice(cluster):
        print(line, flush=True)
    kubectl.apply(wanted_manifests.values(), "--dry-run=server")
    _check_pod_security(kubectl, workloads.among(wanted_manifests.values()))
    templates = [workload.leader_template for workload in workloads.among(wanted_manifests.values())]
    volumes = [volume for template in templates for volume in template["spec"]["volumes"]]
    if any(volume["name"] == "secret" for volume in volumes):
        kubectl.run("get", "secret", settings.secret or cluster.name, "--output=name")
    if settings.models_claim:
        kubectl.run("get", "persistentvolumeclaim", settings.models_claim, "--output=name")


def _check_pod_security(kubectl: Kubectl, wanted_workloads: list[Workload]) -> None:
    """Refuse pods that the namespace's Pod Security level forbids. The API server would accept their workloads."""
    specs = {service_of(workload.body): workload.leader_template["spec"] for workload in wanted_workloads}
    pods = [
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": f"{service}-"}, "spec": spec}
        for service, spec in specs.items()
    ]
    try:
        kubectl.create(pods, "--dry-run=server")
    except UserError as error:
        # Other refusals prove nothing: the account need not create pods, and the old pods may fill a quota.
        if violation := re.search(r'pods "(\S+)-\w+" is forbidden: (violates PodSecurity.*)', str(error)):
            remedy = "set those fields in its `pod: {securityContext: ...}`, or use another namespace"
            raise UserError(f"{violation[1]}: its pod {violation[2]}: {remedy}") from None


def _find_autoscaled(kubectl: Kubectl) -> set[str]:
    """Return the names of the workloads that a HorizontalPodAutoscaler scales. KEDA works through them too."""
    if not kubectl.is_allowed(["list"], "autoscaling", "horizontalpodautoscalers"):
        print("you may not list HorizontalPodAutoscalers, so the file's `replicas` overrides them", flush=True)
        return set()
    targets = [scaler["spec"]["scaleTargetRef"] for scaler in kubectl.get("horizontalpodautoscalers").values()]
    return {f"{target['kind']}/{target['name']}" for target in targets}


def _find_obstacles(wanted_manifests: dict[str, KubernetesObject], live: dict[str, KubernetesObject]) -> Iterator[str]:
    """Yield a phrase for each change that cannot be made replica by replica."""
    layouts = {
        service_of(workload.body): (workload.kind, workload.is_one_replica)
        for workload in workloads.among(wanted_manifests.values())
    }
    for live_workload in workloads.among(live.values()):
        service = service_of(live_workload.body)
        # The old and the new pods would have the same names, or need different selectors in one Service.
        if service in layouts and layouts[service] != (live_workload.kind, live_workload.is_one_replica):
            yield f"{service} changes its `kind`, or between one pod and several for each replica"
    for name in wanted_manifests.keys() & live.keys():
        if name.startswith("Service/") and name.endswith("-ready"):
            both_versions = (wanted_manifests[name], live[name])
            ports = {port["port"] for service in both_versions for port in service["spec"].get("ports", ())}
            if len(ports) > 1:  # DNS tells the router only addresses
                yield f"{service_of(wanted_manifests[name])} changes its `port` behind the router"


def _plan_object_change(
    manifest: KubernetesObject,
    before: KubernetesObject | None,
    after: KubernetesObject,
    pods: list[KubernetesObject],
    is_autoscaled: bool,
) -> ObjectChange:
    """Return an object's change, given its dry run `after`. It has no descriptions if nothing changes."""
    name = name_of(manifest)
    is_workload = manifest["kind"] in workloads.KINDS
    if before is None:
        return ObjectChange(manifest, None, [f"add {name}"], adds_replicas=is_workload)
    differs = any(before.get(key) != after.get(key) for key in ("spec", "data"))
    update = [f"update {name}"] if differs else []
    if not is_workload:
        return ObjectChange(manifest, before, update)

    old = Workload(before)
    new = Workload(after)
    descriptions = []
    if old.replica_count != new.replica_count:
        descriptions.append(f"scale {name} from {old.replica_count} to {new.replica_count}")
    replaces_pods = old.spec[old.template_key] != new.spec[new.template_key]
    if replaces_pods:
        old_settings = _settings(old)
        new_settings = _settings(new)
        changed_keys = [key for key in old_settings | new_settings if old_settings.get(key) != new_settings.get(key)]
        descriptions.append(f"replace the pods of {name} ({', '.join(changed_keys) or 'pod'})")
    elif any(replica.outdated_pods for replica in old.replicas(pods)):
        descriptions.append(f"finish the rollout of {name}")
    adds_replicas = new.replica_count > old.replica_count
    return ObjectChange(manifest, before, descriptions or update, replaces_pods, adds_replicas, is_autoscaled)


def _order_steps(steps: list[ObjectChange], pods: list[KubernetesObject]) -> list[ObjectChange]:
    """Return a service's necessary steps, ordered so that no replica stops while another is not ready."""
    supporting_steps = [step for step in steps if step.descriptions and not step.is_workload]
    workload_steps = [step for step in steps if step.is_workload]
    added = [step for step in workload_steps if step.before is None]
    changed = [step for step in workload_steps if step.before and step.descriptions]
    if not changed:
        return [*supporting_steps, *added]
    unready = [step for step in workload_steps if step.before and not Workload(step.before).is_ready(pods)]
    return [*supporting_steps, *added, *unready, *(step for step in changed if step not in unready)]


def _settings(workload: Workload) -> KubernetesObject:
    """Return the fields of a workload's pod and container, and its options by their keys in the cluster file."""
    settings: KubernetesObject = workload.leader_template["spec"] | workload.container
    del settings["containers"]
    options: dict[str, list[str]] = {}
    key = "command"
    for word in settings.pop("command"):
        if word.startswith("--"):
            key = word[2:].partition("=")[0].replace("-", "_")
        options.setdefault(key, []).append(word)
    return settings | options
