"""Sizes the caches of a model that is split over several machines, so that no machine runs out of memory.

The *RAM tier* holds the prefixes that were offloaded from the KV pool. Every machine holds a part of each cached token,
so the fullest machine limits both. The engine then evicts and preempts before any machine overflows. Like `stage_cuts`,
this module is pure arithmetic.

The context length depends on which machines are present, and not on the order in which they joined. It is never
shorter than the length that the memory planner (`plan`) announced at start-up.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Struct

from dspark.models.engines.layer_ranges import ModelCosts
from dspark.models.saved import TRANSFER_BLOCK
from dspark.startup.cache_limits import CacheLimits
from dspark.startup.layout import PREFERRED_CONTEXT_TOKENS
from dspark.startup.memory_use import CacheShape
from dspark.startup.plan import list_context_lengths
from dspark.startup.stage_cuts import StageCapacity, StageDivision, can_hold, count_most_tokens, divide_layers

_TRANSIENT_TOKENS = 3 * TRANSFER_BLOCK
"""The cached tokens outside the pool and the RAM tier: the pool's spare entries, a running copy, and timing passes."""
_BORROWED_MARGIN_SHARE = 0.75
"""The part of a machine's safety margin that the KV pool may use to hold one whole context. Buffers need the rest."""


class CacheSizes(Struct, frozen=True, kw_only=True):
    """The range of a server's cache sizes, within which they follow the machines that are present."""

    smallest: CacheShape
    """The KV cache that must fit. It can be small, because a cache takes memory only as it fills."""
    preferred: CacheShape
    """The KV cache for which a division of the layers leaves room if it can. It includes any offloaded prefixes."""
    planned: CacheLimits
    """The sizes that the memory planner has printed at start-up."""
    largest: CacheLimits
    """The sizes with which the engine was started, and which it gets on machines with enough memory."""

    @classmethod
    def of(cls, shape: CacheShape) -> CacheSizes:
        """Return the sizes of a KV cache that has exactly this shape, and no RAM tier."""
        limits = CacheLimits(shape.max_context, shape.kv_cache_tokens, offload_bytes=0, slots=shape.slots)
        return cls(smallest=shape, preferred=shape, planned=limits, largest=limits)

    @property
    def wanted_context_tokens(self) -> int:
        """The context length that justifies adding a further machine, or a slower machine."""
        return max(self.planned.max_context, min(self.largest.max_context, PREFERRED_CONTEXT_TOKENS))

    @property
    def saturating_tokens(self) -> int:
        """The size of a KV pool beyond which more memory does not lengthen the context."""
        longest_tokens = self.largest.max_context
        return longest_tokens if longest_tokens <= self.wanted_context_tokens else 2 * longest_tokens

    def choose_context(self, held_tokens: float) -> int:
        """Return the context on machines that can hold this many tokens.

        As in the memory plan, a context beyond `PREFERRED_CONTEXT_TOKENS` takes at most half of the memory.
        """
        allowed_tokens = max(min(held_tokens, PREFERRED_CONTEXT_TOKENS), held_tokens / 2)
        return max(self.planned.max_context, round_context(allowed_tokens, self.largest.max_context))


class CacheSpace(NamedTuple):
    """One machine's memory for caches, and the cost of a token, a slot and an offloaded prefix there."""

    spare_bytes: float
    """The memory that is free after the machine's weights and its safety margin."""
    margin_bytes: float
    position_bytes: float
    """The bytes of each cached token in the machine's layers."""
    slot_bytes: float
    """The bytes of each slot in those layers, such as recurrent states."""
    offload_share: float
    """The machine's fraction of each offloaded prefix."""

    def count_bytes(self, kv_cache_tokens: float, offload_bytes: float, slots: int) -> float:
        """Return the bytes that a KV pool, a RAM tier and slots of these sizes take on this machine."""
        return kv_cache_tokens * self.position_bytes + offload_bytes * self.offload_share + slots * self.slot_bytes


def round_context(tokens: float, longest_tokens: int) -> int:
    """Round `tokens` down to one of the memory planner's context lengths, or to 0 if all of them are longer."""
    return max((length for length in list_context_lengths(longest_tokens) if length <= tokens), default=0)


def divide_for_caches(
    costs: ModelCosts, capacities: Sequence[StageCapacity], sizes: CacheSizes, wanted_tokens: int = 0
) -> StageDivision:
    """Divide the layers so that the context fits, or `wanted_tokens` if more, and as much of the preferred cache."""
    most_tokens = count_most_tokens(costs, capacities, sizes.smallest, max(sizes.saturating_tokens, wanted_tokens))
    max_context = min(most_tokens, max(sizes.choose_context(most_tokens), wanted_tokens))
    needed_shape = sizes.smallest._replace(kv_cache_tokens=max(max_context, sizes.smallest.kv_cache_tokens))
    shape = sizes.preferred
    while shape.kv_cache_tokens >= needed_shape.kv_cache_tokens:
        if can_hold(costs, capacities, shape):
            return divide_layers(costs, capacities, shape)
        shape = shape._replace(kv_cache_tokens=shape.kv_cache_tokens // 2)
    return divide_layers(costs, capacities, needed_shape)


def list_stage_spaces(
    costs: ModelCosts, capacities: Sequence[StageCapacity], all_layers: Sequence[range]
) -> list[CacheSpace]:
    """Return the memory for caches of each pipeline stage, in the order of the layers."""
    all_position_bytes = max(1, sum(layer.position_bytes for layer in costs.layers))
    all_slot_bytes = max(1, sum(layer.slot_bytes for layer in costs.layers))
    spaces = []
    for capacity, layers in zip(capacities, all_layers, strict=True):
        stage_parts = [costs.layers[index] for index in layers]
        # An offloaded prefix has KV entries and recurrent states in any proportion.
        offload_share = max(
            sum(layer.position_bytes for layer in stage_parts) / all_position_bytes,
            sum(layer.slot_bytes for layer in stage_parts) / all_slot_bytes,
        )
        if layers.stop == len(costs.layers):
            stage_parts.append(costs.ends)  # all that lies outside the layers, such as the LM head
        space = CacheSpace(
            spare_bytes=capacity.free_bytes - sum(part.weight_bytes for part in stage_parts),
            margin_bytes=capacity.margin_bytes,
            position_bytes=sum(part.position_bytes for part in stage_parts),
            slot_bytes=sum(part.slot_bytes for part in stage_parts),
            offload_share=offload_share,
        )
        spaces.append(space)
    return spaces


def count_held_tokens(spaces: Sequence[CacheSpace], slots: int, *, borrows_margin: bool = False) -> float:
    """Return the size of the largest KV pool that all machines hold, without a RAM tier.

    With `borrows_margin`, the pool may also take most of each machine's safety margin.
    """
    held_tokens = math.inf
    for space in spaces:
        left_bytes = space.spare_bytes - slots * space.slot_bytes
        if borrows_margin:
            left_bytes += _BORROWED_MARGIN_SHARE * space.margin_bytes
        if space.position_bytes:
            held_tokens = min(held_tokens, max(0, left_bytes) / space.position_bytes)
    return held_tokens


def limit_stage_caches(
    costs: ModelCosts, capacities: Sequence[StageCapacity], all_layers: Sequence[range], sizes: CacheSizes
) -> CacheLimits:
    spaces = list_stage_spaces(costs, capacities, all_layers)
    most_tokens = count_most_tokens(costs, capacities, sizes.smallest, sizes.saturating_tokens)
    held_context_tokens = round_context(count_held_tokens(spaces, sizes.smallest.slots), sizes.largest.max_context)
    max_context = min(sizes.choose_context(most_tokens), max(held_context_tokens, sizes.planned.max_context))
    return limit_caches(spaces, sizes, max_context)


def limit_caches(spaces: Sequence[CacheSpace], sizes: CacheSizes, max_context: int) -> CacheLimits:
    """Return the largest caches that all machines hold. One request with the whole context comes first."""
    slots = sizes.smallest.slots
    kv_cache_tokens = max(1, int(min(max_context, count_held_tokens(spaces, slots, borrows_margin=True))))
    limits = CacheLimits(max_context, kv_cache_tokens, offload_bytes=0, slots=slots)
    # A recurrent model has no cache hit without saved states, so the RAM tier grows before the pool.
    limits = _grow(spaces, limits, limits._replace(offload_bytes=sizes.planned.offload_bytes), memory_share=0.5)
    limits = _grow(spaces, limits, sizes.planned, memory_share=1)
    return _grow(spaces, limits, sizes.largest, memory_share=0.5)  # the other half stays with the machines' owners


def _grow(spaces: Sequence[CacheSpace], limits: CacheLimits, goal: CacheLimits, memory_share: float) -> CacheLimits:
    """Move all sizes the same part of the way towards `goal`, with a share of the memory that `limits` leave."""
    extra_tokens = max(0, goal.kv_cache_tokens - limits.kv_cache_tokens)
    extra_offload_bytes = max(0, goal.offload_bytes - limits.offload_bytes)
    extra_slots = max(0, goal.slots - limits.slots)
    fraction = 1.0
    for space in spaces:
        taken_bytes = space.count_bytes(limits.kv_cache_tokens + _TRANSIENT_TOKENS, limits.offload_bytes, limits.slots)
        if wanted_bytes := space.count_bytes(extra_tokens, extra_offload_bytes, extra_slots):
            fraction = min(fraction, memory_share * max(0, space.spare_bytes - taken_bytes) / wanted_bytes)
    if any(space.slot_bytes for space in spaces):  # otherwise a slot takes no memory
        extra_slots = int(fraction * extra_slots)
    return limits._replace(
        kv_cache_tokens=limits.kv_cache_tokens + int(fraction * extra_tokens),
        offload_bytes=limits.offload_bytes + int(fraction * extra_offload_bytes),
        slots=limits.slots + extra_slots,
    )
