"""Reads and writes Kubernetes objects through kubectl. Objects are named KIND/NAME, and failures raise UserError."""

from __future__ import annotations

import json
from collections.abc import Collection
from dataclasses import dataclass

from dspark.app.launcher import tools
from dspark.app.launcher.cluster import Kubernetes
from dspark.app.launcher.manifests import INSTANCE, MANAGED_BY, Object, name_of


@dataclass(frozen=True, slots=True)
class Kubectl:
    """A client for one namespace of one context. `words` begin each of its commands."""

    words: list[str]

    @classmethod
    def for_settings(cls, settings: Kubernetes) -> Kubectl:
        # Pinned, so that a later `stop` cannot hit the cluster that the user has switched to meanwhile.
        context = settings.context or tools.run("kubectl", "config", "current-context").strip()
        return cls(["kubectl", "--context", context, "--namespace", settings.namespace])

    def option(self, flag: str) -> str:
        return self.words[self.words.index(flag) + 1]

    def run(self, *words: str, stdin: str = "", show: bool = False) -> str:
        return tools.run(*self.words, *words, stdin=stdin, show=show)

    def is_allowed(self, verb: str, group: str, resource: str) -> bool:
        """Return whether the user has a permission. `auth can-i` gives a refusal and a failure the same exit code."""
        attributes = {"namespace": self.option("--namespace"), "verb": verb, "group": group, "resource": resource}
        review = {
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview",
            "spec": {"resourceAttributes": attributes},
        }
        answer = self.run("create", "--filename=-", "--validate=false", "--output=json", stdin=json.dumps(review))
        return bool(json.loads(answer)["status"]["allowed"])

    def get(self, *words: str) -> dict[str, Object]:
        """Return those of the objects that exist, by name."""
        return _by_name(self.run("get", *words, "--ignore-not-found", "--output=json"))

    def pods(self, cluster_name: str) -> list[Object]:
        return list(self.get("pods", selector(cluster_name)).values())

    def apply(self, manifests: Collection[Object], *options: str) -> dict[str, Object]:
        """Apply manifests, and return the resulting objects by name."""
        text = "\n".join(map(json.dumps, manifests))
        return _by_name(self.run("apply", "--filename=-", "--output=json", *options, stdin=text))

    def patch(self, name: str, fields: Object) -> None:
        """Replace some fields of an object in one step. The keys of `fields` are JSON pointers."""
        operations = [{"op": "add", "path": pointer, "value": value} for pointer, value in fields.items()]
        self.run("patch", name, "--type=json", "--patch", json.dumps(operations))


def selector(cluster_name: str) -> str:
    """Return the option that selects the objects and pods of a cluster."""
    return f"--selector={MANAGED_BY}=dspark,{INSTANCE}={cluster_name}"


def _by_name(output: str) -> dict[str, Object]:
    if not output.strip():
        return {}
    parsed = json.loads(output)
    return {name_of(one): one for one in parsed.get("items", [parsed])}
