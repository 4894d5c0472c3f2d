"""Finds the objects of a cluster in Kubernetes, and changes no others.

A *cluster* is the deployment that one dspark cluster file describes, and a *group* is a service of model servers in it.
Ownership is read from the objects' labels and names, which are the same in all releases of dspark.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress

from dspark.app.launcher.cluster import ROUTER
from dspark.app.launcher.kubernetes import workloads
from dspark.app.launcher.kubernetes.kubectl import Kubectl, selector
from dspark.app.launcher.kubernetes.lease import ClusterLease
from dspark.app.launcher.kubernetes.manifests import INSTANCE, MANAGED_BY, KubernetesObject, name_of, service_of
from dspark.errors import UserError

OWNED_KINDS = ("StatefulSet", "LeaderWorkerSet", "Deployment", "Service", "ConfigMap", "PodDisruptionBudget", "Secret")
"""Every kind that `manifests` makes. An object of any other kind would be neither found nor deleted."""
_ESSENTIAL_KINDS = ("StatefulSet", "Service", "ConfigMap")
"""An account that may not list these kinds cannot tell whether a cluster runs. The other kinds are optional."""
_NAME_SUFFIXES = {"StatefulSet": r"(-\d+)?", "Service": "(-api|-ready)?"}
"""What may follow CLUSTER-GROUP in an object's name. The router's objects are all named CLUSTER-router."""
OBJECTS_ANNOTATION = "dspark/objects"
FILE_ANNOTATION = "dspark/file"
"""Annotations of a cluster's Services: the names of all its objects, and the path of the file that was applied last."""
DELETION_MARGIN_S = 120
"""How much longer than its pods' grace period the deletion of an object may take."""
_UNLISTABLE_KIND_ERROR = re.compile(r'(?:have a resource type|cannot list resource) "(\w+)"')


def is_owned(existing: KubernetesObject, cluster_name: str) -> bool:
    """Return whether dspark has made an object for this cluster.

    Labels alone do not prove ownership: `kubectl expose` copies them, and so does the LeaderWorkerSet controller.
    """
    metadata = existing["metadata"]
    labels = metadata.get("labels", {})
    if labels.get(MANAGED_BY) != "dspark" or labels.get(INSTANCE) != cluster_name:
        return False
    if existing["kind"] not in OWNED_KINDS or _has_controller(existing):
        return False
    service = service_of(existing)
    suffix = "" if service == ROUTER else _NAME_SUFFIXES.get(existing["kind"], "")
    return re.fullmatch(re.escape(f"{cluster_name}-{service}") + suffix, metadata["name"]) is not None


def _has_controller(existing: KubernetesObject) -> bool:
    return any(owner.get("controller") for owner in existing["metadata"].get("ownerReferences", ()))


def foreign_error(name: str, cluster_name: str) -> UserError:
    """Return the error for an object that has a name which the cluster needs, but belongs to somebody else."""
    remedy = "give the cluster or that group another name, or delete the object yourself"
    return UserError(f"{name} exists, and dspark has not made it for {cluster_name}: {remedy}")


def read_annotation(live: Mapping[str, KubernetesObject], key: str) -> str | None:
    """Return the annotation `key` from any `live` object. There is none if the first launch was interrupted."""
    values = (existing["metadata"].get("annotations", {}).get(key) for existing in live.values())
    return next(filter(None, values), None)


class ClusterObjects:
    """Reads and changes a cluster's objects.

    A rollout takes long, so each change first confirms the lock, and that the object still belongs to the cluster.
    """

    def __init__(self, kubectl: Kubectl, cluster_name: str) -> None:
        self.kubectl = kubectl
        self.cluster_name = cluster_name
        self._listable_kinds = list(OWNED_KINDS)
        self._lease: ClusterLease | None = None

    @contextmanager
    def locked(self, command: str) -> Iterator[None]:
        """Keep other commands from changing the cluster during the block. Raises UserError."""
        self._lease = ClusterLease(self.kubectl, self.cluster_name, command)
        with self._lease.held():
            yield

    def find(self) -> dict[str, KubernetesObject]:
        """Return the cluster's objects by name, except for kinds that the account may not list."""
        while True:
            kind_by_plural = {f"{kind.lower()}s": kind for kind in self._listable_kinds}
            try:
                return self._owned_among(self.kubectl.get(",".join(kind_by_plural), selector(self.cluster_name)))
            except UserError as error:
                plurals = _UNLISTABLE_KIND_ERROR.findall(str(error))
                unlistable_kinds = {kind_by_plural[plural] for plural in plurals if plural in kind_by_plural}
                if not unlistable_kinds or unlistable_kinds.intersection(_ESSENTIAL_KINDS):
                    raise
                self._listable_kinds = [kind for kind in self._listable_kinds if kind not in unlistable_kinds]

    def can_find(self, name: str) -> bool:
        """Return whether the last `find` has listed objects of this name's kind."""
        return name.partition("/")[0] in self._listable_kinds

    def fetch(self, name: str) -> KubernetesObject:
        """Return an object. Raises UserError if it is gone, or is no longer the cluster's."""
        live_object = self.kubectl.get(name).get(name)
        if live_object is None:
            raise UserError(f"{name} has been deleted: `dspark apply` creates it again")
        if not is_owned(live_object, self.cluster_name):
            raise foreign_error(name, self.cluster_name)
        return live_object

    def pods(self) -> list[KubernetesObject]:
        return list(self.kubectl.get("pods", selector(self.cluster_name)).values())

    def apply(self, manifests: Collection[KubernetesObject]) -> None:
        """Create or update objects. Raises UserError, and changes nothing, if any of them is somebody else's."""
        self._confirm_lock()
        for name, existing in self.kubectl.get(*map(name_of, manifests)).items():
            if not is_owned(existing, self.cluster_name):
                raise foreign_error(name, self.cluster_name)
        self.kubectl.apply(manifests)

    def create_if_missing(self, manifest: KubernetesObject) -> bool:
        """Create an object unless its name is taken, by whomever. Return whether it is new. Raises UserError."""
        self._confirm_lock()
        with suppress(UserError):  # an account may have the right to create Secrets, and none to read them
            if self.kubectl.run("get", name_of(manifest), "--ignore-not-found", "--output=name").strip():
                return False
        try:
            self.kubectl.create([manifest])
        except UserError as error:
            if "already exists" not in str(error):
                raise
            return False
        return True

    def patch(self, name: str, fields: KubernetesObject) -> None:
        """Replace some fields of an object, as `Kubectl.patch` does."""
        self._confirm_lock()
        self.kubectl.patch(name, fields, expected={"/metadata/uid": self.fetch(name)["metadata"]["uid"]})

    def write_annotations(self, names: Collection[str], file: str) -> None:
        """Record which objects the cluster should have, so that any operator's `status` can report a missing object."""
        self._confirm_lock()
        if services := self._fetch_owned([name for name in names if name.startswith("Service/")]):
            annotations = [f"{OBJECTS_ANNOTATION}={' '.join(names)}", f"{FILE_ANNOTATION}={file}"]
            self.kubectl.run("annotate", "--overwrite", *services, *annotations)

    def delete(self, names: Collection[str]) -> None:
        """Delete the named objects that belong to the cluster, and wait until their pods have drained."""
        self._confirm_lock()
        if not (owned_objects := self._fetch_owned(names)):
            return
        grace_s = max((workload.grace_s for workload in workloads.among(owned_objects.values())), default=0)
        # Twice, because a LeaderWorkerSet's other ranks may be deleted only after their leader.
        timeout_s = 2 * grace_s + DELETION_MARGIN_S
        options = ["--ignore-not-found", "--cascade=foreground", f"--timeout={timeout_s}s"]
        try:
            self.kubectl.stream("delete", *options, *owned_objects)
        except UserError as error:
            if "timed out" not in str(error):
                raise
            remedy = "`dspark status` shows the pods that remain, whose node may be down"
            raise UserError(f"the deletion has not finished within {timeout_s} s: {remedy}") from None

    def delete_pods(self, pods: Collection[KubernetesObject]) -> None:
        """Delete pods gracefully, without waiting for them."""
        self._confirm_lock()
        self.kubectl.run("delete", "--ignore-not-found", "--wait=false", *map(name_of, pods))

    def delete_orphaned_pods(self) -> None:
        """Delete the pods of groups and pools that have outlived their workload, as after `--cascade=orphan`."""
        orphans = [
            pod
            for pod in self.pods()
            if not _has_controller(pod)
            and re.fullmatch(rf"{self.cluster_name}-{re.escape(service_of(pod))}(-\d+)+", pod["metadata"]["name"])
        ]
        if orphans:
            self.delete_pods(orphans)

    def _confirm_lock(self) -> None:
        assert self._lease is not None, "objects change only within `locked`"
        self._lease.confirm()

    def _fetch_owned(self, names: Collection[str]) -> dict[str, KubernetesObject]:
        return self._owned_among(self.kubectl.get(*names)) if names else {}

    def _owned_among(self, live_objects: Mapping[str, KubernetesObject]) -> dict[str, KubernetesObject]:
        return {name: existing for name, existing in live_objects.items() if is_owned(existing, self.cluster_name)}
