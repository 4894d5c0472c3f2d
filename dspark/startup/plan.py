"""Plans memory: chooses the GPU layers, the context, the slots and the cache sizes that fit a machine.

The planner is pure arithmetic on footprints. It neither measures a machine nor changes an engine, so it can plan for
any machine. It keeps the sizes that the user has given, and chooses the others so that all caches can be full at once.

Memory is allocated in this order:

1. Put as many layers as possible on the GPUs, and give one request the longest context that then fits.
2. Drop an optional drafter if it costs the target GPU layers, or context below `PREFERRED_CONTEXT_TOKENS`.
3. Add slots for concurrent requests.
4. Enlarge the KV pool that the slots share.
5. Give part of the remaining RAM to the prefix cache.

A plan is *tight* if it leaves layers on the host, or a context below `TIGHT_CONTEXT_TOKENS`. The fallbacks follow, and
each of them allocates again:

6. If the plan is tight, quantise the KV cache to 8 bits where that improves it.
7. If it is still tight, drop an optional drafter in the target's process where that improves it.
8. Replace a dropped drafter: with the same drafter on other machines if there are any, or else with prompt lookup.

Whether other machines hold some of the target's layers is decided earlier, in `spread`.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple, TypeVar

from dspark.errors import UserError
from dspark.models.config import ModelConfigError
from dspark.models.engines.footprint import Footprint
from dspark.startup.capacity import VERIFIER_SLOTS
from dspark.startup.memory_use import (
    GIB,
    MARGIN_BYTES,
    CacheShape,
    Memory,
    Usage,
    cached_tokens,
    gpu_overhead_bytes,
    gpu_usage,
    host_usage,
    sum_usage,
    usable_vram_bytes,
)
from dspark.startup.request import AUTO, MemoryRequest, given_or

MIN_CONTEXT_TOKENS = 2048
"""The shortest context that the planner chooses, even where it does not fit."""
TIGHT_CONTEXT_TOKENS = 16_384
"""The context below which an 8-bit KV cache is a smaller loss than the missing tokens."""
PREFERRED_CONTEXT_TOKENS = 32_768
"""The context that reasoning models need. Up to here the KV cache may use its hard limit, and later the soft one."""
SLOT_GROWTH_TOLERANCE = 0.1
"""The share by which further slots may grow the KV cache past its soft limit."""
MAX_PREFIX_CACHE_GIB = 8.0
"""The most RAM that the prefix cache gets by default."""
SAVED_STATES_PER_SLOT = 4
"""The recurrent states that a chat saves: after its system prompt, its last question, its prompt and its answer."""

Candidate = TypeVar("Candidate")


@dataclass(frozen=True, slots=True, kw_only=True)
class DrafterCost:
    """The memory that drafting takes on the target's machine, and when the planner may save it."""

    workers: Sequence[Footprint] = ()
    """One equal footprint for each local worker."""
    tap_bytes_per_token: int = 0
    """The RAM in which the verifier keeps a token's taps (auxiliary hidden states), also for a remote drafter."""
    max_tap_tokens: int | None = None
    """The most tokens of a slot whose taps are kept, or None if the drafter reads the whole context."""
    is_optional: bool = False
    """Whether dspark chose the drafter. One that the user named is never dropped."""
    is_large: bool = False
    """Whether it has enough weights of its own to compete with the target (step 2)."""
    is_in_process: bool = False
    has_remote_workers: bool = False


NO_DRAFTER = DrafterCost()


class DrafterFallback(Enum):
    """The source of drafts when the drafter does not fit beside the target."""

    REMOTE_ONLY = auto()
    PROMPT_LOOKUP = auto()


class ContextLimit(Enum):
    """The reason why a context is shorter than the model allows, in the words of the start-up line."""

    MAX_CONTEXT = "set by --max-context"
    KV_CACHE_TOKENS = "limited by --kv-cache-tokens"
    MEMORY = "limited by free memory (see --max-context)"


@dataclass(frozen=True, slots=True)
class Context:
    """The chosen context length."""

    tokens: int
    model_max_tokens: int
    limited_by: ContextLimit = ContextLimit.MAX_CONTEXT

    def __str__(self) -> str:
        if self.tokens >= self.model_max_tokens:
            return f"context: {self.tokens:,} tokens, the model's maximum"
        return f"context: {self.tokens:,} of the model's {self.model_max_tokens:,} tokens, {self.limited_by.value}"


class GpuLayers(NamedTuple):
    """The division of a model's layers between GPUs and host. `is_planned` is False if the user gave the number."""

    offloaded: int
    total: int
    device_names: str
    is_planned: bool


class Quality(NamedTuple):
    """The two things that fallbacks try to improve, the more important first. Greater is better."""

    has_all_gpu_layers: bool
    useful_context_tokens: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The planner's result, in which every size is resolved."""

    context: Context
    slots: int
    kv_pool_tokens: int
    """The most tokens that all slots hold together."""
    prefix_cache_gib: float
    peak_usage: Memory
    """The memory of the weights and of full KV caches, without the prefix cache."""
    gpu_layers: GpuLayers | None
    """The target's layers, or None if its engine cannot divide them."""
    draft_gpu_layers: GpuLayers | None
    has_int8_kv_cache: bool = False
    drafter_fallback: DrafterFallback | None = None
    """What replaces the local drafter, or None if it stays."""

    @property
    def is_pool_shared(self) -> bool:
        """Whether the KV pool is too small for every slot to fill its context."""
        return self.kv_pool_tokens < self.slots * self.context.tokens

    @property
    def quality(self) -> Quality:
        layers = self.gpu_layers
        lacks_layers = layers is not None and layers.is_planned and layers.offloaded < layers.total
        return Quality(not lacks_layers, min(self.context.tokens, PREFERRED_CONTEXT_TOKENS))

    @property
    def is_tight(self) -> bool:
        is_short = self.context.limited_by is ContextLimit.MEMORY and self.context.tokens < TIGHT_CONTEXT_TOKENS
        return is_short or not self.quality.has_all_gpu_layers

    def __str__(self) -> str:
        requests = f"up to {self.slots} requests at once" if self.slots > 1 else "1 request at a time"
        if self.slots > 1 and self.is_pool_shared:
            requests += f", which share a KV cache of {self.kv_pool_tokens:,} tokens"
        parts = [str(self.context), requests]
        layers = self.gpu_layers
        if layers:
            parts.append(f"{layers.offloaded} of {layers.total} layers are on {layers.device_names}")
        if self.has_int8_kv_cache:
            parts.append("the KV cache has 8 bits to save memory (--kv-cache-dtype f16 keeps 16)")
        if self.prefix_cache_gib:
            parts.append(f"prefix cache: up to {self.prefix_cache_gib:g} GiB of RAM")
        return "; ".join(parts)


def make_plan(
    target: Footprint,
    free: Memory,
    request: MemoryRequest,
    drafter: DrafterCost = NO_DRAFTER,
    find_int8_target: Callable[[], Footprint | None] = lambda: None,
) -> Plan:
    """Plan the memory of one machine. Raises UserError for a request that cannot be met.

    `find_int8_target` returns the target's footprint with an 8-bit KV cache, or None if it cannot have one. It opens
    the model again, so it is called only when needed.
    """
    # Steps 1 to 5.
    plan = _allocate(target, free, request, drafter)

    # Step 6: quantise the KV cache.
    has_int8_kv_cache = False
    int8_target = find_int8_target() if plan.is_tight and request.allows_int8_kv_cache else None
    if int8_target is not None:
        int8_plan = _allocate(int8_target, free, request, drafter)
        if int8_plan.quality > plan.quality:
            plan = int8_plan
            target = int8_target
            has_int8_kv_cache = True

    # Step 7: drop a drafter in the target's process. An MTP head shares the target's matrices, so step 2 kept it.
    if plan.is_tight and drafter.is_optional and drafter.is_in_process:
        target_only = _allocate(target, free, request, NO_DRAFTER)
        if target_only.quality > plan.quality:
            plan = replace(target_only, drafter_fallback=choose_drafter_fallback(drafter.has_remote_workers))

    # Step 8: replace a dropped drafter. Prompt lookup takes no memory, but a remote drafter's taps are kept here.
    if plan.drafter_fallback is DrafterFallback.REMOTE_ONLY:
        taps_only = replace(drafter, workers=(), is_optional=False)
        remote_plan = make_plan(target, free, request, taps_only, find_int8_target)
        plan = replace(remote_plan, drafter_fallback=DrafterFallback.REMOTE_ONLY)

    return replace(plan, has_int8_kv_cache=has_int8_kv_cache or plan.has_int8_kv_cache)


def choose_drafter_fallback(has_remote_workers: bool) -> DrafterFallback:
    """Return what drafts in place of a dropped drafter (step 8).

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


def _allocate(target: Footprint, free: Memory, request: MemoryRequest, drafter: DrafterCost) -> Plan:
    """Run steps 1 to 5."""
    if request.max_context is not AUTO:
        check_context(request.max_context, target.max_context)
    reserved_gib = given_or(request.prefix_cache_gib, 0.0)
    if reserved_gib:
        _check_prefix_cache_size(target, free.host_bytes, reserved_gib)
    available = Memory(free.host_bytes - reserved_gib * GIB, free.gpu_bytes)

    # Step 1: GPU layers, and the context of one request.
    layout, context, shape = _fit_layers_and_context(_Layout(target, drafter, available, request))
    gpu_layers = _describe_layers(target, layout.target)

    # Step 2: drop an optional drafter that takes too much from the target.
    if drafter.workers and drafter.is_optional and drafter.is_large:
        target_only = _allocate(target, free, request, NO_DRAFTER)
        loses_context = context.tokens < target_only.quality.useful_context_tokens
        loses_layers = gpu_layers and target_only.gpu_layers and gpu_layers.offloaded < target_only.gpu_layers.offloaded
        if loses_context or loses_layers or not layout.fits_drafter(shape):
            return replace(target_only, drafter_fallback=choose_drafter_fallback(drafter.has_remote_workers))

    # Step 3: slots.
    shape = _add_slots(layout, shape)

    # Step 4: the KV pool.
    shape = _enlarge_pool(layout, shape)
    _check_zero_filled_caches(layout.models, free.host_bytes, shape)

    # Step 5: the prefix cache.
    prefix_cache_gib = _size_prefix_cache(layout, shape) if request.prefix_cache_gib is AUTO else reserved_gib

    return Plan(
        context=context,
        slots=shape.slots,
        kv_pool_tokens=shape.pool_tokens,
        prefix_cache_gib=prefix_cache_gib,
        peak_usage=Memory(layout.usage(shape, _Device.HOST).total_bytes, layout.usage(shape, _Device.GPU).total_bytes),
        gpu_layers=gpu_layers,
        draft_gpu_layers=_describe_layers(drafter.workers[0], layout.drafter.workers[0]) if drafter.workers else None,
    )


class _Device(Enum):
    """The two kinds of memory. All GPUs count as one."""

    HOST = auto()
    GPU = auto()


class _KvBudget(NamedTuple):
    """The limits for all KV caches on one device. The soft limit leaves memory to activations and other programs."""

    soft_bytes: float
    hard_bytes: float


@dataclass(frozen=True, slots=True)
class _Layout:
    """The target and its local drafters on one machine. It answers whether a KV cache of some shape fits there."""

    target: Footprint
    drafter: DrafterCost
    free: Memory
    request: MemoryRequest

    @property
    def models(self) -> list[Footprint]:
        return [*self.drafter.workers, self.target]

    def usage(self, shape: CacheShape, device: _Device) -> Usage:
        """Return what all models take of the device. Taps count as KV cache on the host."""
        padded = shape._replace(slots=shape.slots + self.request.padding_slots)
        if device is _Device.GPU:
            return sum_usage([gpu_usage(model, padded) for model in self.models])
        tap_context_tokens = min(shape.context_tokens, self.drafter.max_tap_tokens or shape.context_tokens)
        tap_tokens = cached_tokens(self.target, padded._replace(context_tokens=tap_context_tokens))
        taps = Usage(weight_bytes=0, kv_bytes=tap_tokens * self.drafter.tap_bytes_per_token)
        return sum_usage([taps, *(host_usage(model, padded) for model in self.models)])

    def kv_budget(self, shape: CacheShape, device: _Device) -> _KvBudget:
        """Return how much of the device the KV caches may take beside the weights."""
        weight_bytes = self.usage(shape, device).weight_bytes
        if device is _Device.HOST:
            left_bytes = max(self.free.host_bytes - weight_bytes, 0)
            # A preallocated KV cache takes all its RAM at once, from a host that has other uses for it.
            is_preallocated = not (self.target.on_gpu or self.target.cache_grows)
            soft_bytes = left_bytes / 4 if is_preallocated else left_bytes / 2
            return _KvBudget(soft_bytes, max(left_bytes / 2, left_bytes - MARGIN_BYTES))

        # The limits below already leave one process's overhead free, so the largest is not counted here.
        overheads = sorted(gpu_overhead_bytes(model) for model in self.models)
        used_bytes = weight_bytes + sum(overheads[:-1])
        offload = next((model.offload for model in reversed(self.models) if model.offload), None)
        if offload and not self.target.on_gpu:
            left_bytes = max(usable_vram_bytes(offload) - used_bytes, 0)
            return _KvBudget(left_bytes, left_bytes)
        left_bytes = max(self.free.gpu_bytes - used_bytes, 0)
        return _KvBudget(left_bytes / 2, max(left_bytes / 2, left_bytes - 2 * MARGIN_BYTES))

    def fits_context(self, shape: CacheShape) -> bool:
        """Return whether this context fits, before any slots are added."""
        # With a sliding window only the rotary tables grow with the context. They may take 1 % of the memory.
        free_bytes = self.free.gpu_bytes if self.target.on_gpu else self.free.host_bytes
        if shape.context_tokens * self.target.table_bytes > free_bytes / 100:
            return False
        may_use_hard_limit = cached_tokens(self.target, shape) <= PREFERRED_CONTEXT_TOKENS
        for device in _Device:
            budget = self.kv_budget(shape, device)
            limit_bytes = budget.hard_bytes if may_use_hard_limit else budget.soft_bytes
            if self.usage(shape, device).kv_bytes > limit_bytes:
                return False
        return True

    def fits_growth(self, current: CacheShape, larger: CacheShape, tolerance: float) -> bool:
        """Return whether the larger shape fits. Growth by a share up to `tolerance` may exceed the soft limit."""
        for device in _Device:
            budget = self.kv_budget(current, device)
            current_bytes = self.usage(current, device).kv_bytes
            tolerated_bytes = min(budget.hard_bytes, (1 + tolerance) * current_bytes)
            if self.usage(larger, device).kv_bytes > max(current_bytes, budget.soft_bytes, tolerated_bytes):
                return False
        return True

    def fits_drafter(self, shape: CacheShape) -> bool:
        """Return whether the drafter's device holds all weights and KV caches that are placed on it."""
        if self.target.cache_grows:  # it takes memory only as it fills, so it is enough that a short context fits
            tokens = min(MIN_CONTEXT_TOKENS, shape.context_tokens)
            shape = CacheShape(shape.slots, tokens, tokens)
        device = _Device.GPU if self.drafter.workers[0].on_gpu else _Device.HOST
        budget_bytes = self.kv_budget(shape, device).hard_bytes
        return budget_bytes > 0 and self.usage(shape, device).kv_bytes <= budget_bytes


def _fit_layers_and_context(unplaced: _Layout) -> tuple[_Layout, Context, CacheShape]:
    """Place the layers, and choose the longest context that fits beside them (step 1)."""
    request = unplaced.request
    longest = _longest_context(unplaced.target.max_context, request)
    lengths = _context_lengths_up_to(longest.tokens) if request.max_context is AUTO else [longest.tokens]
    shapes = [CacheShape(given_or(request.slots, 1), tokens, tokens) for tokens in lengths]
    shortest = shapes[0]
    preferred = _largest(shapes, lambda shape: shape.context_tokens <= PREFERRED_CONTEXT_TOKENS)

    layout = _place_layers(unplaced, shortest, preferred)
    chosen = _largest(shapes, layout.fits_context)
    if chosen.context_tokens < preferred.context_tokens:
        # If the host's RAM is what limits the context, the VRAM that was set aside for it can hold more layers.
        layout = _place_layers(unplaced, shortest, chosen)

    if chosen.context_tokens == longest.tokens:
        return layout, longest, chosen
    return layout, Context(chosen.context_tokens, longest.model_max_tokens, ContextLimit.MEMORY), chosen


def _longest_context(model_max_tokens: int, request: MemoryRequest) -> Context:
    """Return the context that the request would get with unlimited memory."""
    if request.max_context is not AUTO:
        return Context(request.max_context, model_max_tokens)
    if request.kv_cache_tokens is not AUTO and request.kv_cache_tokens < model_max_tokens:
        return Context(request.kv_cache_tokens, model_max_tokens, ContextLimit.KV_CACHE_TOKENS)
    return Context(model_max_tokens, model_max_tokens)


def _context_lengths_up_to(max_tokens: int) -> list[int]:
    """Return 2048, 2560, 3072, 3584, 4096, 5120 and so on, and last `max_tokens`.

    The steps are coarse, so that a little more or less free memory rarely changes the context between two starts.
    """
    round_lengths = (multiple << power for power in range(32) for multiple in (4, 5, 6, 7))
    return [*(tokens for tokens in round_lengths if MIN_CONTEXT_TOKENS <= tokens < max_tokens), max_tokens]


def _place_layers(layout: _Layout, shortest: CacheShape, preferred: CacheShape) -> _Layout:
    """Choose the GPU layers of the target, and then those of the drafters in the VRAM that is left.

    Having all layers on the GPUs is worth even the `shortest` context. If some must stay on the host in any case, the
    others leave VRAM for the `preferred` one.
    """
    workers = layout.drafter.workers
    placed_workers = [worker for worker in workers if not worker.offload or worker.offload.layers is not None]
    target = _offload_most_layers(layout.target, shortest, neighbours=placed_workers)
    if target.offload and target.offload.layers != len(target.offload.parts) - 1:
        target = _offload_most_layers(layout.target, preferred, neighbours=placed_workers)
    if workers:
        worker = _offload_most_layers(workers[0], preferred, neighbours=[target], replicas=len(workers))
        workers = [worker] * len(workers)
    return replace(layout, target=target, drafter=replace(layout.drafter, workers=workers))


def _offload_most_layers(
    model: Footprint, shape: CacheShape, neighbours: Sequence[Footprint], replicas: int = 1
) -> Footprint:
    """Return the model with as many GPU layers as fit beside its `neighbours`, unless the user has given the number."""
    offload = model.offload
    if offload is None or offload.layers is not None:
        return model

    def vram_bytes(models: Sequence[Footprint]) -> float:
        return sum(gpu_usage(one, shape).total_bytes + gpu_overhead_bytes(one) for one in models)

    # `vram_bytes` counts each process's overhead, so the margins are added back.
    budget_bytes = usable_vram_bytes(offload) + MARGIN_BYTES * len(offload.gpus) - vram_bytes(neighbours)
    candidates = [replace(model, offload=replace(offload, layers=layers)) for layers in range(len(offload.parts))]
    return _largest(candidates, lambda candidate: vram_bytes([candidate] * replicas) <= budget_bytes)


def _describe_layers(requested: Footprint, placed: Footprint) -> GpuLayers | None:
    if requested.offload is None or placed.offload is None:
        return None
    assert placed.offload.layers is not None
    return GpuLayers(
        offloaded=placed.offload.layers,
        total=len(placed.offload.parts) - 1,
        device_names=placed.offload.device_names,
        is_planned=requested.offload.layers is None,
    )


def _add_slots(layout: _Layout, shape: CacheShape) -> CacheShape:
    """Add as many slots as fit, unless the user has given their number (step 3)."""
    if layout.request.slots is not AUTO:
        return shape
    candidates = [shape._replace(slots=slots) for slots in range(1, VERIFIER_SLOTS + 1)]
    return _largest(candidates, lambda larger: layout.fits_growth(shape, larger, SLOT_GROWTH_TOLERANCE))


def _enlarge_pool(layout: _Layout, shape: CacheShape) -> CacheShape:
    """Grow the KV pool from one context towards a full context for every slot (step 4)."""
    requested_tokens = layout.request.kv_cache_tokens
    all_slots_tokens = shape.slots * shape.context_tokens
    max_tokens = min(all_slots_tokens, given_or(requested_tokens, all_slots_tokens))
    if not layout.target.has_kv_pool:  # every slot has its own memory, which step 3 has counted
        return shape._replace(pool_tokens=max_tokens)
    step_tokens = max(1024, max_tokens // 1024)
    sizes = [*range(shape.context_tokens, max_tokens, step_tokens), max_tokens]
    candidates = [shape._replace(pool_tokens=tokens) for tokens in sizes]
    tolerance = 0 if requested_tokens is AUTO else math.inf  # a requested size may use the hard limit
    return _largest(candidates, lambda larger: layout.fits_growth(shape, larger, tolerance))


def _size_prefix_cache(layout: _Layout, shape: CacheShape) -> float:
    """Return the default size of the prefix cache's RAM tier, in GiB with one decimal (step 5).

    It gets a quarter of the remaining RAM, or none if the user has bounded the KV cache. A recurrent model has few
    cache hits without saved states, so those get what they need in either case, up to half of the remaining RAM.
    """
    left_bytes = max(layout.free.host_bytes - layout.usage(shape, _Device.HOST).total_bytes, 0)
    state_bytes = min(SAVED_STATES_PER_SLOT * shape.slots * layout.target.saved_state_bytes, left_bytes / 2)
    kv_bytes = left_bytes / 4 if layout.request.kv_cache_tokens is AUTO else 0
    tenths_of_gib = max(math.ceil(state_bytes / GIB * 10), math.floor(kv_bytes / GIB * 10))
    return min(MAX_PREFIX_CACHE_GIB, tenths_of_gib / 10)


def _largest(candidates: Sequence[Candidate], fits: Callable[[Candidate], bool]) -> Candidate:
    """Return the last of the ascending candidates that fits, or the first if none does."""
    fitting_count = bisect_left(candidates, True, key=lambda candidate: not fits(candidate))
    return candidates[max(fitting_count - 1, 0)]


def _check_prefix_cache_size(target: Footprint, host_bytes: float, requested_gib: float) -> None:
    """Raise UserError if the requested prefix cache exceeds the RAM that the weights leave."""
    free_bytes = host_bytes if target.on_gpu or target.offload else host_bytes - target.weight_bytes
    if not 0 < requested_gib * GIB <= free_bytes:
        raise UserError(
            f"--prefix-cache-gib {requested_gib:g}: only {max(free_bytes, 0) / GIB:.1f} GiB of memory are free beside "
            "the weights: give less, or leave it out"
        )


def _check_zero_filled_caches(models: Sequence[Footprint], host_bytes: float, shape: CacheShape) -> None:
    """Raise ModelConfigError for a KV cache that would get the process killed while llama.cpp fills it with zeros.

    Weights count for at most half of the RAM, because they are memory-mapped and the system can evict them.
    """
    usages = [host_usage(replace(model, states_per_slot=0), shape) for model in models]
    needed_bytes = sum(usage.kv_bytes for model, usage in zip(models, usages, strict=True) if model.cache_is_cleared)
    left_bytes = host_bytes - min(sum_usage(usages).weight_bytes, host_bytes / 2)
    if needed_bytes > left_bytes:
        raise ModelConfigError(
            f"llama.cpp cannot make a cache of {shape.pool_tokens:,} tokens for {shape.slots} requests (it would take "
            f"{needed_bytes / GIB:.1f} GiB of the host's memory, and {left_bytes / GIB:.1f} GiB are free beside the "
            "weights): give fewer --slots, or a smaller --max-context"
        )
