"""Keeps the router from mixing replicas with different weights, in clusters without a launcher that compares them.

Of the replicas of one `target`, the largest set with equal weights gets the requests. In a tie, the set with the oldest
replica does. So all routers agree without any state, and a rollout of new files switches over when it is half done.
Replicas of different targets are not compared, since the cluster file or its rollout asks for that difference.
"""

from collections import defaultdict
from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ServedModel:
    """What a replica says of its model."""

    target: str
    """The model's name or path in the cluster file."""
    digests: tuple[str | None, ...]
    """The digests of the files that decide the logits of a text."""
    started_unix_s: int
    encoder_digest: str | None = None
    """The digest of its image encoder. A replica that is short of memory has none, and is not outvoted for that."""


def find_outvoted(model_by_url: Mapping[str, ServedModel]) -> set[str]:
    """Return the URLs of the replicas that must get no requests."""
    outvoted_urls = _find_minority(model_by_url)
    encoder_by_url = {
        url: replace(model, digests=(model.encoder_digest,))
        for url, model in model_by_url.items()
        if model.encoder_digest and url not in outvoted_urls
    }
    return outvoted_urls | _find_minority(encoder_by_url)


def _find_minority(model_by_url: Mapping[str, ServedModel]) -> set[str]:
    """Return the URLs of the replicas whose `digests` lose the vote within their target."""
    start_times: defaultdict[tuple[str, tuple[str | None, ...]], list[int]] = defaultdict(list)
    for model in model_by_url.values():
        start_times[model.target, model.digests].append(model.started_unix_s)
    winners: dict[str, tuple[str | None, ...]] = {}
    # The most replicas come first, then the oldest replica. `str` makes the order the same on all routers.
    ranking = sorted(start_times, key=lambda key: (-len(start_times[key]), min(start_times[key]), str(key)))
    for target, digests in ranking:
        winners.setdefault(target, digests)
    return {url for url, model in model_by_url.items() if model.digests != winners[model.target]}
