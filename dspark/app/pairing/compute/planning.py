"""Builds the `LayoutPlanner` of a server from its model's sizes and its memory plan.

The planner chooses a *layout*: how to split the target between the host and guests. The memory plan (`planned`) is the
start-up decision on the context length and the KV cache's size. `position_bytes` is memory per token of the KV cache,
and a model's `ends` are its embedding and its LM head.
"""

import math
from copy import replace
from typing import TYPE_CHECKING

from dspark.app.pairing.compute import probes
from dspark.app.pairing.compute.layouts import LayoutPlanner
from dspark.app.pairing.compute.model_sizes import LayoutObstacles, ModelSizes
from dspark.app.pairing.compute.speedups import estimate_baseline
from dspark.app.serving import process_setup
from dspark.startup.memory_use import CacheShape
from dspark.startup.stage_cuts import count_layer_bytes

if TYPE_CHECKING:
    from dspark.app.pairing.compute.oversized import FixedSplit
    from dspark.app.serving.verifier_setup import VerifierRunner

_NOMINAL_SPEED = probes.MachineSpeed(weights_per_s=1e10, products_per_s=1e11)
"""A stand-in for the host's speed, until real passes have been timed."""
_TAP_BYTES = 4
"""The bytes per value of the hidden states that a drafter reads: two bf16 copies, for request and prefix cache."""


def make_planner(
    verifier: VerifierRunner, first_split: FixedSplit | None, obstacles: LayoutObstacles, *, is_forced: bool
) -> LayoutPlanner:
    """Return the planner of a server's target.

    `first_split` is the first layout of a target that does not fit this machine, or None if the target fits.
    With None, the caller must replace the planner's `baseline` (the unsplit pass times) with measured times.
    """
    model = verifier.model
    caches = model.cache_sizes
    if first_split is None:
        # Every layout must hold one request of the planned context length. Beyond that, only speed matters.
        one_context_shape = CacheShape(model.planned.slots, model.planned.max_context, model.planned.max_context)
        caches = replace(caches, smallest=one_context_shape, preferred=one_context_shape)
    else:
        offloaded_tokens = int(caches.planned.offload_bytes / max(1, first_split.planner.sizes.position_bytes))
        preferred_shape = caches.preferred._replace(kv_cache_tokens=caches.planned.kv_cache_tokens + offloaded_tokens)
        caches = replace(caches, smallest=first_split.planner.sizes.caches.smallest, preferred=preferred_shape)
    sizes = ModelSizes.of(model.pair.engine, caches)
    model.pair.engine.source.close()  # frees the large GGUF header that `ModelSizes.of` has read again
    drafter_bytes, drafter_position_bytes = _count_drafter_bytes(verifier)
    ends = sizes.costs.ends._replace(position_bytes=drafter_position_bytes)
    sizes = replace(sizes, costs=sizes.costs._replace(ends=ends))

    if first_split is None:
        return LayoutPlanner(
            sizes=sizes,
            baseline=estimate_baseline(sizes.work, sizes.costs, _NOMINAL_SPEED),
            obstacles=obstacles,
            is_forced=is_forced,
            host_bytes=math.inf if caches.largest == caches.planned else _count_planned_bytes(sizes),
            fits_host=True,
        )
    # The first guests must still suffice with the drafter. So the drafter's smallest KV cache is taken from the host's
    # safety margin, and so are the drafter's weights if they do not fit otherwise.
    host_bytes = first_split.planner.host_bytes + drafter_position_bytes * caches.smallest.kv_cache_tokens
    planner = replace(first_split.planner, sizes=sizes, obstacles=obstacles, host_bytes=host_bytes, is_starting=False)
    planner_with_drafter = replace(planner, host_bytes=host_bytes - drafter_bytes)
    return planner_with_drafter if planner_with_drafter.choose(first_split.layout.guests) else planner


def _count_drafter_bytes(verifier: VerifierRunner) -> tuple[float, int]:
    """Return the memory that drafting takes on this machine: for weights, and for each token of the KV pool."""
    model = verifier.model
    if model.pair.drafter is None:
        return 0, 0
    drafter_config = model.pair.drafter.config
    weight_bytes: float = 0
    position_bytes = _TAP_BYTES * drafter_config.tap_width
    if verifier.drafts_locally:
        footprint = drafter_config.footprint(process_setup.draft_engine_options(model.requested))
        weight_bytes = footprint.weight_bytes
        position_bytes += int(footprint.position_bytes)
    # With a draft context window, the per-token memory is bounded, and fits into the safety margin.
    return weight_bytes, 0 if drafter_config.draft_window else position_bytes


def _count_planned_bytes(sizes: ModelSizes) -> float:
    """Return the memory that the plan has given to the whole target and its caches."""
    planned_limits = sizes.caches.planned
    shape = CacheShape(planned_limits.slots, planned_limits.max_context, planned_limits.kv_cache_tokens)
    parts = (*sizes.costs.layers, sizes.costs.ends)
    return sum(count_layer_bytes(part, shape) for part in parts) + planned_limits.offload_bytes
