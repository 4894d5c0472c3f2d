"""What must hold in every household. A rule that does not raises `BrokenRuleError`."""

from collections.abc import Sequence
from itertools import combinations, pairwise

from dspark.app.pairing.compute.layouts import Layout, LayoutPlanner, RankLayout
from dspark.startup.cache_limits import CacheLimits
from tests.lab.sim.households.drawing import HEADER_BYTES, Guest

_GIB = 1 << 30
_PARTS = 16
_USEFUL_CONTEXTS = (32_768, 16_384, 8192, 4096)


class BrokenRuleError(Exception):
    """The decisions have broken the named rule."""

    def __init__(self, rule: str, detail: str) -> None:
        super().__init__(f"{rule}: {detail}")
        self.rule = rule


def count_download_bytes(planner: LayoutPlanner, layers: range | None) -> int:
    """Return the real size of the download of a pipeline stage with these layers, or with None that of a rank."""
    costs = planner.sizes.costs
    parts = [*costs.layers, costs.ends] if layers is None else [costs.layers[index] for index in layers]
    return HEADER_BYTES + sum(part.file_bytes for part in parts)


def check_memory(planner: LayoutPlanner, layout: Layout, limits: CacheLimits, guests: Sequence[Guest]) -> None:
    """Check that full caches overflow no guest, which would drop out then, and that the context has not shrunk."""
    layers = planner.sizes.costs.layers
    all_position_bytes = sum(layer.position_bytes for layer in layers)
    for index, guest in enumerate(guests):
        if isinstance(layout, RankLayout):
            share = layout.guest_parts / _PARTS
            needed_bytes = share * (_count_whole_bytes(planner, limits) + limits.offload_bytes)
        else:
            own = layout.layers[index]
            share = sum(layers[number].position_bytes for number in own) / all_position_bytes
            needed_bytes = _count_layers_bytes(planner, own, limits) + share * limits.offload_bytes
        if needed_bytes > guest.free_bytes:
            raise BrokenRuleError("overfilled", f"{limits} take {needed_bytes:,.0f} bytes of {guest}")
    planned = planner.sizes.caches.planned
    usable_tokens = limits.max_context if planner.needs_guests else min(limits.max_context, limits.kv_cache_tokens)
    if usable_tokens < planned.max_context:
        raise BrokenRuleError("shortened context", f"{layout} has {limits}, and the start had {planned}")


def check_reason(planner: LayoutPlanner, guests: Sequence[Guest], shortage: str) -> None:
    """Check that a model which is down names the disk if the measured `guests` have enough memory."""
    smallest = planner.sizes.caches.smallest
    least = CacheLimits(kv_cache_tokens=smallest.kv_cache_tokens, slots=smallest.slots)
    if "disk" not in shortage and _can_have_stages(planner, guests, least, counts_disk=False):
        raise BrokenRuleError("wrong reason", f"{guests} have enough memory, and the reason is {shortage!r}")


def check_outcome(planner: LayoutPlanner, layout: Layout | None, guests: Sequence[Guest], shortage: str | None) -> None:
    """Check the layout at which the household has come to rest, with the `guests` that have stayed."""
    smallest = planner.sizes.caches.smallest
    least = CacheLimits(kv_cache_tokens=smallest.kv_cache_tokens, slots=smallest.slots)
    if layout is None:
        must_split = planner.needs_guests or planner.is_forced
        if must_split and (_can_have_stages(planner, guests, least) or _can_have_ranks(planner, guests, least)):
            raise BrokenRuleError("not served", f"the model fits {guests}, and the reason is {shortage!r}")
        if planner.needs_guests and not shortage:
            raise BrokenRuleError("wrong reason", f"the model is down with {guests}, and no reason is given")
        return
    limits = planner.limit_caches(layout)
    for tokens in _USEFUL_CONTEXTS:
        is_missed = min(limits.max_context, limits.kv_cache_tokens) < tokens <= planner.sizes.caches.largest.max_context
        if is_missed and _can_have_stages(planner, guests, least._replace(kv_cache_tokens=tokens)):
            raise BrokenRuleError("short context", f"{guests} hold {tokens} tokens, and {layout} has {limits}")


def _can_have_stages(
    planner: LayoutPlanner, guests: Sequence[Guest], limits: CacheLimits, *, counts_disk: bool = True
) -> bool:
    """Return whether any guests hold these caches as pipeline stages, in the order of their names, with any cut."""
    if planner.obstacles.stages:
        return False
    costs = planner.sizes.costs
    layer_count = len(costs.layers)

    def holds(guest: Guest, layers: range) -> bool:
        has_disk_space = not counts_disk or count_download_bytes(planner, layers) <= guest.disk_bytes
        return has_disk_space and _count_layers_bytes(planner, layers, limits) <= _count_usable_bytes(guest)

    for count in range(1, len(guests) + 1):
        for cuts in combinations(range(1, layer_count), count):
            *guest_layers, host_layers = [range(*ends) for ends in pairwise([0, *cuts, layer_count])]
            if costs.ends.weight_bytes + _count_layers_bytes(planner, host_layers, limits) > planner.host_bytes:
                continue
            groups = combinations(sorted(guests, key=lambda guest: guest.name), count)
            if any(all(map(holds, group, guest_layers, strict=True)) for group in groups):
                return True
    return False


def _can_have_ranks(planner: LayoutPlanner, guests: Sequence[Guest], limits: CacheLimits) -> bool:
    part_bytes = _count_whole_bytes(planner, limits) / _PARTS
    return not planner.obstacles.ranks and any(
        parts * part_bytes <= _count_usable_bytes(guest) and (_PARTS - parts) * part_bytes <= planner.host_bytes
        for guest in guests
        if count_download_bytes(planner, None) <= guest.disk_bytes
        for parts in range(1, _PARTS)
    )


def _count_usable_bytes(guest: Guest) -> float:
    return max(guest.free_bytes - _GIB, 0.75 * guest.free_bytes)


def _count_whole_bytes(planner: LayoutPlanner, limits: CacheLimits) -> float:
    costs = planner.sizes.costs
    return costs.ends.weight_bytes + _count_layers_bytes(planner, range(len(costs.layers)), limits)


def _count_layers_bytes(planner: LayoutPlanner, layers: range, limits: CacheLimits) -> float:
    return sum(
        layer.weight_bytes + limits.kv_cache_tokens * layer.position_bytes + limits.slots * layer.slot_bytes
        for layer in planner.sizes.costs.layers[layers.start : layers.stop]
    )
