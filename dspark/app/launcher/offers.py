"""A replica's *offer*, which is its model names, target and API keys, and how a rollout changes the offers.

During a rollout, old and new replicas serve behind one router, so clients notice any difference between their offers.
A *group* is a cluster file's entry for replicas of a model server. This module does no I/O.
"""

import itertools
import posixpath
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from copy import replace
from dataclasses import dataclass

from dspark.app.launcher.cluster import VLLM, ClusterSpec, ReplicaSpec, ServiceSpec
from dspark.errors import UserError

_NAMES_OPTION = "--served-model-name"
_VLLM_MODULE = "dspark.app.launcher.vllm_role"


@dataclass(frozen=True, slots=True)
class RouterOffer:
    """What a cluster file says that a group's replica offers clients."""

    names: tuple[str, ...]  # the model names that clients may use, the main name first
    target: str  # its group's `target`. A host's `target` is only another path of that model.
    key_file: str | None  # --api-key-file
    digests_whole_files: bool = False  # --digest-whole-files, which gives the same weights another digest

    @classmethod
    def of(cls, cluster: ClusterSpec, replica: ReplicaSpec) -> RouterOffer:
        group = replica.service
        target = cluster.target(group, replica.ranks[0])
        default_name = target if group.kind == VLLM else _derive_model_name(target)
        return cls(
            names=given_names(group) or (default_name,),
            target=group.options["--target"][0],
            key_file=group.option("--api-key-file"),
            digests_whole_files="--digest-whole-files" in group.options,
        )

    @classmethod
    def from_command(cls, argv: Sequence[str]) -> RouterOffer:
        """Return the offer of the replica that `ClusterLayout.command` starts with this command line."""

        def values(flag: str) -> tuple[str, ...]:
            return tuple(value for word, value in itertools.pairwise(argv) if word == flag)

        if vllm_targets := values(_VLLM_MODULE):
            target = vllm_targets[0]
            names = _names_among_vllm_arguments(argv) or (target,)
        else:
            target = next(iter(values("--target")), "")
            names = values(_NAMES_OPTION) or (_derive_model_name(target),)
        return cls(names, target, next(iter(values("--api-key-file")), None), "--digest-whole-files" in argv)


def routed_offers(cluster: ClusterSpec) -> list[RouterOffer]:
    """Return the offer of each replica behind the router."""
    return [RouterOffer.of(cluster, replica) for replica in cluster.routed_replicas]


def given_names(group: ServiceSpec) -> tuple[str, ...]:
    """Return the model names that the file gives a group, which for vLLM may stand among its `args`."""
    return _names_among_vllm_arguments(group.args) or group.options.get(_NAMES_OPTION, ())


def _names_among_vllm_arguments(arguments: Sequence[str]) -> tuple[str, ...]:
    for position, word in enumerate(arguments):
        option, _, value = word.partition("=")
        if option.replace("_", "-") == _NAMES_OPTION:
            following = itertools.takewhile(lambda word: not word.startswith("-"), arguments[position + 1 :])
            return (value,) if value else tuple(following)
    return ()


def with_one_name_per_model(cluster: ClusterSpec) -> ClusterSpec:
    """Name each model after its `target` if its replicas behind the router would name it differently.

    That happens when a host keeps the model at another path, and when vLLM serves beside dspark.
    """
    services = dict(cluster.services)
    for groups in cluster.routed_groups_by_model:
        offers = [RouterOffer.of(cluster, replica) for group in groups for replica in group.replicas]
        if len({offer.names for offer in offers}) <= 1 or any(map(given_names, groups)):
            continue
        target = offers[0].target
        # ORG/NAME may also be a relative path, in which case clients know the model by NAME.
        names = tuple(dict.fromkeys((_derive_model_name(target), _name_after_path(target))))
        if target == "embedded":  # this name is never a path
            names = names[:1]
        services |= {group.name: replace(group, options={**group.options, _NAMES_OPTION: names}) for group in groups}
    return replace(cluster, services=services)


def divide_by_model[Item](items: Sequence[Item], find_offer: Callable[[Item], RouterOffer]) -> list[list[Item]]:
    """Divide replicas into models, and keep their order.

    Replicas with a name in common serve one model, since a rollout may be giving them a further name or taking it away.
    """
    names_by_item = [frozenset(map(str.casefold, find_offer(item).names)) for item in items]
    names_by_model: list[frozenset[str]] = []
    for names in set(names_by_item):
        joined_names = names.union(*(others for others in names_by_model if others & names))
        names_by_model = [*(others for others in names_by_model if not others & names), joined_names]
    items_by_model = defaultdict(list)
    for item, names in zip(items, names_by_item, strict=True):
        items_by_model[next(joined_names for joined_names in names_by_model if joined_names & names)].append(item)
    return list(items_by_model.values())


def count_models(offers: Sequence[RouterOffer]) -> int:
    """Return the number of models that replicas with these offers serve."""
    return len(divide_by_model(offers, lambda offer: offer))


def describe_change(old_offers: Sequence[RouterOffer], new_offers: Sequence[RouterOffer]) -> list[str]:
    """Return what clients will notice while the replicas of an endpoint are replaced in turn.

    Each argument has an offer for each replica. Raises UserError as `check_rename` does.
    """
    if not old_offers or not new_offers:
        return []
    if count_models(old_offers) == count_models(new_offers) == 1:
        return _describe_change_of_model(old_offers, new_offers)
    lines = []
    if count_models(old_offers) == 1:
        lines.append("requests without a `model` get 400 once the router has several models")
    for offers in divide_by_model([*old_offers, *new_offers], lambda offer: offer):
        old_model_offers = [offer for offer in old_offers if offer in offers]
        new_model_offers = [offer for offer in new_offers if offer in offers]
        _check_moved_names(old_model_offers, new_model_offers)
        if not new_model_offers:
            lines.append(f"requests for the model {offers[0].names[0]} get 404 once its last replica has gone")
        elif old_model_offers:
            lines += _describe_change_of_model(old_model_offers, new_model_offers)
    return _unique(lines)


def _check_moved_names(old_offers: Sequence[RouterOffer], new_offers: Sequence[RouterOffer]) -> None:
    """Raise UserError if replicas that would count as one model during a rollout are several before or after it."""
    for offers in (old_offers, new_offers):
        if len(models := divide_by_model(offers, lambda offer: offer)) > 1:
            names = " and ".join(first_offer.names[0] for first_offer, *_ in models)
            raise UserError(
                f"a name would move between the models {names}, so each would get the other's requests during the "
                "rollout: take the name from one in this apply, and give it to the other in a later one"
            )


def _describe_change_of_model(old_offers: Sequence[RouterOffer], new_offers: Sequence[RouterOffer]) -> list[str]:
    check_rename(old_offers, new_offers)
    lines = []
    old_names = _unique(name for offer in old_offers for name in offer.names)
    new_names = _unique(name for offer in new_offers for name in offer.names)
    if added_names := [name for name in new_names if not all(_accepts(offer, name) for offer in old_offers)]:
        lines.append(f"requests for the model {', '.join(added_names)} can get 404 until the rollout has ended")
    if dropped_names := [name for name in old_names if not all(_accepts(offer, name) for offer in new_offers)]:
        names = ", ".join(dropped_names)
        lines.append(f"requests for the model {names} get 404 from each replica that has been replaced")
    old_targets = _unique(offer.target for offer in old_offers)
    new_targets = _unique(offer.target for offer in new_offers)
    if set(old_targets) != set(new_targets):
        lines.append(f"answers come from {' or '.join(_unique([*old_targets, *new_targets]))} during the rollout")
    if {offer.key_file for offer in old_offers} != {offer.key_file for offer in new_offers}:
        lines.append("`api_key_file` changes: a request that only some replicas accept can get 401 during the rollout")
    return lines


def check_rename(old_offers: Sequence[RouterOffer], new_offers: Sequence[RouterOffer]) -> None:
    """Raise UserError if a model would have old and new replicas without any model name in common."""
    # A single replica is never old and new at once.
    if not old_offers or not new_offers or len(old_offers) == len(new_offers) == 1:
        return
    # If the running replicas have no name in common, only a rollout can fix that.
    if _have_common_name([*old_offers, *new_offers]) or not _have_common_name(old_offers):
        return
    old_name = old_offers[0].names[0]
    new_name = new_offers[0].names[0]
    raise UserError(
        f"the model's name would change from {old_name} to {new_name}, so requests for either would get 404 during the "
        f"rollout: keep the old name with `served_model_name: [{old_name}, {new_name}]`, and drop it in a later apply"
    )


def _have_common_name(offers: Sequence[RouterOffer]) -> bool:
    return any(all(_accepts(offer, name) for offer in offers) for name in offers[0].names)


def _accepts(offer: RouterOffer, name: str) -> bool:
    return name.casefold() in map(str.casefold, offer.names)


def _unique(texts: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(texts))


def _derive_model_name(target: str) -> str:
    """Return the name under which dspark serves a target, as far as that shows without its files.

    Only the host can follow a symbolic link, or tell a relative path from a name on the hub. Preflight asks the host.
    """
    if target == "embedded":
        return "smollm2-135m-instruct"
    is_path = target.startswith(("/", "~", ".")) or target.endswith("/") or target.count("/") != 1
    is_file = target.lower().endswith(".gguf")
    return _name_after_path(target) if (is_path or is_file) and ":" not in target else target


def _name_after_path(target: str) -> str:
    from dspark.models.files.weight_files import GGUF_PART

    return GGUF_PART.sub("", posixpath.basename(posixpath.normpath(target))).lower().removesuffix(".gguf")
