"""Checks that the replicas behind the router are consistent, since a request must get the same answer from any of them.

A *group* is an entry of the cluster file, whose replicas have the same options. The check is repeated every second.

Invariants:

- A started replica gets requests only if it is consistent with a serving replica, or the operator has asked for its
  replacement. If no replica is serving, any replica gets requests, so the check never takes the service down.
- A serving replica keeps getting requests. Operators rotate keys host by host, so a difference that arises later is
  only reported.
- Replicas of different models are compared only in their API keys.
- Replicas of one `target` have one `ModelIdentity`, except for the parts that the file gives their groups differently.
- A difference in context length or KV cache never keeps a new replica out, because each host chooses these by its
  memory. It only holds back a replica that has changed across an automatic restart.
- What a replica does not report is not compared. vLLM reports only its model names.
- No message reveals anything about API keys, except which replicas have the same keys. The launcher sees only a short
  salted fingerprint of them, which depends neither on their order nor on whether they are hashed.
"""

import itertools
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from dspark.app.launcher.cluster import SPARK, ClusterSpec
from dspark.app.launcher.offers import RouterOffer, divide_by_model
from dspark.app.launcher.probes import UNREADABLE_KEYS
from dspark.models import identity
from dspark.models.identity import IdentityPart, ModelIdentity
from dspark.process.output.streams import escape_line

OptionValues = Mapping[str, tuple[str, ...]]

_STREAM_FACTS = ("engine", "dtype", "quantization", "kv_cache_dtype")
"""The fields of /ready that must be equal, besides the identity, for a stream to continue on another replica."""
_CACHE_TYPE_OPTIONS = ("--cache-type-k", "--cache-type-v")


@dataclass(frozen=True, slots=True)
class ReplicaProfile:
    """What the replica named `replica` was configured to serve, and what it does serve. None means unknown.

    The cluster file gives its `options` and its `offer` (model names, target and API key file). The running replica
    reports its model `names`, and the `facts` of its /ready route. `model` tells the models of a router apart, and is
    empty if that has only one.
    """

    replica: str
    offer: RouterOffer
    names: tuple[str, ...] | None
    keys_fingerprint: str | None
    options: OptionValues
    facts: Mapping[str, Any]
    model: tuple[str, ...] = ()

    @property
    def identity(self) -> ModelIdentity:
        return ModelIdentity.from_facts(self.facts)


@dataclass(frozen=True, slots=True)
class _ConsistencyCheck:
    """A property whose reported `value` must be equal on all replicas to which the file gives the same `setting`.

    `flags` are options that control the property, and in which groups may differ on purpose, with a warning.
    """

    title: str
    value: Callable[[ReplicaProfile], str | None]
    remedy: str
    subject: Callable[[ReplicaProfile], object] = lambda profile: profile.offer.target  # with `flags`, the setting
    is_secret: bool = False
    flags: tuple[str, ...] = ()
    is_chosen_by_memory: bool = False
    spans_models: bool = False

    def setting(self, profile: ReplicaProfile) -> object:
        model = () if self.spans_models else profile.model
        return model, self.subject(profile), tuple(profile.options.get(flag) for flag in self.flags)


def _describe_context(profile: ReplicaProfile) -> str | None:
    tokens = profile.facts.get("max_context")
    return f"{tokens:,} tokens" if tokens else None


def _describe_kv_cache(profile: ReplicaProfile) -> str | None:
    given_types = [name for flag in _CACHE_TYPE_OPTIONS for name in profile.options.get(flag, ()) if name != "f16"]
    return " and ".join(given_types) or profile.facts.get("kv_cache_dtype")


def _make_identity_check(part: IdentityPart) -> _ConsistencyCheck:
    return _ConsistencyCheck(
        part.title,
        flags=part.flags,
        value=lambda profile: (profile.identity.get(part) or "")[-12:],
        remedy=f"give all hosts the same {part.files}, and then `dspark restart` each group",
    )


_CHECKS = (
    _ConsistencyCheck(
        "model names",
        subject=lambda profile: profile.offer.names,
        value=lambda profile: escape_line(" ".join(sorted(profile.names or ()))),
        remedy="give them the same `served_model_name`, and run `dspark apply`",
    ),
    *map(_make_identity_check, identity.PARTS),
    _ConsistencyCheck(
        "API keys",
        subject=lambda profile: profile.offer.key_file,
        value=lambda profile: profile.keys_fingerprint,
        remedy="give all hosts the same readable `api_key_file`, which needs no restart",
        is_secret=True,
        spans_models=True,
    ),
    _ConsistencyCheck(
        "contexts",
        flags=("--max-context",),
        is_chosen_by_memory=True,
        value=_describe_context,
        remedy="run `dspark apply`, with a `max_context` that fits all hosts at the top of the file",
    ),
    _ConsistencyCheck(
        "KV cache types",
        flags=("--kv-cache-dtype", *_CACHE_TYPE_OPTIONS),
        is_chosen_by_memory=True,
        value=_describe_kv_cache,
        remedy="run `dspark apply`, with one `kv_cache_dtype` at the top of the file",
    ),
)


def find_objection(
    newcomer: ReplicaProfile,
    serving: Sequence[ReplicaProfile],
    earlier_profile: ReplicaProfile | None = None,
    remedy: str = "",
) -> str:
    """Return why a replica must not join the `serving` replicas, or "" if it may.

    `earlier_profile` is its profile from the last time that it got requests. `remedy` replaces the usual advice.
    """
    for check in _CHECKS:
        value = check.value(newcomer)
        if check.is_chosen_by_memory and (earlier_profile is None or check.value(earlier_profile) in (value, None)):
            continue
        peers = [peer for peer in serving if check.setting(peer) == check.setting(newcomer) and check.value(peer)]
        if value and peers and value not in map(check.value, peers):
            return f"its {check.title} differ from those of {_list_replicas(peers)}: {remedy or check.remedy}"
    return ""


def can_continue_streams(old: ReplicaProfile, new: ReplicaProfile) -> bool:
    """Return whether `new` can take over all streams of `old`, judging by the facts that both report."""
    if not (old.identity and new.identity) or identity.describe_difference(old.identity, new.identity):
        return False
    shared_facts = [name for name in _STREAM_FACTS if name in old.facts and name in new.facts]
    has_context = new.facts.get("max_context", 0) >= old.facts.get("max_context", 0)
    return has_context and all(old.facts[name] == new.facts[name] for name in shared_facts)


def describe_differences(profiles: Sequence[ReplicaProfile], wanted_offers: Sequence[RouterOffer]) -> list[str]:
    """Return a line for each inconsistency between the replicas that the file's `wanted_offers` do not ask for.

    An unusable key file gets a line even if all replicas have it, because they then accept keys that it has revoked.
    """
    lines: list[str] = []
    for check in _CHECKS:
        by_setting = defaultdict(list)
        for profile in profiles:
            by_setting[check.setting(profile)].append(profile)
        lines += filter(None, (_describe_variants(check, same_setting) for same_setting in by_setting.values()))
    if with_flawed_file := [profile for profile in profiles if profile.keys_fingerprint == UNREADABLE_KEYS]:
        lines.append(
            f"the `api_key_file` of {_list_replicas(with_flawed_file)} is missing, unreadable or malformed, so only "
            "its valid lines are keys: fix the file, which needs no restart"
        )
    for model_profiles in _divide_by_model(profiles):
        unwanted_profiles = [profile for profile in model_profiles if profile.offer not in wanted_offers]
        if unwanted_profiles and len({profile.offer for profile in model_profiles}) > 1:
            lines.append(
                f"an unfinished rollout has given {_list_replicas(unwanted_profiles)} another `target`, "
                "`served_model_name` or `api_key_file` than the rest: finish or undo it with `dspark apply`"
            )
    return lines


def describe_intended_differences(profiles: Sequence[ReplicaProfile]) -> list[str]:
    """Return a line for each property that differs because the replicas' groups have different settings."""
    lines = []
    for model_profiles, check in itertools.product(_divide_by_model(profiles), _CHECKS):
        if check.flags and len({check.setting(profile) for profile in model_profiles}) > 1:
            lines.append(_describe_variants(check, model_profiles, "the file gives their groups different settings"))
    return list(filter(None, lines))


def describe_inconsistent_groups(cluster: ClusterSpec) -> list[str]:
    """Return a warning for each option that the file gives differently to the groups of one model."""
    lines = []
    for groups, check in itertools.product(cluster.routed_groups_by_model, _CHECKS):
        for flag in check.flags:
            values = {group.name: group.options.get(flag) for group in groups if group.kind == SPARK}
            if flag == "--max-context" or (flag == "--kv-cache-dtype" and ("int8",) in values.values()):
                values = {name: value for name, value in values.items() if value}  # the other groups take that value
            if len(set(values.values())) > 1:
                key = flag.removeprefix("--").replace("-", "_")
                lines.append(
                    f"`{key}` differs between {', '.join(values)}, so one request can get different answers, and its "
                    "stream may be unable to move: give it once, at the top of the file"
                )
    return lines


def _divide_by_model(profiles: Sequence[ReplicaProfile]) -> list[list[ReplicaProfile]]:
    if any(profile.model for profile in profiles):
        return divide_by_model(profiles, lambda profile: profile.offer)
    return [list(profiles)]


def _describe_variants(check: _ConsistencyCheck, profiles: Sequence[ReplicaProfile], ending: str = "") -> str:
    by_value = defaultdict(list)
    for profile in profiles:
        if value := check.value(profile):
            by_value[value].append(profile)
    if len(by_value) < 2:
        return ""
    variants = [
        _list_replicas(same_value) if check.is_secret else f"{_list_replicas(same_value)} ({value})"
        for value, same_value in by_value.items()
    ]
    return f"the {check.title} differ between {' and '.join(variants)}: {ending or check.remedy}"


def _list_replicas(profiles: Sequence[ReplicaProfile]) -> str:
    return ", ".join(profile.replica for profile in profiles)
