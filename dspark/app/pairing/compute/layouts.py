"""Predicts the speedup of each layout with the measured guests, and chooses the best. It measures nothing itself.

A *layout* splits the target across host and guests, as tensor-parallel ranks or as pipeline stages.

Two tensor-parallel ranks speed up decode and prefill, but exchange activations in every layer, so they need a wired
link. Pipeline stages speed up only prefill, but work with any number of machines and almost any link.

The planner tries every subset of the guests that has the memory and the disk space. Its goals, by priority:

1. A context length of up to 32K tokens, and at least the length that the server has advertised. Guests add context only
   if the target does not fit the host, or has a short context there.
2. If splitting is forced, as many guests as possible.
3. A fast *turn*, which is the prefill of a long prompt plus the decode of its answer (see `speedups`). A layout needs a
   speedup of 1.1 for the turn, and of 0.9 for the decode alone (*chat*). Each further pipeline stage must gain as much,
   and so must a change of layout. The kind of layout (ranks or stages) that a guest had last gets a bonus of 10 %.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from copy import replace
from itertools import combinations

from msgspec import Struct

from dspark.app.pairing.compute import shares
from dspark.app.pairing.compute.control import MAX_GUESTS, SHARE_PARTS
from dspark.app.pairing.compute.model_sizes import LayoutObstacles, ModelSizes
from dspark.app.pairing.compute.probes import PREFILL_TOKENS, LinkSpeed
from dspark.app.pairing.compute.speedups import (
    MIN_CHAT_SPEEDUP,
    MIN_TURN_SPEEDUP,
    NO_SPEEDUP,
    TURN_PROMPT_TOKENS,
    HostBaseline,
    LayoutSpeedup,
)
from dspark.errors import UserError
from dspark.startup import stage_caches
from dspark.startup.cache_limits import CacheLimits
from dspark.startup.memory_use import GIB
from dspark.startup.stage_caches import CacheSpace
from dspark.startup.stage_cuts import StageCapacity, can_hold, count_most_tokens
from dspark_spark.engine.prefill import LONE_PROMPT_FACTOR
from dspark_spark.stages import micro_batches

_UNSPLIT_FRACTION = 0.06
"""The part of a pass that both ranks compute in full, for example norms and routers."""
_EXCHANGE_OVERHEAD_S = 50e-6
"""The time that an exchange of activations between two ranks spends in Python, TLS and the kernel."""
_STAGE_OVERHEAD_S = 1e-3
"""The overhead of sending a micro-batch to a pipeline stage and back, for which several threads must wake up."""
_CABLES = {
    "gigabit Ethernet": LinkSpeed(round_trip_s=0.25e-3, bytes_per_s=117e6),
    "2.5-gigabit Ethernet": LinkSpeed(round_trip_s=0.2e-3, bytes_per_s=294e6),
    "10-gigabit Ethernet": LinkSpeed(round_trip_s=0.08e-3, bytes_per_s=1170e6),
}
"""The cables that may be recommended to a user whose link is too slow, with their assumed speeds."""


class MeasuredGuest(Struct, frozen=True, kw_only=True):
    """A guest with its measured link and resources. Its speeds are relative to the host's."""

    name: str
    key: bytes
    decode_speed: float
    prefill_speed: float
    usable_bytes: float
    link: LinkSpeed
    margin_bytes: float = 0
    """The safety margin: memory that the guest offers beyond `usable_bytes`. It refuses work that exceeds both."""
    is_memory_capped: bool = False
    """Whether its --memory-gib limits what it offers, so that freeing memory there would not help."""
    disk_bytes: float = math.inf
    """The size of the largest part of the model that it can store."""
    disk_note: str = ""
    """A clause that says what limits `disk_bytes`, and what would help."""
    has_sparse_files: bool = True
    """Whether it has sparse files. Otherwise any part of the model takes the disk space of the whole model."""
    remembered_parts: int | None = None
    """Its last share of this model as a rank, in units of 1 / `SHARE_PARTS`."""
    was_stage: bool = False
    """Whether it has been a pipeline stage of this model since it last was a rank."""
    failed_kinds: frozenset[type[Layout]] = frozenset()
    """The kinds of layout that turned out too slow with this guest."""

    @property
    def memory_remedy(self) -> str:
        """A phrase for what would let the guest offer more memory."""
        return "a larger --memory-gib" if self.is_memory_capped else "more free memory"


class RankLayout(Struct, frozen=True, kw_only=True):
    """The host and a guest as two tensor-parallel ranks."""

    guests: tuple[MeasuredGuest]
    guest_parts: int
    """The guest's share of the model, in units of 1 / `SHARE_PARTS`."""
    speedup: LayoutSpeedup
    trial_prefill_speedup: float
    """The predicted speedup of a prefill of `PREFILL_TOKENS`. Timing such a prefill checks the prediction."""

    def __str__(self) -> str:
        return f"two tensor-parallel ranks with {self.guests[0].name}"


class StageLayout(Struct, frozen=True, kw_only=True):
    """The guests and then the host as pipeline stages. `layers` has a range for each guest, and last the host's."""

    guests: tuple[MeasuredGuest, ...]
    layers: tuple[range, ...]
    speedup: LayoutSpeedup
    trial_prefill_speedup: float
    """The predicted speedup of a prefill of `PREFILL_TOKENS`, as in `RankLayout`."""

    def __str__(self) -> str:
        return f"{len(self.layers)} pipeline stages with {list_names(self.guests)}"


Layout = RankLayout | StageLayout


def list_names(machines: Iterable[MeasuredGuest]) -> str:
    """Return the machines' names as a phrase, such as "a, b and c"."""
    *others, last = [machine.name for machine in machines]
    return f"{', '.join(others)} and {last}" if others else last


class LayoutPlanner(Struct, frozen=True, kw_only=True):
    """Chooses a target's layout. With `is_forced`, it uses every guest that it can, even if that is slower."""

    sizes: ModelSizes
    baseline: HostBaseline
    obstacles: LayoutObstacles
    is_forced: bool = False
    host_bytes: float = math.inf
    """The memory that the host can give the target. It is infinite if the largest useful KV cache fits there too."""
    fits_host: bool = False
    """Whether the host can serve the target alone, with a smaller KV cache, although `host_bytes` is finite."""
    is_starting: bool = False
    """Whether the server is still starting, and will derive its context length from the chosen layout."""

    @property
    def needs_guests(self) -> bool:
        """Whether the target does not fit the host, so that any layout is better than none."""
        return math.isfinite(self.host_bytes) and not self.fits_host

    def choose(self, machines: Sequence[MeasuredGuest], current: Layout | None = None) -> Layout | None:
        """Return the best layout with some of the machines, or None if no layout is worthwhile or fits.

        The result keeps the context length of the `current` layout if it can, since running requests may need it.
        """
        wanted_tokens = self._find_wanted_context(current)
        if self.is_starting:
            wanted_tokens = max(wanted_tokens, self._count_tokens_on_largest_guests(machines))
        accepts_any_speedup = self.is_forced or self.needs_guests
        layouts = self._list_layouts(machines, wanted_tokens)
        if not accepts_any_speedup:
            layouts = [layout for layout in layouts if layout.speedup.is_worthwhile]
        return max(
            layouts,
            key=lambda layout: (self._round_held_context(layout, wanted_tokens), _score_layout(layout)),
            default=None,
        )

    def is_better(self, layout: Layout, current: Layout) -> bool:
        """Return whether `layout` is worth loading the target again."""
        wanted_tokens = self._find_wanted_context(current)
        new_tokens = self._round_held_context(layout, wanted_tokens)
        current_tokens = self._round_held_context(current, wanted_tokens)
        if new_tokens != current_tokens:
            return new_tokens > current_tokens
        if self.is_forced and len(layout.guests) > len(current.guests):
            return True
        # The baseline may have changed since the current layout was planned.
        replanned_layout = (
            self.plan_ranks(*current.guests) if isinstance(current, RankLayout) else self.plan_stages(current.guests)
        )
        return layout.speedup.turn >= MIN_TURN_SPEEDUP * (replanned_layout or current).speedup.turn

    def plan_ranks(self, guest: MeasuredGuest) -> RankLayout:
        """Return two ranks with this guest. Raises UserError if their memory or its disk is too small."""
        if guest.disk_bytes < self.sizes.file_bytes:
            raise UserError(_describe_disk_shortage(guest, self.sizes.file_bytes))
        guest_parts = shares.choose_parts(guest.decode_speed, self._find_fitting_parts(guest), guest.remembered_parts)
        baseline = self.baseline

        def predict_speedup(alone_s: float, tokens: float, guest_speed: float, overlap: float) -> float:
            def predict_rank_s(parts: int, speed: float) -> float:
                return alone_s * (_UNSPLIT_FRACTION + (1 - _UNSPLIT_FRACTION) * parts / SHARE_PARTS) / speed

            compute_s = max(predict_rank_s(SHARE_PARTS - guest_parts, 1), predict_rank_s(guest_parts, guest_speed))
            # Two per layer, and three more for the batch plan, the embedding and the best tokens.
            exchanges = 2 * len(self.sizes.costs.layers) + 3
            latency_s = exchanges * (guest.link.round_trip_s / 2 + _EXCHANGE_OVERHEAD_S)
            transfer_s = tokens * self.sizes.rank_bytes_per_token / guest.link.bytes_per_s
            return alone_s / (compute_s + latency_s + transfer_s - overlap * min(compute_s, transfer_s))

        def predict_prefill_speedup(tokens: int) -> float:
            # Prefill hides between a third of its transfer and nearly all of it behind computing.
            return predict_speedup(baseline.predict_prefill_s(tokens), tokens, guest.prefill_speed, overlap=0.5)

        decode_speedup = predict_speedup(baseline.usual_decode_s, baseline.step_tokens, guest.decode_speed, overlap=0.0)
        return RankLayout(
            guests=(guest,),
            guest_parts=guest_parts,
            speedup=baseline.combine_speedups(decode_speedup, predict_prefill_speedup(baseline.work.chunk_tokens)),
            trial_prefill_speedup=predict_prefill_speedup(PREFILL_TOKENS),
        )

    def plan_stages(self, machines: Iterable[MeasuredGuest], wanted_tokens: int = 0) -> StageLayout | None:
        """Return pipeline stages with all these machines, or None if the target does not fit or has too few layers.

        The partition of the layers leaves KV cache for the context that the machines can hold, or for `wanted_tokens`
        if that is more.
        """
        guests = _sort_stages(machines)
        sizes = self.sizes
        capacities = self._list_capacities(guests)
        if not 0 < len(guests) <= MAX_GUESTS or not can_hold(sizes.costs, capacities, sizes.caches.smallest):
            return None
        division = stage_caches.divide_for_caches(sizes.costs, capacities, sizes.caches, wanted_tokens)
        pipeline = _PipelineTimes(sizes, self.baseline, guests, division.layers)
        decode_speedup = self.baseline.usual_decode_s / pipeline.predict_decode_s()
        return StageLayout(
            guests=guests,
            layers=tuple(division.layers),
            speedup=self.baseline.combine_speedups(
                decode_speedup, pipeline.predict_prefill_speedup(TURN_PROMPT_TOKENS)
            ),
            trial_prefill_speedup=pipeline.predict_prefill_speedup(PREFILL_TOKENS),
        )

    def limit_caches(self, layout: Layout | None) -> CacheLimits:
        """Return the cache limits in a layout, or for None the limits of the unsplit target on the host."""
        caches = self.sizes.caches
        if layout is None:
            return caches.planned
        if isinstance(layout, StageLayout):
            capacities = self._list_capacities(layout.guests)
            return stage_caches.limit_stage_caches(self.sizes.costs, capacities, layout.layers, caches)
        max_context = caches.choose_context(self._count_held_tokens(layout))
        return stage_caches.limit_caches(self._list_cache_spaces(layout), caches, max_context)

    def count_host_cache_bytes(self, layout: Layout | None) -> float:
        """Return the memory that the host has for caches beside its weights, in a layout or unsplit."""
        if layout is None and self.needs_guests:  # the target is then down, and the host holds no weights
            return self.host_bytes
        if layout is None:
            return max(0, self.host_bytes - self.sizes.weight_bytes)
        return max(0, self._list_cache_spaces(layout)[-1].spare_bytes)

    def count_file_bytes(self, machine: MeasuredGuest, layout: Layout) -> int:
        """Return the disk space that `machine` needs in this layout."""
        if isinstance(layout, RankLayout) or not machine.has_sparse_files:
            return self.sizes.file_bytes
        layers = layout.layers[[guest.key for guest in layout.guests].index(machine.key)]
        return sum(self.sizes.costs.layers[index].file_bytes for index in layers)

    def lower_disk_estimate(self, machine: MeasuredGuest, layout: Layout, reason: str = "") -> MeasuredGuest:
        """Return a copy of `machine` with less disk space than the part of `layout` that it has refused."""
        disk_bytes = min(machine.disk_bytes, self.count_file_bytes(machine, layout)) - 1
        return replace(machine, disk_bytes=disk_bytes, disk_note=f"it has refused a part, because {reason}")

    def find_disk_faults(self, machines: Sequence[MeasuredGuest]) -> dict[str, str]:
        """Return the disk shortage of each guest by name, if only disk space keeps every layout from fitting."""
        forced_planner = replace(self, is_forced=True)
        if forced_planner.choose(machines):
            return {}
        layout = forced_planner.choose([replace(machine, disk_bytes=math.inf) for machine in machines])
        if layout is None:
            return {}
        keys = {guest.key for guest in layout.guests}
        disk_needs = [(machine, self.count_file_bytes(machine, layout)) for machine in machines if machine.key in keys]
        return {
            machine.name: _describe_disk_shortage(machine, file_bytes)
            for machine, file_bytes in disk_needs
            if file_bytes > machine.disk_bytes
        }

    def predict_best(self, machine: MeasuredGuest) -> Layout | None:
        """Return the layout with this guest alone that has the best turn speedup, or None if none fits."""
        layouts = replace(self, is_forced=True)._list_layouts([machine], self._find_wanted_context(None))
        return max(layouts, key=lambda layout: layout.speedup.turn, default=None)

    def suggest_remedy(self, machine: MeasuredGuest) -> str:
        """Return a clause that says what would make a layout with this machine worthwhile."""
        if self.choose([replace(machine, disk_bytes=math.inf)]):
            return f"a larger part of the model would help, but {machine.disk_note}"
        for name, link in _CABLES.items():
            if self.choose([replace(machine, link=link)]):
                return f"a direct cable with {name} would help"
        wired_machine = replace(machine, link=_CABLES["10-gigabit Ethernet"], disk_bytes=math.inf)
        if self.choose([replace(wired_machine, usable_bytes=self.sizes.needed_bytes)]):
            return f"{machine.memory_remedy} there would help"
        if self.choose([replace(wired_machine, usable_bytes=self.sizes.needed_bytes, decode_speed=1, prefill_speed=1)]):
            return f"it has {machine.decode_speed:.0%} of this machine's speed, and a faster one would help"
        return "only a larger model would gain"

    # The search.

    def _list_layouts(self, machines: Sequence[MeasuredGuest], wanted_tokens: int) -> list[Layout]:
        """Return a tensor-parallel layout for each machine that can be a rank, and the best pipeline layout."""
        layouts: list[Layout] = []
        for machine in machines:
            if not (self.obstacles.ranks or RankLayout in machine.failed_kinds):
                with suppress(UserError):
                    layouts.append(self.plan_ranks(machine))
        stage_candidates = [machine for machine in machines if StageLayout not in machine.failed_kinds]
        if not self.obstacles.stages and (stage_layout := self._choose_stages(stage_candidates, wanted_tokens)):
            layouts.append(stage_layout)
        return layouts

    def _choose_stages(self, machines: Sequence[MeasuredGuest], wanted_tokens: int) -> StageLayout | None:
        """Return the best pipeline stages with any subset of the machines."""
        contexts_and_layouts = []
        for subset in _list_subsets(machines):
            if layout := self.plan_stages(subset, wanted_tokens):
                max_context = self._round_held_context(layout, wanted_tokens)
                if self.is_forced and max_context == wanted_tokens and len(subset) == min(len(machines), MAX_GUESTS):
                    return layout
                contexts_and_layouts.append((max_context, layout))
        longest_tokens = max((tokens for tokens, _ in contexts_and_layouts), default=0)
        layouts = [layout for tokens, layout in contexts_and_layouts if tokens == longest_tokens]
        if self.is_forced:
            return max(layouts, key=lambda layout: (len(layout.guests), layout.speedup.turn), default=None)

        layouts.sort(key=lambda layout: (len(layout.guests), -layout.speedup.turn))
        best_layout = layouts[0] if layouts and self.needs_guests else None
        min_chat_speedup = MIN_CHAT_SPEEDUP * (best_layout.speedup if best_layout else NO_SPEEDUP).chat
        for layout in layouts:
            best_speedup = best_layout.speedup if best_layout else NO_SPEEDUP
            further_guests = len(layout.guests) - (len(best_layout.guests) if best_layout else 0)
            needed_turn_speedup = best_speedup.turn * MIN_TURN_SPEEDUP**further_guests
            if layout.speedup.turn > needed_turn_speedup and layout.speedup.chat >= min_chat_speedup:
                best_layout = layout
        return best_layout

    def _find_wanted_context(self, current: Layout | None) -> int:
        return max(self.sizes.caches.wanted_context_tokens, self.limit_caches(current).max_context)

    def _count_tokens_on_largest_guests(self, machines: Sequence[MeasuredGuest]) -> int:
        """Return the KV cache tokens that the fewest and largest machines hold, as far as that lengthens the context.

        At start-up, context length is not traded for speed: a user who prefers speed gives a shorter --max-context.
        """
        caches = self.sizes.caches
        for group in _list_largest_subsets(machines):
            capacities = self._list_capacities(_sort_stages(group))
            if can_hold(self.sizes.costs, capacities, caches.smallest):
                return count_most_tokens(self.sizes.costs, capacities, caches.smallest, caches.saturating_tokens)
        return 0

    def _round_held_context(self, layout: Layout, wanted_tokens: int) -> int:
        """Return how much of the wanted context a layout holds, rounded so that noise in free memory rarely matters."""
        return stage_caches.round_context(self._count_held_tokens(layout), wanted_tokens)

    # The machines' memory and disks.

    def _list_capacities(self, guests: Sequence[MeasuredGuest]) -> list[StageCapacity]:
        capacities = []
        for guest in guests:
            disk_bytes = guest.disk_bytes
            if not guest.has_sparse_files and disk_bytes < self.sizes.file_bytes:
                disk_bytes = 0
            capacities.append(StageCapacity(guest.prefill_speed, guest.usable_bytes, disk_bytes, guest.margin_bytes))
        return [*capacities, StageCapacity(1.0, self.host_bytes)]

    def _count_held_tokens(self, layout: Layout) -> float:
        return stage_caches.count_held_tokens(self._list_cache_spaces(layout), self.sizes.caches.smallest.slots)

    def _list_cache_spaces(self, layout: Layout) -> list[CacheSpace]:
        """Return each machine's memory for caches in a layout: first the guests', and last the host's."""
        if isinstance(layout, RankLayout):
            return self._list_rank_spaces(layout.guests[0], layout.guest_parts)
        return stage_caches.list_stage_spaces(self.sizes.costs, self._list_capacities(layout.guests), layout.layers)

    def _list_rank_spaces(self, guest: MeasuredGuest, guest_parts: int) -> list[CacheSpace]:
        sizes = self.sizes
        guest_share = guest_parts / SHARE_PARTS
        host_kv_share, guest_kv_share = sizes.kv_shares_by_parts.get(guest_parts, (1 - guest_share, guest_share))

        def find_space(usable_bytes: float, margin_bytes: float, share: float, kv_share: float) -> CacheSpace:
            state_share = max(share, kv_share)  # a slot has sliding windows, or recurrent states with separate heads
            return CacheSpace(
                spare_bytes=usable_bytes - share * sizes.weight_bytes,
                margin_bytes=margin_bytes,
                position_bytes=kv_share * sizes.position_bytes,
                slot_bytes=state_share * sizes.slot_bytes,
                offload_share=state_share,
            )

        host_space = find_space(self.host_bytes, math.inf, 1 - guest_share, host_kv_share)
        host_space = host_space._replace(position_bytes=host_space.position_bytes + sizes.costs.ends.position_bytes)
        return [find_space(guest.usable_bytes, guest.margin_bytes, guest_share, guest_kv_share), host_space]

    def _find_fitting_parts(self, guest: MeasuredGuest) -> range:
        """Return the guest's shares as a rank that both machines hold. Raises UserError if there is none."""
        needed_bytes = self.sizes.needed_bytes
        fitting_parts = shares.find_fitting_parts(needed_bytes, min(self.host_bytes, needed_bytes), guest.usable_bytes)
        smallest_cache = self.sizes.caches.smallest
        # A rank holds whole KV heads, so its part of the KV cache can be larger than its share of the weights.
        while fitting_parts and not self.needs_guests:
            spaces = self._list_rank_spaces(guest, fitting_parts[-1])
            held_tokens = stage_caches.count_held_tokens(spaces, smallest_cache.slots, borrows_margin=True)
            if held_tokens >= smallest_cache.kv_cache_tokens:
                break
            fitting_parts = fitting_parts[:-1]
        if not fitting_parts:
            raise UserError("its memory does not hold one KV head for the whole context: free some memory there")
        return fitting_parts


def _sort_stages(machines: Iterable[MeasuredGuest]) -> tuple[MeasuredGuest, ...]:
    """Return the machines in a fixed order, so that each keeps most of its layers when another guest comes or goes."""
    return tuple(sorted(machines, key=lambda machine: (machine.name, machine.key)))


def _list_subsets(machines: Sequence[MeasuredGuest]) -> Iterator[Sequence[MeasuredGuest]]:
    """Yield the subsets of the machines, the largest subsets first.

    With more than `MAX_GUESTS` machines, yield only the subsets of the fastest, and the groups with the most memory.
    """
    machines_by_speed = sorted(machines, key=lambda machine: (-machine.prefill_speed, machine.link.round_trip_s))
    fastest_machines = machines_by_speed[:MAX_GUESTS]
    for count in range(len(fastest_machines), 0, -1):
        yield from combinations(fastest_machines, count)
    if len(machines) > MAX_GUESTS:
        yield from _list_largest_subsets(machines)


def _list_largest_subsets(machines: Sequence[MeasuredGuest]) -> list[list[MeasuredGuest]]:
    """Return the machine with the most memory, the two with the most, and so on."""
    largest_machines = sorted(machines, key=lambda machine: -machine.usable_bytes)[:MAX_GUESTS]
    return [largest_machines[:count] for count in range(1, len(largest_machines) + 1)]


def _describe_disk_shortage(machine: MeasuredGuest, file_bytes: int) -> str:
    return f"its part of the model takes {file_bytes / GIB:.2f} GiB of disk space, and {machine.disk_note}"


def _score_layout(layout: Layout) -> float:
    """Return a layout's turn speedup, with a bonus for the kind that its guests had last.

    Tensor parallelism changes the logits' last bits, so measurement noise must not change the kind between starts.
    """
    if isinstance(layout, StageLayout):
        has_previous_kind = any(guest.was_stage for guest in layout.guests)
    else:
        has_previous_kind = layout.guests[0].remembered_parts is not None and not layout.guests[0].was_stage
    return layout.speedup.turn * (MIN_TURN_SPEEDUP if has_previous_kind else 1)


class _PipelineTimes(Struct, frozen=True):
    """Predicts the pass times of pipeline stages with these `layers`."""

    sizes: ModelSizes
    baseline: HostBaseline
    guests: Sequence[MeasuredGuest]
    layers: Sequence[range]

    def predict_decode_s(self) -> float:
        """Return the time of a decode pass, which runs through the stages in sequence."""
        ends_products = self.sizes.costs.ends.products
        speeds = [guest.decode_speed for guest in self.guests]
        products = ends_products + sum(self._divide_products(speeds))
        compute_s = self.baseline.usual_decode_s * products / (ends_products + self.sizes.layer_products)
        return compute_s + sum(self._predict_trip_s(guest, self.baseline.step_tokens) for guest in self.guests)

    def predict_prefill_speedup(self, prompt_tokens: int) -> float:
        pass_tokens = LONE_PROMPT_FACTOR * len(self.layers) * self.baseline.work.chunk_tokens
        total_s = sum(
            self._predict_prefill_s(min(pass_tokens, prompt_tokens - position), position)
            for position in range(0, prompt_tokens, pass_tokens)
        )
        return self.baseline.predict_prefill_s(prompt_tokens) / total_s

    def _predict_prefill_s(self, tokens: int, position: int) -> float:
        """Return the time of a prefill pass: one micro-batch's latency, plus the bottleneck for each further one."""
        work = self.baseline.work
        micro_batch_size = micro_batches.choose_size(tokens, len(self.layers), work.overhead_tokens)
        micro_batch_count = math.ceil(tokens / micro_batch_size)
        micro_batch_tokens = tokens / micro_batch_count
        attention_work = work.count_attention(tokens, position) / micro_batch_count
        unsplit_batch_s = self.baseline.token_s * (micro_batch_tokens + work.overhead_tokens + attention_work)
        speeds = [guest.prefill_speed for guest in self.guests]
        total_products = self.sizes.layer_products
        stages_s = [unsplit_batch_s * products / total_products for products in self._divide_products(speeds)]
        first_batch_s = sum(stages_s) + sum(self._predict_trip_s(guest, micro_batch_tokens) for guest in self.guests)
        # The transfers of all guests share the host's link.
        relay_s = sum(self._predict_transfer_s(guest, micro_batch_tokens) for guest in self.guests)
        return first_batch_s + (micro_batch_count - 1) * max(*stages_s, relay_s)

    def _divide_products(self, guest_speeds: Sequence[float]) -> list[float]:
        """Return the multiplications in each pipeline stage's layers, divided by that stage's speed."""
        costs = self.sizes.costs.layers
        return [
            sum(costs[index].products for index in layers) / speed
            for layers, speed in zip(self.layers, [*guest_speeds, 1.0], strict=True)
        ]

    def _predict_trip_s(self, guest: MeasuredGuest, tokens: float) -> float:
        return guest.link.round_trip_s + 2 * self._predict_transfer_s(guest, tokens) + _STAGE_OVERHEAD_S

    def _predict_transfer_s(self, guest: MeasuredGuest, tokens: float) -> float:
        return tokens * self.sizes.stage_bytes_per_token / guest.link.bytes_per_s
