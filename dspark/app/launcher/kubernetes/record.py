"""Remembers a cluster's Kubernetes context and namespace on this machine, so that commands need no cluster file.

The *record* is a JSON file in the user's state folder. Other operators may change the cluster too, so the annotations
of its live objects take precedence. A *namesake* is a cluster of the same name in another context or backend.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from dspark.app.launcher import control, starting, state
from dspark.app.launcher.cluster import ClusterSpec
from dspark.app.launcher.control import ClusterControl
from dspark.app.launcher.kubernetes import location as kubernetes_location
from dspark.app.launcher.kubernetes import manifests
from dspark.app.launcher.kubernetes.kubectl import Kubectl
from dspark.app.launcher.kubernetes.manifests import KubernetesObject
from dspark.app.launcher.kubernetes.objects import FILE_ANNOTATION, OBJECTS_ANNOTATION, read_annotation
from dspark.app.launcher.kubernetes.plan import RolloutPlan
from dspark.errors import UserError


class LocalRecord:
    """The record of the cluster that `kubectl` reaches.

    A user has one folder per cluster name. If that folder belongs to a namesake, it is left alone.
    """

    def __init__(self, folder: state.ClusterFolder, kubectl: Kubectl) -> None:
        self._folder = folder
        self._kubectl = kubectl
        self._is_claimed = False

    @contextmanager
    def claimed(self) -> Iterator[None]:
        """Hold the folder's lock during the block. It also excludes local commands that may not use Leases."""
        if self.has_namesake():
            yield
            return
        self.refuse_during_change()
        with self._folder.claim():
            self._is_claimed = True
            try:
                yield
            finally:
                self._is_claimed = False

    def read(self) -> dict[str, Any]:
        """Return the local record if it is about this cluster, or else nothing."""
        record = self._folder.record()
        return record if record.get("kubectl") == self._kubectl.words else {}

    def has_namesake(self) -> bool:
        """Return whether the folder of this name belongs to a running cluster in another place."""
        if self.read() or self._folder.record().get("state", "stopped") in control.ENDED:
            return False
        return ClusterControl(self._folder).is_alive()

    def expected_names(self, live: dict[str, KubernetesObject]) -> list[str]:
        """Return the names of the objects that were last applied.

        Only the record has them if the first launch was interrupted, or if all Services have been deleted.
        """
        annotation = read_annotation(live, OBJECTS_ANNOTATION)
        return annotation.split() if annotation else list(self.read().get("objects", ()))

    def write(self, cluster: ClusterSpec, plan: RolloutPlan) -> None:
        """Record the cluster and the objects of `plan`, if this command holds the folder's lock."""
        if self._is_claimed:
            in_pods = manifests.in_pods(cluster)
            starting.begin_record(in_pods, self._folder, kubectl=self._kubectl.words, objects=plan.names)

    def mark_stopped(self) -> None:
        if self.read().get("state", "stopped") != "stopped":
            self._folder.update(state="stopped")

    def refuse_during_change(self) -> None:
        """Raise UserError if another command on this machine is changing the cluster."""
        if state.is_locked(self._folder.lock_file) and not self.has_namesake():
            raise UserError(f"another command is changing {self._folder.name}: wait for it, or end it with Ctrl-C")

    def refuse_other_file(self, file: Path, live: dict[str, KubernetesObject]) -> None:
        """Refuse a file that has no `name`, unless the cluster was launched from it. Many are called cluster.yaml."""
        record = self.read()
        # Prefer the annotation, as the record may be of an earlier cluster that another operator has stopped.
        recorded_file = record.get("file") if record.get("state") != "stopped" else None
        origin = read_annotation(live, FILE_ANNOTATION) or recorded_file
        if kubernetes_location.has_name(file) or (origin and is_same_file(file, origin)):
            return
        name = self._folder.name
        problem = f"{name} was launched from {origin or 'another home'}"
        raise UserError(f"{problem}: if {file} means that cluster, add `name: {name}`")


def is_same_file(file: Path, recorded_path: str) -> bool:
    return file.resolve() == Path(recorded_path).resolve()
