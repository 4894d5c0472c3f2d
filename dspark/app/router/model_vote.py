"""Keeps the router from mixing replicas of different models, in clusters without a launcher that compares them.

The replicas of one `target` vote on each part of their identity in turn, and the largest set with equal digests stays.
In a tie, the set with the oldest replica does. So all routers agree without any state, and a rollout of new files
switches over when it is half done.

Replicas of different targets are not compared, nor is a part for which they have different options, since the cluster
file or its rollout asks for those differences.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

from dspark.models.identity import PARTS, IdentityPart, ModelIdentity


@dataclass(frozen=True, slots=True)
class ServedModel:
    """What a replica says of its model."""

    target: str
    """The model's name or path in the cluster file."""
    identity: ModelIdentity
    started_unix_s: int
    options: Mapping[str, str] = field(default_factory=dict)
    """The replica's options that change a part of the identity, by the part's name."""


def find_outvoted(model_by_url: Mapping[str, ServedModel]) -> dict[str, IdentityPart]:
    """Return the URLs of the replicas that must get no requests, each with the part in which it differs."""
    part_by_url: dict[str, IdentityPart] = {}
    for part in PARTS:
        voters: defaultdict[tuple[str, str | None], dict[str, ServedModel]] = defaultdict(dict)
        for url, model in model_by_url.items():
            if url not in part_by_url and model.identity.get(part):
                voters[model.target, model.options.get(part.name)][url] = model
        for peers in voters.values():
            part_by_url |= dict.fromkeys(_find_minority(peers, part), part)
    return part_by_url


def _find_minority(model_by_url: Mapping[str, ServedModel], part: IdentityPart) -> list[str]:
    """Return the URLs of the replicas whose digest of `part` loses the vote."""
    start_times: defaultdict[str | None, list[int]] = defaultdict(list)
    for model in model_by_url.values():
        start_times[model.identity.get(part)].append(model.started_unix_s)
    # The most replicas come first, then the oldest replica. The digest makes the order the same on all routers.
    winner = min(start_times, key=lambda digest: (-len(start_times[digest]), min(start_times[digest]), digest))
    return [url for url, model in model_by_url.items() if model.identity.get(part) != winner]
