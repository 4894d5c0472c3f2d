"""Predicts what each layout gains with the measured guests, and chooses one. It measures nothing itself.

Two ranks speed up chats and prompts, but exchange in every layer, so they need a cable. Pipeline stages speed up only
prompts, but take any number of machines and almost any link.

A layout must make a turn 1.1 times as fast, while a chat keeps 0.9 of its speed. So must each further pipeline stage,
and a layout that is to replace the current one. Of two ranks and the best pipeline stages, the faster layout wins, and
the kind that a machine had last gets a bonus of a tenth.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TypeAlias

from dspark.app.joining.compute import shares
from dspark.app.joining.compute.control import MAX_GUESTS, SHARE_PARTS
from dspark.app.joining.compute.gains import ALONE, MIN_TURN_GAIN, TURN_PROMPT_TOKENS, Baseline, Gain
from dspark.app.joining.compute.model_sizes import ModelSizes, Obstacles
from dspark.app.joining.compute.probes import PREFILL_TOKENS, LinkSpeed
from dspark.errors import UserError
from dspark.startup.memory_use import CacheShape
from dspark.startup.stage_cuts import StageCapacity, count_layer_bytes, divide_layers
from dspark_spark.engine.prefill import LONE_PROMPT_FACTOR
from dspark_spark.stages import micro_batches

_UNSPLIT_FRACTION = 0.06
"""The part of a pass that both ranks compute in full, such as norms and routers."""
_EXCHANGE_OVERHEAD_S = 50e-6
"""The time that one exchange of two ranks spends in Python, TLS and the kernel."""
_STAGE_OVERHEAD_S = 1e-3
"""The same for the way of a micro-batch to a pipeline stage and back, on which several threads must wake up."""
_CABLES = {
    "gigabit Ethernet": LinkSpeed(0.25e-3, 117e6),
    "2.5-gigabit Ethernet": LinkSpeed(0.2e-3, 294e6),
    "10-gigabit Ethernet": LinkSpeed(0.08e-3, 1170e6),
}
"""The links that a refusal may recommend, with their assumed speeds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """A measured guest. Its speeds are over the host's."""

    name: str
    key: bytes
    decode_speed: float
    prefill_speed: float
    usable_bytes: float
    link: LinkSpeed
    remembered_parts: int | None = None
    """The share that it last had of this model as a rank."""
    was_stage: bool = False
    """Whether it has been a pipeline stage of this model since."""
    failed_kinds: frozenset[type[Layout]] = frozenset()
    """The kinds of layout whose real passes have not paid with it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RankLayout:
    """The host and one guest as two tensor-parallel ranks."""

    guests: tuple[Machine]
    guest_parts: int
    gain: Gain
    trial_prefill_gain: float
    """The predicted gain of a prefill of `PREFILL_TOKENS`, by which a short trial can check that of long prompts."""

    def __str__(self) -> str:
        return f"two tensor-parallel ranks with {self.guests[0].name}"


@dataclass(frozen=True, slots=True, kw_only=True)
class StageLayout:
    """Guests and the host as pipeline stages, in this order. `layers` has one range more than there are `guests`."""

    guests: tuple[Machine, ...]
    layers: tuple[range, ...]
    gain: Gain
    trial_prefill_gain: float

    def __str__(self) -> str:
        return f"{len(self.layers)} pipeline stages with {list_names(self.guests)}"


Layout: TypeAlias = RankLayout | StageLayout


def list_names(machines: Iterable[Machine]) -> str:
    *others, last = [machine.name for machine in machines]
    return f"{', '.join(others)} and {last}" if others else last


@dataclass(frozen=True, slots=True, kw_only=True)
class LayoutPlanner:
    """Chooses the layout of one target. With `is_forced`, it takes every guest that it can, even at a loss."""

    sizes: ModelSizes
    baseline: Baseline
    obstacles: Obstacles
    is_forced: bool = False
    host_bytes: float = math.inf
    """The memory that the host can give a target that does not fit it. Then any layout is better than none."""

    def choose(self, machines: Sequence[Machine]) -> Layout | None:
        """Return the best layout with some of the machines, or None if none pays or fits."""
        takes_any = self.is_forced or math.isfinite(self.host_bytes)
        layouts = [layout for layout in self._list_layouts(machines) if takes_any or layout.gain.pays]
        return max(layouts, key=_score, default=None)

    def is_better(self, layout: Layout, current: Layout) -> bool:
        """Return whether `layout` is worth loading the target again."""
        if self.is_forced and len(layout.guests) > len(current.guests):
            return True
        now = self.plan_ranks(*current.guests) if isinstance(current, RankLayout) else self.plan_stages(current.guests)
        return layout.gain.turn >= MIN_TURN_GAIN * (now or current).gain.turn

    def plan_ranks(self, guest: Machine) -> RankLayout:
        """Return two ranks with this guest. Raises UserError if their memory is too small."""
        needed_bytes = self.sizes.needed_bytes
        fitting_parts = shares.find_fitting_parts(needed_bytes, min(self.host_bytes, needed_bytes), guest.usable_bytes)
        guest_parts = shares.choose_parts(guest.decode_speed, fitting_parts, guest.remembered_parts)
        baseline = self.baseline

        def predict_gain(alone_s: float, tokens: float, guest_speed: float, overlap: float) -> float:
            def predict_rank_s(parts: int, speed: float) -> float:
                return alone_s * (_UNSPLIT_FRACTION + (1 - _UNSPLIT_FRACTION) * parts / SHARE_PARTS) / speed

            compute_s = max(predict_rank_s(SHARE_PARTS - guest_parts, 1), predict_rank_s(guest_parts, guest_speed))
            exchanges = (
                2 * len(self.sizes.costs.layers) + 3
            )  # the three are the plan, the embedding and the best tokens
            latency_s = exchanges * (guest.link.round_trip_s / 2 + _EXCHANGE_OVERHEAD_S)
            transfer_s = tokens * self.sizes.rank_bytes_per_token / guest.link.bytes_per_s
            return alone_s / (compute_s + latency_s + transfer_s - overlap * min(compute_s, transfer_s))

        def predict_prefill_gain(tokens: int) -> float:
            # Prefill hides between a third of its transfer and nearly all of it behind computing.
            return predict_gain(baseline.predict_prefill_s(tokens), tokens, guest.prefill_speed, overlap=0.5)

        decode_gain = predict_gain(baseline.usual_decode_s, baseline.step_tokens, guest.decode_speed, overlap=0.0)
        return RankLayout(
            guests=(guest,),
            guest_parts=guest_parts,
            gain=baseline.judge(decode_gain, predict_prefill_gain(baseline.work.chunk_tokens)),
            trial_prefill_gain=predict_prefill_gain(PREFILL_TOKENS),
        )

    def plan_stages(self, machines: Iterable[Machine]) -> StageLayout | None:
        """Return pipeline stages with all these machines, or None if the target does not fit or has too few layers."""
        # With a fixed order, a machine keeps most of its layers when another one comes or goes.
        guests = tuple(sorted(machines, key=lambda machine: (machine.name, machine.key)))
        sizes = self.sizes
        if not 0 < len(guests) <= min(MAX_GUESTS, len(sizes.costs.layers) - 1):
            return None
        capacities = [StageCapacity(guest.prefill_speed, guest.usable_bytes) for guest in guests]
        capacities.append(StageCapacity(1.0, self.host_bytes))
        divisions = (divide_layers(sizes.costs, capacities, shape) for shape in sizes.list_shapes())
        division = next((division for division in divisions if division.fits), None)
        if division is None:
            return None

        pipeline = _PipelineTimes(sizes, self.baseline, guests, division.layers)
        decode_gain = self.baseline.usual_decode_s / pipeline.predict_decode_s()
        return StageLayout(
            guests=guests,
            layers=tuple(division.layers),
            gain=self.baseline.judge(decode_gain, pipeline.predict_prefill_gain(TURN_PROMPT_TOKENS)),
            trial_prefill_gain=pipeline.predict_prefill_gain(PREFILL_TOKENS),
        )

    def count_offload_bytes(self, layout: StageLayout, shape: CacheShape) -> float:
        """Return how large the RAM tier of the prefix cache may grow, beside a KV cache of this shape.

        Each pipeline stage holds its layers' part of every offloaded prefix, so the fullest one sets the limit.
        """
        costs = self.sizes.costs
        capacities = [*(guest.usable_bytes for guest in layout.guests), self.host_bytes - costs.ends.weight_bytes]
        limits = []
        for layers, capacity_bytes in zip(layout.layers, capacities, strict=True):
            spare_bytes = capacity_bytes - sum(count_layer_bytes(costs.layers[index], shape) for index in layers)
            limits.append(max(0, spare_bytes) * len(costs.layers) / len(layers))
        return min(limits)

    def predict_best(self, machine: Machine) -> Layout | None:
        """Return the layout with only this machine in which a turn is fastest, or None if none fits."""
        layouts = replace(self, is_forced=True)._list_layouts([machine])
        return max(layouts, key=lambda layout: layout.gain.turn, default=None)

    def suggest_remedy(self, machine: Machine) -> str:
        """Return a clause that says what would make a layout with this machine pay."""
        for name, link in _CABLES.items():
            if self.choose([replace(machine, link=link)]):
                return f"a direct cable with {name} would help"
        wired = replace(machine, link=_CABLES["10-gigabit Ethernet"])
        if self.choose([replace(wired, usable_bytes=self.sizes.needed_bytes)]):
            return "more free memory there would help"
        if self.choose([replace(wired, usable_bytes=self.sizes.needed_bytes, decode_speed=1, prefill_speed=1)]):
            return f"it has {machine.decode_speed:.0%} of this machine's speed, and a faster one would help"
        return "only a larger model would gain"

    def _list_layouts(self, machines: Sequence[Machine]) -> list[Layout]:
        layouts: list[Layout] = []
        for machine in machines:
            if not (self.obstacles.ranks or RankLayout in machine.failed_kinds):
                with suppress(UserError):
                    layouts.append(self.plan_ranks(machine))
        for_stages = [machine for machine in machines if StageLayout not in machine.failed_kinds]
        if not self.obstacles.stages and (stages := self._grow_stages(for_stages)):
            layouts.append(stages)
        return layouts

    def _grow_stages(self, machines: Sequence[Machine]) -> StageLayout | None:
        """Take the machines that the target needs, and then each further one that pays, the fastest first."""
        layout = None
        if math.isfinite(self.host_bytes):
            largest_first = sorted(machines, key=lambda machine: -machine.usable_bytes)
            smallest_groups = (self.plan_stages(largest_first[:count]) for count in range(1, len(machines) + 1))
            if (layout := next(filter(None, smallest_groups), None)) is None:
                return None
        first_gain = layout.gain if layout else ALONE
        for machine in sorted(machines, key=lambda machine: (-machine.prefill_speed, machine.link.round_trip_s)):
            guests = layout.guests if layout else ()
            larger = None if machine in guests else self.plan_stages([*guests, machine])
            if larger and (self.is_forced or larger.gain.improves_on(layout.gain if layout else ALONE, first_gain)):
                layout = larger
        return layout


def _score(layout: Layout) -> float:
    """Return a layout's gain, with a bonus for the kind that its guests had last.

    Ranks have other last bits than one machine, so the noise of a measurement must not change the kind between starts.
    """
    if isinstance(layout, StageLayout):
        is_usual = any(guest.was_stage for guest in layout.guests)
    else:
        is_usual = layout.guests[0].remembered_parts is not None and not layout.guests[0].was_stage
    return layout.gain.turn * (MIN_TURN_GAIN if is_usual else 1)


@dataclass(frozen=True, slots=True)
class _PipelineTimes:
    """Predicts the passes of pipeline stages that have these `layers`."""

    sizes: ModelSizes
    baseline: Baseline
    guests: Sequence[Machine]
    layers: Sequence[range]

    def predict_decode_s(self) -> float:
        """Return the time of a chat's pass, which goes through one pipeline stage after the other."""
        ends_products = self.sizes.costs.ends.products
        speeds = [guest.decode_speed for guest in self.guests]
        products = ends_products + sum(self._divide_products(speeds))
        compute_s = self.baseline.usual_decode_s * products / (ends_products + self.sizes.layer_products)
        return compute_s + sum(self._predict_trip_s(guest, self.baseline.step_tokens) for guest in self.guests)

    def predict_prefill_gain(self, prompt_tokens: int) -> float:
        pass_tokens = LONE_PROMPT_FACTOR * len(self.layers) * self.baseline.work.chunk_tokens
        total_s = sum(
            self._predict_prefill_s(min(pass_tokens, prompt_tokens - position), position)
            for position in range(0, prompt_tokens, pass_tokens)
        )
        return self.baseline.predict_prefill_s(prompt_tokens) / total_s

    def _predict_prefill_s(self, tokens: int, position: int) -> float:
        """Return the time of one pass: that of its first micro-batch, and the bottleneck's for each other one."""
        work = self.baseline.work
        count = math.ceil(tokens / micro_batches.choose_size(tokens, len(self.layers), work.overhead_tokens))
        size = tokens / count
        whole_s = self.baseline.token_s * (size + work.overhead_tokens + work.count_attention(tokens, position) / count)
        speeds = [guest.prefill_speed for guest in self.guests]
        stages_s = [whole_s * products / self.sizes.layer_products for products in self._divide_products(speeds)]
        first_s = sum(stages_s) + sum(self._predict_trip_s(guest, size) for guest in self.guests)
        relay_s = sum(self._predict_transfer_s(guest, size) for guest in self.guests)  # all share the host's link
        return first_s + (count - 1) * max(*stages_s, relay_s)

    def _divide_products(self, guest_speeds: Sequence[float]) -> list[float]:
        """Return the products of each pipeline stage's layers, divided by its speed."""
        costs = self.sizes.costs.layers
        return [
            sum(costs[index].products for index in layers) / speed
            for layers, speed in zip(self.layers, [*guest_speeds, 1.0], strict=True)
        ]

    def _predict_trip_s(self, guest: Machine, tokens: float) -> float:
        return guest.link.round_trip_s + 2 * self._predict_transfer_s(guest, tokens) + _STAGE_OVERHEAD_S

    def _predict_transfer_s(self, guest: Machine, tokens: float) -> float:
        return tokens * self.sizes.stage_bytes_per_token / guest.link.bytes_per_s
