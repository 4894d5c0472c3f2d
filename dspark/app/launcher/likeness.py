"""Compares what the running replicas behind the router serve: their model names, weights and API keys.

Invariants:

- A replica that has started gets requests only if it is like one that has them already, or the operator has asked
  for its replacement. If no replica has requests, any may, so the comparison never takes the service down.
- A replica that has requests keeps them. Operators rotate keys on one host after the other, so a difference that
  arises later is only reported.
- What a replica does not report is not compared. vLLM reports no weights, and an older agent no names or keys.
- No text here depends on a key, beyond saying which replicas have the same ones.

In a rollout's preflight, a difference from a group that is not being restarted is only a warning. A replica that
`apply` has added and that differs is removed again. The order of API keys does not matter, nor whether they are hashed,
and the launcher sees only a short salted fingerprint of them. The comparison is repeated every second.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from dspark.app.launcher.offers import Offer
from dspark.app.launcher.probes import UNREADABLE_KEYS
from dspark.process.streams import escape_line


@dataclass(frozen=True, slots=True)
class Profile:
    """What a replica was told to serve, and what it does serve. None stands for an unknown value."""

    replica: str
    offer: Offer
    names: tuple[str, ...] | None
    weights_digest: str | None
    keys_fingerprint: str | None


@dataclass(frozen=True, slots=True)
class _Aspect:
    """One respect in which replicas must be alike, if the file gives them the same `setting`."""

    title: str
    setting: Callable[[Profile], object]
    value: Callable[[Profile], str | None]
    remedy: str
    is_secret: bool = False


_ASPECTS = (
    _Aspect(
        "model names",
        setting=lambda profile: profile.offer.names,
        value=lambda profile: escape_line(" ".join(sorted(profile.names or ()))),
        remedy="give them the same `served_model_name`, and run `dspark apply`",
    ),
    _Aspect(
        "weights",
        setting=lambda profile: (profile.offer.target, profile.offer.digests_whole_files),
        value=lambda profile: profile.weights_digest and profile.weights_digest[-12:],
        remedy="give all hosts the same files, and then `dspark restart` each group",
    ),
    _Aspect(
        "API keys",
        setting=lambda profile: profile.offer.key_file,
        value=lambda profile: profile.keys_fingerprint,
        remedy="give all hosts the same readable `api_key_file`, which needs no restart",
        is_secret=True,
    ),
)


def find_objection(newcomer: Profile, serving: Sequence[Profile]) -> str:
    """Return why a replica must not join those that are `serving`, or an empty text if it may."""
    for aspect in _ASPECTS:
        value = aspect.value(newcomer)
        peers = [one for one in serving if aspect.setting(one) == aspect.setting(newcomer) and aspect.value(one)]
        if value and peers and value not in map(aspect.value, peers):
            return f"its {aspect.title} differ from those of {_list_replicas(peers)}: {aspect.remedy}"
    return ""


def describe_differences(profiles: Sequence[Profile], wanted: Sequence[Offer]) -> list[str]:
    """Return a line for each respect in which the replicas differ, except as the file with the `wanted` offers asks.

    An unusable key file gets a line even if all replicas have it, because they then accept keys that it has revoked.
    """
    lines: list[str] = []
    for aspect in _ASPECTS:
        by_setting = defaultdict(list)
        for profile in profiles:
            by_setting[aspect.setting(profile)].append(profile)
        lines += filter(None, (_describe_variants(aspect, alike) for alike in by_setting.values()))
    if with_old_keys := [profile for profile in profiles if profile.keys_fingerprint == UNREADABLE_KEYS]:
        lines.append(
            f"the `api_key_file` of {_list_replicas(with_old_keys)} is missing, unreadable or malformed, so the "
            "earlier keys still work, revoked ones too: fix the file, which needs no restart"
        )
    strays = [profile for profile in profiles if profile.offer not in wanted]
    if strays and len({profile.offer for profile in profiles}) > 1:
        lines.append(
            f"an unfinished rollout has given {_list_replicas(strays)} another `target`, `served_model_name` or "
            "`api_key_file` than the rest: finish or undo it with `dspark apply`"
        )
    return lines


def _describe_variants(aspect: _Aspect, profiles: Sequence[Profile]) -> str:
    by_value = defaultdict(list)
    for profile in profiles:
        if value := aspect.value(profile):
            by_value[value].append(profile)
    if len(by_value) < 2:
        return ""
    variants = [
        _list_replicas(alike) if aspect.is_secret else f"{_list_replicas(alike)} ({value})"
        for value, alike in by_value.items()
    ]
    return f"the {aspect.title} differ between {' and '.join(variants)}: {aspect.remedy}"


def _list_replicas(profiles: Sequence[Profile]) -> str:
    return ", ".join(profile.replica for profile in profiles)
