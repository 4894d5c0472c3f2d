"""The services of a guest that its host uses only with the permission of the host's owner.

Drafting needs none, because the host verifies every draft. A guest that computes part of the target can change any
answer. It gets the permissions for what it offers when it redeems the code, and later only from `dspark pairings`.
"""

from collections.abc import Collection, Iterable

from dspark_proto.join.messages import COMPUTE, MEMORY

VERBS = {MEMORY: "lend", COMPUTE: "compute"}
"""The word for each such service in messages and options, as in `join --lend` and `pairings --allow-lend`."""


def is_permitted(service: str, allowed: Collection[str]) -> bool:
    return service not in VERBS or service in allowed


def to_verbs(services: Iterable[str]) -> list[str]:
    """Return the words for those of the `services` that need a permission."""
    return [VERBS[service] for service in services if service in VERBS]
