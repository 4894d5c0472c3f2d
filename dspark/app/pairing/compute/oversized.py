"""Finds out at start-up whether the target is too large for this machine, and if so waits for machines to share it.

A *layout* splits the target across host and guests, as tensor-parallel ranks or as pipeline stages. A *lender* offers a
llama.cpp RPC server instead (see `borrowing`). The KV cache is sized for the memory of the first guests that suffice.
An oversized target is split however slow the network is, since there is nothing to fall back to.
"""

import math
from collections.abc import Callable
from copy import replace

from msgspec import Struct

from dspark.app.console import say
from dspark.app.pairing.compute import probes
from dspark.app.pairing.compute.control import SHARE_PARTS
from dspark.app.pairing.compute.gathering import StartupGuestSearch, format_join_command
from dspark.app.pairing.compute.layouts import Layout, LayoutPlanner, RankLayout
from dspark.app.pairing.compute.model_sizes import ModelSizes, find_obstacles
from dspark.app.pairing.compute.negotiation import NO_DRAFTING, PairedGuests
from dspark.app.pairing.compute.speedups import estimate_baseline
from dspark.models.engines.engine import ModelEngine
from dspark.models.engines.footprint import Footprint
from dspark.startup import memory, spread
from dspark.startup.memory_use import GIB, MARGIN_BYTES, MemoryAmount, count_usable_bytes
from dspark.startup.request import given_or
from dspark.startup.settings import ComputeMode, JoiningOptions, ModelOptions
from dspark.startup.stage_caches import CacheSizes
from dspark.startup.stage_cuts import count_layer_bytes

PATIENCE_S = 120.0
"""How long a server waits for guests if it could also fit the target alone, by pushing other programs into swap."""


class FixedSplit(Struct, frozen=True):
    """The first layout of an oversized target, with the measurements from which later layouts are chosen."""

    layout: Layout
    planner: LayoutPlanner
    host_speed: probes.MachineSpeed

    @property
    def has_ranks(self) -> bool:
        return isinstance(self.layout, RankLayout)

    @property
    def memory(self) -> MemoryAmount:
        """The machines' pooled memory, from which the KV cache is sized as if they were a single machine."""
        host_bytes = self.planner.host_bytes
        guest_bytes = sum(machine.usable_bytes for machine in self.layout.guests)
        if isinstance(self.layout, RankLayout):
            guest_share = self.layout.guest_parts / SHARE_PARTS
            pooled_bytes = min(host_bytes / (1 - guest_share), guest_bytes / guest_share)
        else:
            sizes = self.planner.sizes
            layer_bytes = max(count_layer_bytes(layer, sizes.caches.smallest) for layer in sizes.costs.layers)
            unusable_bytes = len(self.layout.guests) * layer_bytes  # a layer cannot be split between stages
            pooled_bytes = max(host_bytes + guest_bytes - unusable_bytes, sizes.needed_bytes)
        margin_bytes = min(MARGIN_BYTES, pooled_bytes / 3)  # sizing the KV cache subtracts this safety margin again
        return MemoryAmount(int(pooled_bytes + margin_bytes))


def _find_cache_size_bounds(footprint: Footprint, request: ModelOptions) -> CacheSizes:
    """Return the smallest and largest KV cache sizes. The actual size is chosen once the guests are known."""
    sizes = CacheSizes.of(spread.find_smallest_shape(footprint, request))
    longest_tokens = given_or(request.max_context, given_or(request.kv_cache_tokens, footprint.max_context))
    longest_tokens = min(longest_tokens, footprint.max_context)
    planned = sizes.planned._replace(max_context=min(sizes.planned.max_context, longest_tokens))
    largest = planned._replace(max_context=longest_tokens, kv_cache_tokens=longest_tokens)
    return replace(sizes, planned=planned, largest=largest)


def wait_for_guests(
    guests: PairedGuests,
    engine: ModelEngine,
    request: ModelOptions,
    joining: JoiningOptions,
    report_wait: Callable[[str], None] = lambda reason: None,
    *,
    has_image_encoder: bool,
) -> FixedSplit | None:
    """Wait for guests with which the target fits, if it needs any. `report_wait` is told why the server waits.

    Return None if the target fits this machine, if no guest can come to compute, or if a lender comes first.
    """
    obstacles = find_obstacles(engine, joining.compute, has_image_encoder=has_image_encoder)
    if obstacles.reason_against_any_split:
        return None
    footprint = engine.footprint()
    needed_bytes = spread.needed_bytes(footprint, request)
    is_forced = joining.compute is not ComputeMode.AUTO
    # A user who forces a layout does not want the unsplit target to push other programs into swap first.
    local_bytes = spread.local_capacity_bytes(footprint, memory.free_memory("cpu", total=not is_forced))
    if needed_bytes <= local_bytes:
        return None

    sizes = ModelSizes.of(engine, _find_cache_size_bounds(footprint, request))
    host_bytes = count_usable_bytes(memory.free_memory("cpu"))
    if host_bytes < sizes.min_host_bytes and not obstacles.stages:
        reason = (
            f"the server itself needs {sizes.min_host_bytes / GIB:.1f} GiB for the embedding, the LM head and one "
            f"layer, and can give {host_bytes / GIB:.1f}"
        )
        say(f"warning: the model cannot have pipeline stages, because {reason}: free some memory, and start it again")
        obstacles = obstacles._replace(stages=reason)
        if obstacles.reason_against_any_split:
            return None

    say(
        f"the model needs {needed_bytes / GIB:.1f} GiB, and this machine can give it {local_bytes / GIB:.1f}: waiting "
        f"for a second machine. There, run:  {format_join_command(guests.host)} (or --lend, for a GPU)"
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
    fits_total_ram = needed_bytes <= spread.local_capacity_bytes(footprint, memory.free_memory("cpu", total=True))
    guest_search = StartupGuestSearch(guests, planner, report_wait, invites=joining.invite)
    layout = guest_search.find_layout(engine, host_speed, PATIENCE_S if fits_total_ram else math.inf)
    if layout is None:
        return None
    say(f"the model will be split into {layout}. Whoever computes can read and change the texts")
    if not isinstance(layout, RankLayout):  # otherwise they would download a drafter that they never use
        for machine in layout.guests:
            guests.host.exclude_from_drafting(machine.key, NO_DRAFTING)
    return FixedSplit(layout, planner, host_speed)
