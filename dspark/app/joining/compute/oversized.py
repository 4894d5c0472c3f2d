"""Waits at start-up for the guests without which the target does not fit, because the memory plan depends on them.

Such a target is split over any link, since there is nothing to fall back to. The kind of its layout is then fixed for
the server's lifetime: `rank_server` serves two ranks, and `stage_server` pipeline stages.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from dspark.app.console import say
from dspark.app.joining.compute import probes
from dspark.app.joining.compute.control import SHARE_PARTS
from dspark.app.joining.compute.gains import estimate_baseline
from dspark.app.joining.compute.layouts import Layout, LayoutPlanner, Machine, RankLayout, list_names
from dspark.app.joining.compute.model_sizes import ModelSizes, find_obstacles
from dspark.app.joining.compute.partner import NO_DRAFTING, Guests, Partner
from dspark.app.joining.compute.partners import Partners
from dspark.app.joining.compute.roster import Roster
from dspark.app.options.settings import ComputeMode, Joining
from dspark.models.engines.engine import ModelEngine
from dspark.models.engines.footprint import Footprint
from dspark.pairing.host import Host
from dspark.pairing.ports import FIRST_CONNECT_TIMEOUT_S, PortError
from dspark.startup import memory, spread
from dspark.startup.memory_use import GIB, MARGIN_BYTES, Memory, count_usable_bytes
from dspark.startup.request import MemoryRequest, given_or
from dspark.startup.stage_caches import CacheSizes
from dspark.startup.stage_cuts import count_layer_bytes
from dspark_proto.join.messages import COMPUTE, MEMORY

POLL_INTERVAL_S = 0.2
GATHERING_S = 10.0
"""The time for which a server that has enough guests still waits for others that have computed for it before."""
REMEASURING_INTERVAL_S = 60.0
"""The time after which guests that have too little memory are asked again, since their owners may have freed some."""


@dataclass(frozen=True, slots=True)
class FixedSplit:
    """The first layout of an oversized target, with the measurements from which later ones are chosen."""

    layout: Layout
    planner: LayoutPlanner
    host_speed: probes.MachineSpeed

    @property
    def has_ranks(self) -> bool:
        return isinstance(self.layout, RankLayout)

    @property
    def memory(self) -> Memory:
        """The memory of a single machine that could hold as much as the layout's machines can."""
        host_bytes = self.planner.host_bytes
        guest_bytes = sum(machine.usable_bytes for machine in self.layout.guests)
        if isinstance(self.layout, RankLayout):
            share = self.layout.guest_parts / SHARE_PARTS
            pooled_bytes = min(host_bytes / (1 - share), guest_bytes / share)
        else:
            sizes = self.planner.sizes
            layer_bytes = max(count_layer_bytes(layer, sizes.caches.smallest) for layer in sizes.costs.layers)
            lost_bytes = len(self.layout.guests) * layer_bytes  # no cut lies within a layer
            pooled_bytes = max(host_bytes + guest_bytes - lost_bytes, sizes.needed_bytes)
        margin_bytes = min(MARGIN_BYTES, pooled_bytes / 3)  # the plan takes it off again
        return Memory(int(pooled_bytes + margin_bytes))


def _bound_caches(footprint: Footprint, request: MemoryRequest) -> CacheSizes:
    """Return the sizes between which the memory plan will choose the KV cache, once the guests are known."""
    sizes = CacheSizes.of(spread.find_smallest_shape(footprint, request))
    longest_tokens = given_or(request.max_context, given_or(request.kv_cache_tokens, footprint.max_context))
    longest_tokens = min(longest_tokens, footprint.max_context)
    planned = sizes.planned._replace(context_tokens=min(sizes.planned.context_tokens, longest_tokens))
    largest = planned._replace(context_tokens=longest_tokens, pool_tokens=longest_tokens)
    return replace(sizes, planned=planned, largest=largest)


def wait_for_guests(
    guests: Guests, engine: ModelEngine, request: MemoryRequest, joining: Joining, *, has_image_encoder: bool
) -> FixedSplit | None:
    """Wait for guests with which the target fits, if it needs any.

    Return None if the target fits this machine, if no guest can come to compute, or if a lender comes first.
    """
    obstacles = find_obstacles(engine, joining.compute, has_image_encoder=has_image_encoder)
    if obstacles.of_all:
        return None
    footprint = engine.footprint()
    needed_bytes = spread.needed_bytes(footprint, request)
    is_forced = joining.compute is not ComputeMode.AUTO
    # Whoever forces a layout does not want the whole target to push other programs out of memory first.
    local_bytes = spread.local_capacity_bytes(footprint, memory.free_memory("cpu", total=not is_forced))
    if needed_bytes <= local_bytes:
        return None

    sizes = ModelSizes.of(engine, _bound_caches(footprint, request))
    host_bytes = count_usable_bytes(memory.free_memory("cpu"))
    if host_bytes < sizes.min_host_bytes and not obstacles.stages:
        reason = (
            f"the server itself needs {sizes.min_host_bytes / GIB:.1f} GiB for the embedding, the LM head and one "
            f"layer, and can give {host_bytes / GIB:.1f}"
        )
        say(f"warning: the model cannot have pipeline stages, because {reason}: free some memory, and start it again")
        obstacles = obstacles._replace(stages=reason)
        if obstacles.of_all:
            return None

    say(
        f"the model needs {needed_bytes / GIB:.1f} GiB, and this machine can give it {local_bytes / GIB:.1f}: waiting "
        f"for a second machine. There, run:  {_format_join(guests.host)} (or --lend, for a GPU)"
    )
    host_speed = probes.measure_speed(engine.options.threads or 1)
    planner = LayoutPlanner(
        sizes=sizes,
        baseline=estimate_baseline(sizes.work, sizes.costs, host_speed),
        obstacles=obstacles,
        is_forced=is_forced,
        host_bytes=host_bytes,
        is_starting=True,
    )
    gathering = _Gathering(guests.host, planner, host_speed, invites=joining.invite)
    while gathering.may_grow:
        partners = Partners(guests, engine, Roster({}), stops_drafting=False, retries_at_once=True)
        try:
            layout = gathering.gather(partners)
        finally:
            partners.close("the server is still preparing the model")
        if layout is not None:
            say(f"the model will be split into {layout}. Whoever computes can read and change the texts")
            if not isinstance(layout, RankLayout):  # until they compute, they would download a drafter in vain
                for machine in layout.guests:
                    guests.host.exclude_from_drafting(machine.key, NO_DRAFTING)
            return FixedSplit(layout, planner, host_speed)
    return None


class _Gathering:
    """The search for enough guests. With `invites`, each new guest that is not enough is followed by a new code."""

    def __init__(self, host: Host, planner: LayoutPlanner, host_speed: probes.MachineSpeed, *, invites: bool) -> None:
        self.may_grow = True
        """Whether waiting longer could bring a layout."""
        self._host = host
        self._planner = planner
        self._host_speed = host_speed
        self._invites = invites
        self._introduced_keys: set[bytes] = set()
        self._arrival_deadline_s = 0.0

    def gather(self, partners: Partners) -> Layout | None:
        """Return a layout, or None if no guest can come or if those that have come are to be measured again."""
        layout = None
        measured_at_s = time.monotonic()
        while time.monotonic() - measured_at_s < REMEASURING_INTERVAL_S:
            partners.dismiss_departed(partners.machines.values())
            if partners.measure_all(partners.list_due(is_split=False), self._measure_here):
                measured_at_s = time.monotonic()
                machines = list(partners.machines.values())
                layout = self._planner.choose(machines)
                if self._introduce(machines) and layout is None:
                    self._ask_for_more(machines)
            is_awaited = any(COMPUTE in guest.last_services and guest.address is None for guest in self._host.guests)
            if layout is not None and not (is_awaited and time.monotonic() - measured_at_s < GATHERING_S):
                return layout
            if layout is None and not self._may_guest_come():
                self.may_grow = False
                return None
            time.sleep(POLL_INTERVAL_S)
        return None

    def _measure_here(self, partner: Partner) -> tuple[probes.LinkSpeed, probes.MachineSpeed]:
        return partner.measure_link(), self._host_speed

    def _may_guest_come(self) -> bool:
        """Return whether a machine may still come to compute, and no lender has come instead."""
        guests = self._host.guests
        if self._host.code:  # a machine that has just used the code appears among the guests a little later
            self._arrival_deadline_s = time.monotonic() + FIRST_CONNECT_TIMEOUT_S
        may_come = time.monotonic() < self._arrival_deadline_s or any(COMPUTE in guest.allowed for guest in guests)
        return may_come and not any(MEMORY in guest.services for guest in guests)

    def _introduce(self, machines: Sequence[Machine]) -> bool:
        """Describe the machines that are here for the first time, and return whether there is one."""
        new = [machine for machine in machines if machine.key not in self._introduced_keys]
        for machine in new:
            self._introduced_keys.add(machine.key)
            say(f"{machine.name} has {machine.decode_speed:.0%} of this machine's speed, with {machine.link}")
        return bool(new)

    def _ask_for_more(self, machines: Sequence[Machine]) -> None:
        total_gib = (self._planner.host_bytes + sum(machine.usable_bytes for machine in machines)) / GIB
        shortage = f"with {list_names(machines)}, the model can have {total_gib:.1f} GiB, and does not fit yet"
        if self._planner.obstacles.stages:
            say(f"{shortage}: free some memory. It can take only one machine, because {self._planner.obstacles.stages}")
            return
        if self._invites and not self._host.code:
            with suppress(PortError):
                self._host.invite()
        remedy = "" if self._host.code else ", with a code from `dspark pairings --invite` if it is not paired"
        say(f"{shortage}: waiting for a further machine. There, run:  {_format_join(self._host)}{remedy}")


def _format_join(host: Host) -> str:
    return f"dspark join {host.code} --compute" if host.code else "dspark join --compute"
