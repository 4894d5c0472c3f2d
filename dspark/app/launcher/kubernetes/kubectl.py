"""Reads and writes Kubernetes objects through kubectl. Objects are named KIND/NAME, and failures raise UserError."""

import json
from collections.abc import Collection
from dataclasses import dataclass

from dspark.app.launcher import tools
from dspark.app.launcher.cluster import KubernetesSettings
from dspark.app.launcher.kubernetes.manifests import INSTANCE, MANAGED_BY, KubernetesObject, name_of

REQUEST_TIMEOUT_S = 60


@dataclass(frozen=True, slots=True)
class Kubectl:
    """A kubectl client for a fixed context and namespace. `words` are the first arguments of every command line."""

    words: list[str]

    @classmethod
    def for_settings(cls, settings: KubernetesSettings) -> Kubectl:
        # Fix the context now, so that stopping the cluster later cannot affect a context that the user has switched to.
        context = settings.context or tools.run("kubectl", "config", "current-context").strip()
        return cls(["kubectl", "--context", context, "--namespace", settings.namespace])

    def option(self, flag: str) -> str:
        """Return the value of a flag in `words`."""
        return self.words[self.words.index(flag) + 1]

    @property
    def place(self) -> str:
        """A description of the namespace and the context, for messages to the user."""
        return f"the namespace {self.option('--namespace')} of {self.option('--context')}"

    def run(self, *arguments: str, stdin: str = "") -> str:
        return tools.run(*self.words, *arguments, f"--request-timeout={REQUEST_TIMEOUT_S}s", stdin=stdin)

    def stream(self, *arguments: str) -> None:
        """Run a command that may take long, with its output on the terminal."""
        tools.run(*self.words, *arguments, show=True)

    def is_allowed(self, verbs: Collection[str], group: str, resource: str) -> bool:
        """Return whether the user may apply all `verbs` to `resource`, which belongs to the API group `group`."""
        # `kubectl auth can-i` is not used, because it has the same exit code for a refusal and for a failure.
        attributes = {"namespace": self.option("--namespace"), "group": group, "resource": resource}
        review = {"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview"}
        reviews = [review | {"spec": {"resourceAttributes": attributes | {"verb": verb}}} for verb in verbs]
        return all(answer["status"]["allowed"] for answer in self.create(reviews))

    def create(self, manifests: Collection[KubernetesObject], *options: str) -> list[KubernetesObject]:
        """Create objects that must not exist yet, and return them."""
        text = "\n".join(map(json.dumps, manifests))
        output = self.run("create", "--filename=-", "--validate=false", "--output=json", *options, stdin=text)
        created = []
        while output := output.lstrip():  # `create` prints one JSON document per object, whereas `apply` prints a list
            document, end = json.JSONDecoder().raw_decode(output)
            created.append(document)
            output = output[end:]
        return created

    def get(self, *arguments: str) -> dict[str, KubernetesObject]:
        """Return the requested objects that exist, by name."""
        return _parse_objects_by_name(self.run("get", *arguments, "--ignore-not-found", "--output=json"))

    def apply(self, manifests: Collection[KubernetesObject], *options: str) -> dict[str, KubernetesObject]:
        """Apply manifests, and return the resulting objects by name."""
        text = "\n".join(map(json.dumps, manifests))
        return _parse_objects_by_name(self.run("apply", "--filename=-", "--output=json", *options, stdin=text))

    def patch(self, name: str, fields: KubernetesObject, expected: KubernetesObject) -> None:
        """Replace some fields of an object atomically, or fail if the fields in `expected` have other values.

        The keys of `fields` and `expected` are JSON pointers.
        """
        operations = [{"op": "test", "path": pointer, "value": value} for pointer, value in expected.items()]
        operations += [{"op": "add", "path": pointer, "value": value} for pointer, value in fields.items()]
        self.run("patch", name, "--type=json", "--patch", json.dumps(operations))


def selector(cluster_name: str) -> str:
    """Return the kubectl option that selects the objects and pods of one dspark cluster."""
    return f"--selector={MANAGED_BY}=dspark,{INSTANCE}={cluster_name}"


def _parse_objects_by_name(output: str) -> dict[str, KubernetesObject]:
    if not output.strip():
        return {}
    parsed = json.loads(output)
    return {name_of(item): item for item in parsed.get("items", [parsed])}
