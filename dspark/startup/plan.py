"""Plans memory: chooses the GPU layers, the context, the slots and the cache sizes that fit a machine.

The planner is pure arithmetic on footprints. It neither measures a machine nor changes an engine, so it can plan for
any machine. It keeps the sizes that the user has given, and chooses the others so that all caches can be full at once
while a safety margin stays free. Each candidate is a `MemoryLayout`, which knows whether it fits.

A `Footprint` lists the bytes that a model needs. A *saved state* is a snapshot of a recurrent or sliding-window model,
from which a cached prefix can resume. A *side request* is a short request between two turns of a chat, such as for its
title.

1. Try every combination of a context up to 32K tokens, one or two slots, a place for the drafter or none, and a
   micro-batch size. Give each as many GPU layers as fit, offloading MoE experts to the host before whole layers. Take
   the combination with the best `PlanRanking`.
2. If the best misses a goal, rank the same combinations with an 8-bit KV cache too, unless they exceed 32K tokens.
3. If nothing fits, take the smallest configuration, and report that it does not fit.
4. Spend the remaining memory on some GPU layers of a draft model, a longer context, more slots and a larger KV pool.
   Beyond 32K tokens, the KV cache keeps to the soft limit of `layout.KvBudget`, which leaves memory to other programs,
   except with llama.cpp on a GPU.
5. Give part of the remaining RAM to the prefix cache's *RAM tier*, which holds offloaded prefixes.

Whatever fits a machine also fits a larger machine, so more memory never gives a plan with a lower ranking.
Whether other machines hold some of the target's layers is decided earlier, in `spread`.
The engine `cuda` has a planner of its own, `paged_plan`.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from copy import replace
from enum import Enum, auto
from itertools import product
from typing import NamedTuple

from msgspec import Struct

from dspark.errors import UserError
from dspark.models.config import ModelConfigError
from dspark.models.engines.device import RPC
from dspark.models.engines.footprint import PLANNED, Footprint
from dspark.startup.capacity import VERIFIER_SLOTS
from dspark.startup.layout import (
    ESSENTIAL_SAVED_STATES,
    MIN_CONTEXT_TOKENS,
    NO_DRAFTER,
    NOTHING_RESERVED,
    PREFERRED_CONTEXT_TOKENS,
    DrafterCost,
    MemoryKind,
    MemoryLayout,
)
from dspark.startup.memory_use import (
    GIB,
    CacheShape,
    MemoryAmount,
    host_usage,
    obtainable_host_bytes,
    sum_usage,
)
from dspark.startup.request import AUTO, given_or
from dspark.startup.settings import ModelOptions

ESSENTIAL_CONTEXT_TOKENS = 16_384
"""The context that a coding agent needs to work at all. It comes before everything else."""
SAVED_STATES_PER_SLOT = 4
"""The recurrent states that a chat saves: after its system prompt, its last question, its prompt and its answer."""
SLOT_GROWTH_TOLERANCE = 0.1
"""The share by which further slots may grow the KV cache, even if it then exceeds its soft limit."""
MAX_PREFIX_CACHE_GIB = 8.0


class PlanRanking(NamedTuple):
    """The planner's goals, the most important first. Rankings compare as tuples, and greater is better."""

    essential_context_tokens: int
    """The context, counted up to `ESSENTIAL_CONTEXT_TOKENS`."""
    saved_states: int
    """The saved states that the prefix cache has room for, counted up to `ESSENTIAL_SAVED_STATES`."""
    gpu_layers: int
    """The layers whose dense weights and KV cache are on a GPU, wherever their experts are."""
    has_second_slot: bool
    survives_side_request: bool
    """Whether a chat stays cached while another request runs: in its own slot, or else in the RAM tier."""
    has_target_specific_drafter: bool
    """Whether a drafter that was trained for this target, such as an MTP head, is kept."""
    preferred_context_tokens: int
    has_all_experts_on_gpu: bool
    has_unquantised_kv_cache: bool
    has_drafter: bool
    has_drafter_on_gpu: bool
    micro_batch_tokens: int
    """Each prefill pass uploads the experts that are in RAM to the GPU, so fewer and larger passes are then faster."""
    gpu_expert_bytes: int


class DrafterFallback(Enum):
    """The source of drafts when the drafter does not fit beside the target."""

    REMOTE_ONLY = auto()
    PROMPT_LOOKUP = auto()


class ContextLimit(Enum):
    """The reason why a context is shorter than the model allows. Each value is a phrase of the line at start-up."""

    MAX_CONTEXT = "set by --max-context"
    KV_CACHE_TOKENS = "limited by --kv-cache-tokens"
    MEMORY = "limited by free memory (see --max-context)"


class ContextChoice(Struct, frozen=True):
    tokens: int
    model_max_tokens: int
    limited_by: ContextLimit = ContextLimit.MAX_CONTEXT

    def __str__(self) -> str:
        if self.tokens >= self.model_max_tokens:
            return f"context: {self.tokens:,} tokens, the model's maximum"
        return f"context: {self.tokens:,} of the model's {self.model_max_tokens:,} tokens, {self.limited_by.value}"


class GpuLayers(NamedTuple):
    """The division of a model between GPUs and host. `is_planned` is False if the user gave the number of layers."""

    offloaded: int
    total: int
    device_names: str
    is_planned: bool
    cpu_moe_layers: int
    """The number of first layers whose MoE experts stay on the host."""
    micro_batch_tokens: int

    def __str__(self) -> str:
        layers = f"{self.offloaded} of {self.total} layers are on {self.device_names}"
        if self.offloaded and self.cpu_moe_layers:
            return f"{layers}, and the experts of {self.cpu_moe_layers} stay in RAM"
        return layers


class MemoryPlan(Struct, frozen=True, kw_only=True):
    """The planner's result, in which every size is resolved."""

    shape: CacheShape
    context: ContextChoice
    """`shape.max_context`, with what has limited it."""
    prefix_cache_gib: float
    needed_prefix_cache_gib: float
    """The smallest prefix cache with which a chat stays cached across a side request, such as one for its title."""
    peak_usage: MemoryAmount
    """The memory of the weights and of full KV caches, without the prefix cache and memory-mapped experts."""
    fits: bool
    """Whether all of that leaves the safety margins free."""
    gpu_layers: GpuLayers | None
    """The target's layers, or None if its engine cannot divide them."""
    draft_gpu_layers: GpuLayers | None
    has_int8_kv_cache: bool
    drafter_fallback: DrafterFallback | None
    """What replaces the local drafter, or None if it stays."""
    pool_bytes: int = 0
    """The size of a paged KV cache, or 0 for any other."""
    missing_gpu_bytes: float = 0
    """The VRAM that a server with a paged KV cache lacks. It cannot start, since it allocates everything at once."""

    @property
    def keeps_chat_cached(self) -> bool:
        """Whether the prefix cache is large enough to keep a chat across a side request."""
        return self.prefix_cache_gib >= self.needed_prefix_cache_gib

    def __str__(self) -> str:
        requests = f"up to {self.shape.slots} requests at once" if self.shape.slots > 1 else "1 request at a time"
        if self.pool_bytes:
            requests += f", in a KV cache of {self.shape.kv_cache_tokens:,} tokens ({self.pool_bytes / GIB:.2f} GiB)"
        elif self.shape.slots > 1 and self.shape.is_pool_shared:
            requests += f", which share a KV cache of {self.shape.kv_cache_tokens:,} tokens"
        parts = [str(self.context), requests]
        if self.gpu_layers:
            parts.append(str(self.gpu_layers))
        if self.has_int8_kv_cache:
            parts.append(
                "the KV cache has 8 bits to save memory, at some cost in quality (--kv-cache-dtype f16 keeps 16)"
            )
        if self.prefix_cache_gib:
            parts.append(f"prefix cache: up to {self.prefix_cache_gib:g} GiB of RAM")
        return "; ".join(parts)


def make_plan(
    target: Footprint,
    free: MemoryAmount,
    request: ModelOptions,
    drafter: DrafterCost = NO_DRAFTER,
    find_int8_target: Callable[[], Footprint | None] = lambda: None,
    reserved: MemoryAmount = NOTHING_RESERVED,
    *,
    padding_slots: int = 0,
) -> MemoryPlan:
    """Plan the memory of one machine. Raises UserError for a request that cannot be met.

    `find_int8_target` returns the target's footprint with an 8-bit KV cache, or None if it cannot have one. It opens
    the model again, so it is called only when needed. `reserved` is set aside for an image encoder.
    """
    check_request(target, free, request)
    ideal_context = longest_context(target.max_context, request)
    lengths = list_context_lengths(ideal_context.tokens) if request.max_context is AUTO else [ideal_context.tokens]
    ranked_lengths = [tokens for tokens in lengths if tokens <= PREFERRED_CONTEXT_TOKENS] or lengths
    smallest_shape = CacheShape(given_or(request.slots, 1), lengths[0], lengths[0])
    requested_layout = MemoryLayout(target, drafter, smallest_shape, free, request, reserved, padding_slots)

    # Step 1: rank all combinations.
    candidates = _fitting_combinations(requested_layout, ranked_lengths)

    # Step 2: rank them with an 8-bit KV cache too.
    misses_goal = not any(_meets_main_goals(layout, requested_layout, ranked_lengths[-1]) for layout in candidates)
    may_quantise = request.kv_cache_dtype == "auto" and ranked_lengths[-1] <= PREFERRED_CONTEXT_TOKENS
    int8_target = find_int8_target() if misses_goal and may_quantise else None
    if int8_target is not None:
        quantised_layout = replace(requested_layout, target=int8_target, has_int8_kv_cache=True)
        candidates += _fitting_combinations(quantised_layout, ranked_lengths)

    # Step 3: if nothing fits, take the smallest configuration.
    layout = max(candidates, key=_rank) if candidates else _smallest_layout(requested_layout)

    # Step 4: spend the remaining memory.
    layout = _add_draft_layers(layout, drafter)
    layout = _lengthen_context(layout, lengths)
    layout = _add_slots(layout)
    layout = _enlarge_pool(layout)
    _check_zero_filled_caches(layout)

    # Step 5: the prefix cache.
    prefix_cache_gib = given_or(request.prefix_cache_gib, default_prefix_cache_gib(layout))

    tokens = layout.shape.max_context
    context = ideal_context
    if tokens != ideal_context.tokens:
        context = ContextChoice(tokens, target.max_context, ContextLimit.MEMORY)
    workers = layout.drafter.workers
    is_drafter_dropped = bool(drafter.workers) and not workers
    return MemoryPlan(
        shape=layout.shape,
        context=context,
        prefix_cache_gib=prefix_cache_gib,
        needed_prefix_cache_gib=layout.chat_cache_gib(),
        peak_usage=MemoryAmount(layout.usage(MemoryKind.HOST).total_bytes, layout.usage(MemoryKind.GPU).total_bytes),
        fits=bool(candidates),
        gpu_layers=describe_layers(target, layout.target),
        draft_gpu_layers=describe_layers(drafter.workers[0], workers[0]) if workers else None,
        has_int8_kv_cache=layout.has_int8_kv_cache,
        drafter_fallback=choose_drafter_fallback(drafter.has_remote_workers) if is_drafter_dropped else None,
    )


def choose_drafter_fallback(has_remote_workers: bool) -> DrafterFallback:
    """Return what drafts in place of a dropped drafter.

    Compute buffers are only estimated, so a drafter that fits the plan can still fail to load. The loader then
    follows the same rule.
    """
    return DrafterFallback.REMOTE_ONLY if has_remote_workers else DrafterFallback.PROMPT_LOOKUP


def check_context(requested_tokens: int, model_max_tokens: int) -> None:
    """Raise ModelConfigError if the requested context is longer than the target supports."""
    if requested_tokens > model_max_tokens:
        raise ModelConfigError(
            f"--max-context {requested_tokens} is longer than the target's context: give at most {model_max_tokens}"
        )


def _rank(layout: MemoryLayout) -> PlanRanking:
    offload = layout.target.offload
    workers = layout.drafter.workers
    draft_offload = workers[0].offload if workers else None
    # Where the user has sized the prefix cache, the planner gives nothing up for its sake.
    cache_gib = layout.reserved_cache_gib if layout.request.prefix_cache_gib is AUTO else math.inf
    return PlanRanking(
        essential_context_tokens=min(layout.shape.max_context, ESSENTIAL_CONTEXT_TOKENS),
        saved_states=largest_fitting(
            range(ESSENTIAL_SAVED_STATES + 1), lambda count: layout.states_gib(count) <= cache_gib
        ),
        gpu_layers=offload.gpu_layers if offload else 0,
        has_second_slot=layout.shape.slots > 1,
        survives_side_request=layout.chat_cache_gib() <= cache_gib,
        has_target_specific_drafter=bool(workers) and layout.drafter.is_target_specific,
        preferred_context_tokens=layout.shape.max_context,
        has_all_experts_on_gpu=offload is None or offload.host_expert_bytes == 0,
        has_unquantised_kv_cache=not layout.has_int8_kv_cache,
        has_drafter=bool(workers),
        has_drafter_on_gpu=draft_offload is not None and draft_offload.gpu_layers > 0,
        micro_batch_tokens=layout.target.micro_batch_tokens,
        gpu_expert_bytes=offload.gpu_expert_bytes if offload else 0,
    )


def _meets_main_goals(layout: MemoryLayout, requested: MemoryLayout, preferred_tokens: int) -> bool:
    """Return whether the layout reaches every goal that ranks above an unquantised KV cache."""
    ideal_shape = CacheShape(given_or(requested.request.slots, 2), preferred_tokens, preferred_tokens)
    ideal = replace(requested, shape=ideal_shape, reserved_cache_gib=math.inf)
    return _rank(layout) > _rank(replace(ideal, has_int8_kv_cache=True))


def _fitting_combinations(requested: MemoryLayout, lengths: Sequence[int]) -> list[MemoryLayout]:
    """Return the combinations that fit (step 1). Contexts too short to rank best are not tried."""
    request = requested.request
    slot_counts = [1, 2] if request.slots is AUTO else [request.slots]
    drafters = list(_drafter_choices(requested.drafter))
    placements_by_batch = [_placements(target, request) for target in _micro_batch_choices(requested.target)]

    fitting: list[MemoryLayout] = []
    for tokens in reversed(lengths):
        for slots, drafter, placements in product(slot_counts, drafters, placements_by_batch):
            layout = replace(requested, drafter=drafter, shape=CacheShape(slots, tokens, tokens))
            layout = _fill_gpus(layout, placements)
            has_larger_batch = layout.target.micro_batch_tokens > requested.target.micro_batch_tokens
            if layout.fits() and (_uploads_experts(layout.target) or not has_larger_batch):
                fitting.append(_reserve_prefix_cache(layout))
        if fitting and tokens <= ESSENTIAL_CONTEXT_TOKENS:
            break
    return fitting


def _drafter_choices(drafter: DrafterCost) -> Iterator[DrafterCost]:
    """Yield the drafter on the GPU, on the host and dropped, as far as the planner may choose."""
    offload = drafter.workers[0].offload if drafter.workers else None
    if offload and offload.layers is PLANNED:
        yield _with_draft_layers(drafter, offload.total_layers)
        yield _with_draft_layers(drafter, 0)
    else:
        yield drafter
    if drafter.workers and drafter.is_optional:
        # Prompt lookup takes no memory, but a remote drafter's taps are kept here.
        yield replace(drafter, workers=()) if drafter.has_remote_workers else NO_DRAFTER


def _with_draft_layers(drafter: DrafterCost, layers: int) -> DrafterCost:
    return replace(drafter, workers=[worker.with_gpu_layers(layers) for worker in drafter.workers])


def _micro_batch_choices(target: Footprint) -> Iterator[Footprint]:
    yield target
    if target.offload and target.offload.moe_micro_batch_tokens > target.micro_batch_tokens:
        yield replace(target, micro_batch_tokens=target.offload.moe_micro_batch_tokens)


def _uploads_experts(target: Footprint) -> bool:
    offload = target.offload
    return offload is not None and offload.gpu_layers > 0 and offload.host_expert_bytes > 0


def _placements(model: Footprint, request: ModelOptions) -> list[Footprint]:
    """Return the ways to divide the model between host and GPUs, by ascending use of VRAM.

    A token reads all of a layer's dense weights and KV cache, but only a few of its experts. So the GPU first gets all
    layers without their experts, and then the experts, from the last layer down.
    """
    offload = model.offload
    if offload is None or offload.layers is not PLANNED:
        return [model]
    if request.fit == "off":
        return [model.with_gpu_layers(offload.total_layers)]
    layer_counts = range(offload.total_layers + 1)
    # Several GPUs share the layers by their number, so the last GPU would get all layers with experts. And on an
    # RPC server, each layer whose experts are here would add a round trip to every pass.
    has_one_local_gpu = len(offload.gpus) == 1 and offload.gpus[0].backend != RPC
    if not (request.n_cpu_moe is AUTO and has_one_local_gpu):
        return [model.with_gpu_layers(layers) for layers in layer_counts]

    moe_layers = len(offload.expert_bytes)
    offloads = [replace(offload, layers=layers, cpu_moe_layers=moe_layers) for layers in layer_counts]
    if not (model.pageable_bytes and offload.gpus[0].shares_memory):  # else experts would only shrink the page cache
        offloads += [replace(offloads[-1], cpu_moe_layers=layers) for layers in reversed(range(moe_layers))]
    return [replace(model, offload=placed_offload) for placed_offload in offloads]


def _fill_gpus(layout: MemoryLayout, placements: Sequence[Footprint]) -> MemoryLayout:
    target = largest_fitting(placements, lambda placement: replace(layout, target=placement).fits_on(MemoryKind.GPU))
    return replace(layout, target=target)


def _reserve_prefix_cache(layout: MemoryLayout) -> MemoryLayout:
    """Set aside as much of the RAM that keeps a chat cached as fits, unless the user has sized the prefix cache."""
    if layout.request.prefix_cache_gib is not AUTO:
        return layout
    sizes_gib = [layout.states_gib(count) for count in range(ESSENTIAL_SAVED_STATES + 1)]
    if layout.request.kv_cache_tokens is AUTO and layout.chat_cache_gib() <= MAX_PREFIX_CACHE_GIB:
        sizes_gib.append(layout.chat_cache_gib())
    layouts = [replace(layout, reserved_cache_gib=gib) for gib in sizes_gib]
    return largest_fitting(layouts, lambda candidate: candidate.fits_on(MemoryKind.HOST))


def _smallest_layout(requested: MemoryLayout) -> MemoryLayout:
    """Return the smallest configuration, for a machine on which nothing fits (step 3).

    It may still work, since the system can evict memory-mapped weights, and some KV caches take memory only as they
    fill. With such a cache the drafter stays if it fits beside a short context.
    """
    placements = _placements(requested.target, requested.request)
    drafters = _drafter_choices(requested.drafter)
    layouts = [_fill_gpus(replace(requested, drafter=drafter), placements) for drafter in drafters]
    if requested.target.cache_grows:
        return next((layout for layout in layouts if layout.with_context(MIN_CONTEXT_TOKENS).fits()), layouts[-1])
    return layouts[-1]


def longest_context(model_max_tokens: int, request: ModelOptions) -> ContextChoice:
    """Return the context that the request would get with unlimited memory."""
    if request.max_context is not AUTO:
        return ContextChoice(request.max_context, model_max_tokens)
    if request.kv_cache_tokens is not AUTO and request.kv_cache_tokens < model_max_tokens:
        return ContextChoice(request.kv_cache_tokens, model_max_tokens, ContextLimit.KV_CACHE_TOKENS)
    return ContextChoice(model_max_tokens, model_max_tokens)


def list_context_lengths(max_tokens: int) -> list[int]:
    """Return 2048, 2560, 3072, 3584, 4096, 5120 and so on, and last `max_tokens`.

    The steps are coarse, so that a little more or less free memory rarely changes the context between two starts.
    """
    round_lengths = (multiple << power for power in range(32) for multiple in (4, 5, 6, 7))
    return [*(tokens for tokens in round_lengths if MIN_CONTEXT_TOKENS <= tokens < max_tokens), max_tokens]


def _add_draft_layers(layout: MemoryLayout, requested_drafter: DrafterCost) -> MemoryLayout:
    """Give the remaining VRAM to a drafter that did not fit there whole (step 4)."""
    if not layout.drafter.workers:
        return layout
    draft_layers = describe_layers(requested_drafter.workers[0], layout.drafter.workers[0])
    if draft_layers is None or not draft_layers.is_planned:
        return layout
    layer_counts = range(draft_layers.offloaded, draft_layers.total + 1)
    layouts = [replace(layout, drafter=_with_draft_layers(requested_drafter, layers)) for layers in layer_counts]
    return largest_fitting(layouts, lambda candidate: candidate.fits_on(MemoryKind.GPU))


def _lengthen_context(layout: MemoryLayout, lengths: Sequence[int]) -> MemoryLayout:
    """Grow a context that has reached `PREFERRED_CONTEXT_TOKENS` as far as fits (step 4)."""
    current_tokens = layout.shape.max_context
    if current_tokens < PREFERRED_CONTEXT_TOKENS:
        return layout
    return largest_fitting(
        [layout.with_context(tokens) for tokens in lengths if tokens >= current_tokens], MemoryLayout.fits
    )


def _add_slots(layout: MemoryLayout) -> MemoryLayout:
    """Add as many slots as fit, unless the user has given their number (step 4)."""
    if layout.request.slots is not AUTO:
        return layout
    shapes = [layout.shape._replace(slots=slots) for slots in range(layout.shape.slots, VERIFIER_SLOTS + 1)]
    return replace(
        layout, shape=largest_fitting(shapes, lambda larger: layout.can_grow_to(larger, SLOT_GROWTH_TOLERANCE))
    )


def _enlarge_pool(layout: MemoryLayout) -> MemoryLayout:
    """Grow the KV pool from one context towards a full context for every slot (step 4)."""
    shape = layout.shape
    requested_tokens = layout.request.kv_cache_tokens
    all_slots_tokens = shape.slots * shape.max_context
    max_tokens = min(all_slots_tokens, given_or(requested_tokens, all_slots_tokens))
    if not layout.target.has_kv_pool:  # every slot has its own memory, which is counted already
        return replace(layout, shape=shape._replace(kv_cache_tokens=max_tokens))
    step_tokens = max(1024, max_tokens // 1024)
    sizes = [*range(shape.max_context, max_tokens, step_tokens), max_tokens]
    shapes = [shape._replace(kv_cache_tokens=tokens) for tokens in sizes]
    tolerance = 0 if requested_tokens is AUTO else math.inf  # a requested size may use the hard limit
    return replace(layout, shape=largest_fitting(shapes, lambda larger: layout.can_grow_to(larger, tolerance)))


def default_prefix_cache_gib(layout: MemoryLayout) -> float:
    """Return the default size of the prefix cache's RAM tier (step 5).

    It gets a quarter of the remaining RAM, or none if the user has bounded the KV cache. A recurrent model has few
    cache hits without saved states, so the states get what they need in either case, up to half of the remaining RAM.
    The RAM tier keeps what was reserved for it, and never uses the safety margin.
    """
    usage = layout.usage(MemoryKind.HOST)
    left_bytes = max(layout.idle_host_bytes() - usage.total_bytes, 0)
    state_bytes = min(SAVED_STATES_PER_SLOT * layout.shape.slots * layout.target.saved_state_bytes, left_bytes / 2)
    kv_bytes = left_bytes / 4 if layout.request.kv_cache_tokens is AUTO else 0
    wanted_gib = max(math.ceil(state_bytes / GIB * 10), math.floor(kv_bytes / GIB * 10)) / 10

    unreserved_bytes = layout.kv_budget(MemoryKind.HOST, usage.weight_bytes).hard_bytes - usage.kv_bytes
    available_gib = math.floor((layout.reserved_cache_gib + unreserved_bytes / GIB) * 100) / 100
    return max(layout.reserved_cache_gib, min(wanted_gib, available_gib, MAX_PREFIX_CACHE_GIB))


def describe_layers(requested: Footprint, placed: Footprint) -> GpuLayers | None:
    """Return where the layers of a model were `placed`, or None if its engine cannot divide them."""
    if requested.offload is None or placed.offload is None:
        return None
    return GpuLayers(
        offloaded=placed.offload.gpu_layers,
        total=placed.offload.total_layers,
        device_names=placed.offload.device_names,
        is_planned=requested.offload.layers is PLANNED,
        cpu_moe_layers=placed.offload.cpu_moe_layers,
        micro_batch_tokens=placed.micro_batch_tokens,
    )


def largest_fitting[Option](options: Sequence[Option], fits: Callable[[Option], bool]) -> Option:
    """Return the last of the ascending options that fits, or the first if none does."""
    fitting_count = bisect_left(options, True, key=lambda option: not fits(option))
    return options[max(fitting_count - 1, 0)]


def check_request(target: Footprint, free: MemoryAmount, request: ModelOptions) -> None:
    """Raise UserError for a context that the target lacks, or a prefix cache that exceeds the free RAM."""
    if request.max_context is not AUTO:
        check_context(request.max_context, target.max_context)
    requested_gib = given_or(request.prefix_cache_gib, 0)
    free_bytes = free.host_bytes
    if not (target.on_gpu or target.offload):
        free_bytes -= target.weight_bytes - target.pageable_bytes
    if requested_gib and not 0 < requested_gib * GIB <= free_bytes:
        raise UserError(
            f"--prefix-cache-gib {requested_gib:g}: only {max(free_bytes, 0) / GIB:.1f} GiB of memory are free beside "
            "the weights: give less, or leave it out"
        )


def _check_zero_filled_caches(layout: MemoryLayout) -> None:
    """Raise ModelConfigError for a KV cache that would get the process killed while llama.cpp fills it with zeros.

    Weights count for at most half of the RAM, because they are memory-mapped and the system can evict them.
    """
    models = layout.models
    shape = layout.shape
    host_bytes = obtainable_host_bytes(layout.target, layout.free.host_bytes)
    usages = [host_usage(replace(model, states_per_slot=0), shape) for model in models]
    needed_bytes = sum(usage.kv_bytes for model, usage in zip(models, usages, strict=True) if model.cache_is_cleared)
    left_bytes = host_bytes - min(sum_usage(usages).weight_bytes, host_bytes / 2)
    if needed_bytes > left_bytes:
        raise ModelConfigError(
            f"llama.cpp cannot make a cache of {shape.kv_cache_tokens:,} tokens for {shape.slots} requests (it would "
            f"take {needed_bytes / GIB:.1f} GiB of the host's memory, and {left_bytes / GIB:.1f} GiB are free beside "
            "the weights): give fewer --slots, or a smaller --max-context"
        )
