"""Reads only the keys `name`, `backend` and `kubernetes` of a cluster file, which say where its cluster runs.

So `dspark status` and `dspark stop` work even while other keys are invalid.
"""

import os
from dataclasses import dataclass
from pathlib import Path

from dspark.app.launcher import cluster_file
from dspark.app.launcher.cluster import BACKENDS, KubernetesSettings
from dspark.app.launcher.file_section import FileSection
from dspark.app.launcher.kubernetes.kubectl import Kubectl
from dspark.app.options import config_file
from dspark.errors import UserError

MAX_FILE_BYTES = 1 << 20
"""Larger files are not parsed, because the argument of `dspark stop` may also be the path of a model."""


@dataclass(frozen=True, slots=True)
class ClusterLocation:
    """A cluster's name, and the settings that hold its context and namespace."""

    name: str
    settings: KubernetesSettings

    def is_reached_by(self, kubectl: Kubectl) -> bool:
        is_in_context = self.settings.context in ("", kubectl.option("--context"))
        return is_in_context and self.settings.namespace == kubectl.option("--namespace")


def read(file: Path) -> ClusterLocation | None:
    """Return the location that a file gives, or None unless it is a cluster file with `backend: kubernetes`.

    Raises UserError if its `name` or its `kubernetes` section is wrong. A misspelt `namespace` must not mean `default`.
    """
    if not os.path.isfile(file) or file.stat().st_size > MAX_FILE_BYTES:
        return None
    try:
        top = FileSection(config_file.read(file, "cluster file"))
        if top.choice("backend", BACKENDS) != "kubernetes":
            return None
    except UserError:
        return None
    name = cluster_file.read_name(file) or cluster_file.default_name(file)
    return ClusterLocation(name, top.section("kubernetes").fill(KubernetesSettings()))


def has_name(file: Path) -> bool:
    """Return whether a cluster file has a `name`. A pipe cannot be read again, so it is assumed to have one."""
    return not file.is_file() or cluster_file.read_name(file) is not None
