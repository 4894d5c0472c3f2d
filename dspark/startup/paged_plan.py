"""Plans the memory of the engine `cuda`, whose KV cache is one pool of pages that is allocated at the start.

Like `plan`, this is pure arithmetic, and keeps the sizes that the user has given. A *slot* holds one running request.
It takes pages only as that request grows, so only a model with recurrent states or sliding windows pays much for one.

1. Take the longest context that fits. Drop an optional drafter if the target needs its memory.
2. Add as many slots as are useful.
3. Give the pool the rest, up to a full context for every slot.

The server may use the share `--gpu-memory-utilization` of the VRAM, but never more than is free. Without that option,
it exceeds the default share only for sizes that the user has given, for the context that a coding agent needs, and
for a few slots. It also leaves room if it *shares* the GPU with other models or workers, which may start later.
"""

import math
from copy import replace

from msgspec import Struct

from dspark.models.engines.footprint import Footprint
from dspark.models.engines.on_cuda.sizes import (
    LOOKAHEAD_TOKENS,
    PAGE_TOKENS,
    WINDOW_ROLLBACK_TOKENS,
    count_sampled_rows,
    count_window_pages,
)
from dspark.sampling.on_device.sizes import count_sampler_bytes
from dspark.startup import plan
from dspark.startup.capacity import VERIFIER_SLOTS
from dspark.startup.layout import (
    NO_DRAFTER,
    NOTHING_RESERVED,
    PREFERRED_CONTEXT_TOKENS,
    DrafterCost,
    MemoryKind,
    MemoryLayout,
)
from dspark.startup.memory_use import GIB, CacheShape, MemoryAmount, gpu_overhead_bytes, gpu_usage
from dspark.startup.plan import ContextChoice, ContextLimit, MemoryPlan, largest_fitting
from dspark.startup.request import AUTO, given_or
from dspark.startup.settings import ModelOptions
from dspark.startup.settings.model import DEFAULT_GPU_MEMORY_UTILIZATION, MAX_SLOTS

USEFUL_SLOT_TOKENS = 512
"""The pool's tokens for each slot, below which more slots would only preempt each other."""
HOST_RESERVE_BYTES = 8 * GIB
"""The RAM that stays free for the host if the GPU has no memory of its own, but at most a quarter of all RAM."""

_DRIVER_BYTES = GIB // 2
"""An estimate of the driver's context, of loaded kernels, and of the allocator's slack."""
_SCRATCH_BYTES = GIB // 4
"""The scratch memory of attention, and the CUDA graphs themselves."""
_NCCL_BYTES = GIB // 2
"""An estimate of NCCL's buffers, which it allocates after the plan is made."""
_LOGIT_BYTES = 2 * 4  # in fp32: the round's own, and as many in the memory pool of its graphs
_HISTORY_BYTES_PER_TOKEN = 8
_SLACK_TOKENS = 256
_SLACK_TOKENS_PER_SLOT = PAGE_TOKENS + LOOKAHEAD_TOKENS + 32
"""The pool's positions beyond `kv_cache_tokens`: for a last page that is not full, for lookahead, and for drafts."""


class PagedServer(Struct, frozen=True, kw_only=True):
    """What the plan needs to know of a server, beyond the footprints of its target and its workers."""

    vocab_size: int
    depth: int
    """The most draft tokens of a round."""
    gpu_total_bytes: float
    in_round_drafter: Footprint | None = None
    shares_gpu: bool = False
    has_ranks: bool = False
    """Whether the target is rank 0's share of a model. No other rank of equal shares needs more memory."""


class _PagedLayout(Struct, frozen=True):
    """One candidate. `base` has the cache shape, and counts the host's memory as it does for every engine."""

    base: MemoryLayout
    server: PagedServer
    is_unified: bool

    @property
    def has_local_drafter(self) -> bool:
        return bool(self.server.in_round_drafter or self.base.drafter.workers)

    @property
    def _paged_models(self) -> list[Footprint]:
        return [model for model in (self.base.target, self.server.in_round_drafter) if model]

    @property
    def has_states(self) -> bool:
        """Whether each slot has a recurrent state or a window, which may take as much memory as thousands of tokens."""
        return self.base.target.slot_bytes > 0 and self.base.shape.max_context > self.base.target.ring_positions

    @property
    def position_bytes(self) -> int:
        """The VRAM for each token of the pool, without the target's layers that keep only a sliding window."""
        return sum(model.position_bytes for model in self._paged_models)

    @property
    def _state_bytes(self) -> int:
        """The VRAM that a slot takes outside the pool, which is mostly a recurrent state."""
        target = self.base.target
        window_bytes = target.slot_bytes if target.ring_positions else 0
        return sum(model.slot_bytes for model in self._paged_models) - window_bytes

    @property
    def useful_slot_tokens(self) -> int:
        """The pool's tokens for each slot. States and windows may take as much memory as those tokens, but no more."""
        slot_bytes = sum(model.slot_bytes for model in self._paged_models) if self.has_states else 0
        equivalent_tokens = slot_bytes // max(self.position_bytes, 1)
        return min(self.base.shape.max_context, max(USEFUL_SLOT_TOKENS, equivalent_tokens))

    @property
    def pool_bytes(self) -> int:
        shape = self.base.shape
        tokens = shape.kv_cache_tokens + _SLACK_TOKENS + shape.slots * _SLACK_TOKENS_PER_SLOT
        return tokens * self.position_bytes + self._count_window_bytes(tokens)

    def _count_window_bytes(self, pool_tokens: int) -> int:
        """Return the VRAM of the target's sliding-window layers, which never have more pages than the others."""
        target = self.base.target
        if not target.ring_positions:
            return 0
        window = target.ring_positions - WINDOW_ROLLBACK_TOKENS
        position_bytes = target.slot_bytes // (count_window_pages(window) * PAGE_TOKENS)
        page_count = 1 + count_window_pages(window, self.base.shape.slots, target.micro_batch_tokens)
        return min(page_count * PAGE_TOKENS, pool_tokens) * position_bytes

    @property
    def gpu_bytes(self) -> float:
        """The VRAM of the server and its local workers."""
        shape = self.base.shape
        server = self.server
        weight_bytes = sum(model.weight_bytes for model in self._paged_models)
        sampled_rows = count_sampled_rows(shape.slots)
        pass_tokens = min(self.base.target.micro_batch_tokens, shape.kv_cache_tokens) + sampled_rows
        buffer_bytes = (
            pass_tokens * sum(model.activation_bytes for model in self._paged_models)
            + sampled_rows * server.vocab_size * _LOGIT_BYTES
            + shape.slots * shape.max_context * _HISTORY_BYTES_PER_TOKEN
            + count_sampler_bytes(shape.slots, server.vocab_size, sampled_rows, server.depth)
            + _SCRATCH_BYTES
            + (_NCCL_BYTES if server.has_ranks else 0)
        )
        workers = self.base.drafter.workers
        worker_bytes = sum(gpu_usage(worker, shape).total_bytes + gpu_overhead_bytes(worker) for worker in workers)
        state_bytes = shape.slots * self._state_bytes
        return _DRIVER_BYTES + weight_bytes + buffer_bytes + self.pool_bytes + state_bytes + worker_bytes

    @property
    def host_bytes(self) -> float:
        """The RAM of workers and of their taps, without the prefix cache."""
        return self.base.usage(MemoryKind.HOST).total_bytes

    def count_spare_gpu_bytes(self, default_share: float = DEFAULT_GPU_MEMORY_UTILIZATION) -> float:
        """Return the VRAM that the server could still take, which is negative if it takes too much."""
        free = self.base.free
        request = self.base.request
        total_bytes = self.server.gpu_total_bytes
        budget_bytes = min(given_or(request.gpu_memory_utilization, default_share) * total_bytes, free.gpu_bytes)
        if self.is_unified:
            reserve_bytes = min(HOST_RESERVE_BYTES, total_bytes / 4)
            prefix_cache_bytes = given_or(request.prefix_cache_gib, self.base.reserved_cache_gib) * GIB
            budget_bytes = min(budget_bytes, free.host_bytes - self.host_bytes - prefix_cache_bytes - reserve_bytes)
        return budget_bytes - self.gpu_bytes

    @property
    def leaves_room(self) -> bool:
        """Whether the pool is kept small for others on the GPU, because the user has not said how large it may be."""
        request = self.base.request
        return self.server.shares_gpu and request.gpu_memory_utilization is AUTO and request.kv_cache_tokens is AUTO

    def limit_pool_tokens(self, slots: int) -> int:
        """Return the largest pool that this many slots may get, however much memory there is."""
        request = self.base.request
        context_tokens = self.base.shape.max_context
        if self.leaves_room:
            slots = given_or(request.slots, min(slots, VERIFIER_SLOTS))
        return min(slots * context_tokens, given_or(request.kv_cache_tokens, slots * context_tokens))

    def fits(self) -> bool:
        """Return whether the layout fits at all, if need be beyond the default share."""
        return self.count_spare_gpu_bytes(default_share=1) >= 0 and self.base.fits_on(MemoryKind.HOST)

    def can_grow_to(self, larger: _PagedLayout) -> bool:
        """Return whether the larger layout fits, and leaves other programs their part of the RAM and the VRAM."""
        usage = larger.base.usage(MemoryKind.HOST)
        soft_host_bytes = larger.base.kv_budget(MemoryKind.HOST, usage.weight_bytes).soft_bytes
        fits_host = usage.kv_bytes <= soft_host_bytes or larger.host_bytes <= self.host_bytes
        return fits_host and larger.count_spare_gpu_bytes() >= (larger.pool_bytes if self.leaves_room else 0)

    def with_shape(self, slots: int, context_tokens: int, pool_tokens: int) -> _PagedLayout:
        return replace(self, base=replace(self.base, shape=CacheShape(slots, context_tokens, pool_tokens)))


def make_paged_plan(
    target: Footprint,
    free: MemoryAmount,
    request: ModelOptions,
    drafter: DrafterCost,
    server: PagedServer,
    reserved: MemoryAmount = NOTHING_RESERVED,
) -> MemoryPlan:
    """Plan the memory of one GPU and its host. Raises UserError for a request that cannot be met."""
    plan.check_request(target, free, request)
    ideal_context = plan.longest_context(target.max_context, request)
    lengths = plan.list_context_lengths(ideal_context.tokens) if request.max_context is AUTO else [ideal_context.tokens]
    shape = CacheShape(given_or(request.slots, 1), lengths[0], lengths[0])
    base = MemoryLayout(target, drafter, shape, free._replace(is_unified=False), request, reserved)
    requested = _PagedLayout(base, server, free.is_unified)

    # Step 1: the context and the drafter.
    candidates = [requested]
    if drafter.is_optional and requested.has_local_drafter:
        remaining_cost = replace(drafter, workers=()) if drafter.has_remote_workers else NO_DRAFTER
        target_alone = replace(server, in_round_drafter=None)
        candidates.append(replace(requested, base=replace(base, drafter=remaining_cost), server=target_alone))
    layout = max((_lengthen_context(candidate, lengths) for candidate in candidates), key=_rank)

    # Steps 2 and 3: the slots and the pool.
    layout = _enlarge_pool(_add_slots(_reserve_prefix_cache(layout)))

    shape = layout.base.shape
    context = ideal_context
    if shape.max_context != ideal_context.tokens:
        context = ContextChoice(shape.max_context, target.max_context, ContextLimit.MEMORY)
    cache_gib = layout.base.reserved_cache_gib if free.is_unified else plan.default_prefix_cache_gib(layout.base)
    workers = layout.base.drafter.workers
    is_drafter_dropped = requested.has_local_drafter and not layout.has_local_drafter
    return MemoryPlan(
        shape=shape,
        context=context,
        prefix_cache_gib=given_or(request.prefix_cache_gib, cache_gib),
        needed_prefix_cache_gib=layout.base.chat_cache_gib(),
        peak_usage=MemoryAmount(layout.host_bytes + (layout.gpu_bytes if free.is_unified else 0), layout.gpu_bytes),
        fits=layout.fits(),
        gpu_layers=None,
        draft_gpu_layers=plan.describe_layers(workers[0], workers[0]) if workers else None,
        has_int8_kv_cache=False,
        drafter_fallback=plan.choose_drafter_fallback(drafter.has_remote_workers) if is_drafter_dropped else None,
        pool_bytes=layout.pool_bytes,
        missing_gpu_bytes=max(-layout.count_spare_gpu_bytes(default_share=1), 0),
    )


def fit_follower_pool(share: Footprint, planned: CacheShape, free: MemoryAmount, gpu_total_bytes: float) -> int:
    """Return how many tokens of rank 0's `planned` pool fit on another rank, which has loaded its `share` already."""
    free = free._replace(gpu_bytes=free.gpu_bytes + _DRIVER_BYTES)  # that is taken by now, as are the weights
    unloaded = replace(share, weight_bytes=0, pinned_bytes=0)
    base = MemoryLayout(unloaded, NO_DRAFTER, planned, free._replace(is_unified=False), ModelOptions())
    layout = _PagedLayout(base, PagedServer(vocab_size=0, depth=0, gpu_total_bytes=gpu_total_bytes), free.is_unified)

    def fits(pool_tokens: int) -> bool:
        smaller = layout.with_shape(planned.slots, planned.max_context, pool_tokens)
        return smaller.count_spare_gpu_bytes(default_share=1) >= 0

    return largest_fitting(range(planned.kv_cache_tokens + 1), fits)


def _rank(layout: _PagedLayout) -> tuple[float, ...]:
    """Order the candidates by the goals of `plan.PlanRanking`. Of those that do not fit, the smallest is best."""
    if not layout.fits():
        return (0, layout.count_spare_gpu_bytes())
    tokens = layout.base.shape.max_context
    return (
        min(tokens, plan.ESSENTIAL_CONTEXT_TOKENS),
        layout.has_local_drafter and layout.base.drafter.is_target_specific,
        min(tokens, PREFERRED_CONTEXT_TOKENS),
        layout.has_local_drafter,
    )


def _reserve_prefix_cache(layout: _PagedLayout) -> _PagedLayout:
    """Keep an eighth of the spare unified memory for the prefix cache's RAM tier, before the pool takes it."""
    request = layout.base.request
    is_planned = request.prefix_cache_gib is AUTO and request.kv_cache_tokens is AUTO
    if not (layout.is_unified and is_planned):
        return layout
    spare_gib = max(layout.count_spare_gpu_bytes(), 0) / GIB
    cache_gib = min(math.floor(spare_gib / 8 * 10) / 10, plan.MAX_PREFIX_CACHE_GIB)
    return replace(layout, base=replace(layout.base, reserved_cache_gib=cache_gib))


def _lengthen_context(layout: _PagedLayout, lengths: list[int]) -> _PagedLayout:
    """Return the layout with the longest context that fits beside a few slots, or else with the shortest."""

    def fits(longer: _PagedLayout) -> bool:
        tokens = longer.base.shape.max_context
        if tokens <= plan.ESSENTIAL_CONTEXT_TOKENS:
            return longer.fits()
        if tokens <= PREFERRED_CONTEXT_TOKENS:
            return longer.fits() and longer.count_spare_gpu_bytes() >= 0
        return layout.can_grow_to(longer)

    def with_context(tokens: int) -> _PagedLayout:
        # A worker reserves a context for each slot. Without one or a state, a slot costs a few pages and logits.
        spared_up_to_tokens = PREFERRED_CONTEXT_TOKENS if layout.has_states else plan.ESSENTIAL_CONTEXT_TOKENS
        spares_slots = layout.base.drafter.workers or tokens <= spared_up_to_tokens
        slots = given_or(layout.base.request.slots, 2 if spares_slots else VERIFIER_SLOTS)
        return layout.with_shape(slots, tokens, tokens)

    longest = largest_fitting([with_context(tokens) for tokens in lengths], fits)
    return longest if longest.fits() else layout


def _add_slots(layout: _PagedLayout) -> _PagedLayout:
    """Add the slots for which the pool will have room, unless the user has given their number."""
    slots, context_tokens, pool_tokens = layout.base.shape
    if layout.base.request.slots is not AUTO:
        return layout
    slot_tokens = layout.useful_slot_tokens
    max_pool_tokens = layout.limit_pool_tokens(MAX_SLOTS)
    has_workers = bool(layout.base.drafter.workers)
    max_slots = max(VERIFIER_SLOTS, 0 if has_workers else min(max_pool_tokens // slot_tokens, MAX_SLOTS))
    layouts = [
        layout.with_shape(count, context_tokens, max(pool_tokens, min(count * slot_tokens, max_pool_tokens)))
        for count in range(slots, max_slots + 1)
    ]

    def fits(larger: _PagedLayout) -> bool:
        is_cheap = larger.base.shape.slots <= VERIFIER_SLOTS and not has_workers and not layout.has_states
        return larger.fits() if is_cheap else layout.can_grow_to(larger)

    return largest_fitting([layout, *layouts], fits)


def _enlarge_pool(layout: _PagedLayout) -> _PagedLayout:
    """Grow the pool towards a full context for every slot."""
    slots, context_tokens, pool_tokens = layout.base.shape
    max_tokens = max(layout.limit_pool_tokens(slots), pool_tokens)

    def with_pool(tokens: int) -> _PagedLayout:
        return layout.with_shape(slots, context_tokens, min(tokens, max_tokens))

    fits = layout.can_grow_to if layout.base.request.kv_cache_tokens is AUTO else _PagedLayout.fits
    sizes = range(pool_tokens, max_tokens + PAGE_TOKENS, PAGE_TOKENS)
    return with_pool(largest_fitting(sizes, lambda tokens: fits(with_pool(tokens))))
