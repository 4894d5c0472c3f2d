"""`MemoryLayout` is one candidate of the memory planner: where the models are, and how large their caches are.

`memory_use` says what a single model takes. This module adds up all models on a machine, and applies the safety
margins. It chooses nothing: `plan` searches among layouts.

A `Footprint` lists the bytes that a model needs. The *RAM tier* is the part of the prefix cache outside the KV cache. A
*saved state* is a snapshot of a recurrent or sliding-window model, from which a cached prefix can resume. A *side
request* is a short request between two turns of a chat, such as for its title.
"""

import math
from collections.abc import Sequence
from copy import replace
from enum import Enum, auto
from typing import NamedTuple

from msgspec import Struct

from dspark.models.engines.footprint import Footprint
from dspark.startup.memory_use import (
    GIB,
    MARGIN_BYTES,
    CacheShape,
    MemoryAmount,
    MemoryUsage,
    cached_tokens,
    gpu_overhead_bytes,
    gpu_usage,
    host_usage,
    obtainable_host_bytes,
    pageable_host_bytes,
    sum_usage,
    usable_vram_bytes,
)
from dspark.startup.request import AUTO, given_or
from dspark.startup.settings import ModelOptions

MIN_CONTEXT_TOKENS = 2048
"""The shortest context that the planner chooses, even where it does not fit."""
PREFERRED_CONTEXT_TOKENS = 32_768
"""The context that reasoning models need. Up to this length, the KV cache may exceed a `KvBudget`'s soft limit."""
ESSENTIAL_SAVED_STATES = 2
"""The number of saved states below which a chat is recomputed whole when its last answer was edited."""
SAVED_KV_OVERHEAD = 1.05
"""The size of a prefix in the RAM tier, with its headers, relative to its size in the KV cache."""


class DrafterCost(Struct, frozen=True, kw_only=True):
    """The memory that drafting takes on the target's machine, and whether the planner may drop the drafter."""

    workers: Sequence[Footprint] = ()
    """One equal footprint for each local worker."""
    tap_bytes_per_token: int = 0
    """The RAM in which the verifier keeps a token's taps (hidden states for the drafter), also for a remote drafter."""
    max_tap_tokens: int | None = None
    """The most tokens of a slot whose taps are kept, or None if the drafter reads the whole context."""
    is_optional: bool = False
    """Whether the planner may drop the drafter. A drafter that the user named is never dropped."""
    is_target_specific: bool = False
    """Whether it was trained for this target, like an MTP head. A generic draft model gains less, and ranks lower."""
    is_in_target_file: bool = False
    """Whether llama.cpp loads it as part of the target, so that it stays on the host if the whole target does."""
    has_remote_workers: bool = False


NO_DRAFTER = DrafterCost()
NOTHING_RESERVED = MemoryAmount(0)


class MemoryKind(Enum):
    """The two kinds of memory. All GPUs count as one."""

    HOST = auto()
    GPU = auto()


class KvBudget(NamedTuple):
    """The limits for all KV caches on one device, which are negative if the weights alone exceed it.

    The hard limit leaves only the safety margin. The soft limit also leaves memory to other programs.
    """

    soft_bytes: float
    hard_bytes: float


class MemoryLayout(Struct, frozen=True):
    """One configuration of the target, its local drafters and their caches. It answers whether it fits a machine."""

    target: Footprint
    drafter: DrafterCost
    shape: CacheShape
    free: MemoryAmount
    request: ModelOptions
    reserved: MemoryAmount = NOTHING_RESERVED
    """The memory of an image encoder, which counts as weights."""
    padding_slots: int = 0
    """The slots that take memory but serve no request. A worker on a GPU has one, to pad its batches."""
    has_int8_kv_cache: bool = False
    reserved_cache_gib: float = 0
    """The RAM that is set aside for the prefix cache, where the user has not given its size."""

    @property
    def models(self) -> list[Footprint]:
        """The footprints of all models on this machine: the local workers, and last the target."""
        workers = self.drafter.workers
        if self.drafter.is_in_target_file and self.target.offload and self.target.offload.layers == 0:
            workers = [worker.with_gpu_layers(0) for worker in workers]
        return [*workers, self.target]

    def with_context(self, tokens: int) -> MemoryLayout:
        """Return the layout with this context length, and a KV pool of the same size."""
        return replace(self, shape=CacheShape(self.shape.slots, tokens, tokens))

    def usage(self, device: MemoryKind) -> MemoryUsage:
        """Return what all models take of the device. Taps count as KV cache on the host."""
        padded_shape = self.shape._replace(slots=self.shape.slots + self.padding_slots)
        if device is MemoryKind.GPU:
            reserved = MemoryUsage(weight_bytes=self.reserved.gpu_bytes, kv_bytes=0)
            return sum_usage([reserved, *(gpu_usage(model, padded_shape) for model in self.models)])
        reserved = MemoryUsage(weight_bytes=self.reserved.host_bytes, kv_bytes=0)
        tap_context_tokens = min(padded_shape.max_context, self.drafter.max_tap_tokens or padded_shape.max_context)
        tap_tokens = cached_tokens(self.target, padded_shape._replace(max_context=tap_context_tokens))
        taps = MemoryUsage(weight_bytes=0, kv_bytes=tap_tokens * self.drafter.tap_bytes_per_token)
        models = [replace(model, on_gpu=False) for model in self.models] if self.free.is_unified else self.models
        return sum_usage([reserved, taps, *(host_usage(model, padded_shape) for model in models)])

    def kv_budget(self, device: MemoryKind, weight_bytes: float) -> KvBudget:
        """Return how much of the device the KV caches may take beside its weights and the prefix cache."""
        if device is MemoryKind.HOST:
            taken_bytes = weight_bytes + given_or(self.request.prefix_cache_gib, 0) * GIB
            left_bytes = obtainable_host_bytes(self.target, self.free.host_bytes) - taken_bytes
            hard_bytes = _after_margin(left_bytes, MARGIN_BYTES) - self.reserved_cache_gib * GIB
            # Caches get half of the idle RAM, or a quarter if they take all of it at once instead of as they fill.
            is_preallocated = not (self.target.on_gpu or self.target.cache_grows)
            idle_bytes = max(self.idle_host_bytes() - taken_bytes, 0)
            soft_bytes = idle_bytes / 4 if is_preallocated else idle_bytes / 2
            return KvBudget(min(soft_bytes, hard_bytes), hard_bytes)

        # The limits below already leave one process's overhead free, so the largest overhead is not counted here.
        models = self.models
        overheads = sorted(gpu_overhead_bytes(model) for model in models)
        taken_bytes = weight_bytes + sum(overheads[:-1])
        offload = next((model.offload for model in reversed(models) if model.offload), None)
        if offload and not self.target.on_gpu:  # llama.cpp places layers on the GPUs
            left_bytes = usable_vram_bytes(offload) - taken_bytes
            return KvBudget(left_bytes, left_bytes)
        left_bytes = self.free.gpu_bytes - taken_bytes
        return KvBudget(left_bytes / 2, _after_margin(left_bytes, 2 * MARGIN_BYTES))

    def idle_host_bytes(self) -> float:
        """Return the RAM that can be taken without displacing other programs or memory-mapped experts."""
        return self.free.host_bytes - pageable_host_bytes(self.target)

    def fits_on(self, device: MemoryKind) -> bool:
        """Return whether the device holds its part. Slots that the planner has added do not affect the limit used."""
        usage = self.usage(device)
        budget = self.kv_budget(device, usage.weight_bytes)
        requested_shape = self.shape._replace(slots=given_or(self.request.slots, 1))
        is_within_preferred_context = cached_tokens(self.target, requested_shape) <= PREFERRED_CONTEXT_TOKENS
        # A context that cannot be any shorter may use the hard limit too.
        is_shortest = self.request.max_context is not AUTO or self.shape.max_context <= MIN_CONTEXT_TOKENS
        may_use_hard_limit = is_within_preferred_context or is_shortest
        return usage.kv_bytes <= (budget.hard_bytes if may_use_hard_limit else budget.soft_bytes)

    def fits(self) -> bool:
        """Return whether both the host and the GPUs hold their parts."""
        # With a sliding window only the rotary tables grow with the context. They may take 1 % of the memory.
        free_bytes = self.free.gpu_bytes if self.target.on_gpu else self.free.host_bytes
        if self.shape.max_context * self.target.table_bytes > free_bytes / 100:
            return False
        return self.fits_on(MemoryKind.HOST) and self.fits_on(MemoryKind.GPU)

    def can_grow_to(self, larger: CacheShape, tolerance: float) -> bool:
        """Return whether the larger shape fits. Growth by a share up to `tolerance` may exceed the soft limit."""
        grown_layout = replace(self, shape=larger)
        for device in MemoryKind:
            current_usage = self.usage(device)
            budget = self.kv_budget(device, current_usage.weight_bytes)
            tolerated_bytes = min(budget.hard_bytes, (1 + tolerance) * current_usage.kv_bytes)
            if grown_layout.usage(device).kv_bytes > max(current_usage.kv_bytes, budget.soft_bytes, tolerated_bytes):
                return False
        return True

    def states_gib(self, count: int) -> float:
        """Return the size of a prefix cache that holds this many saved states."""
        return _round_up_to_gib(count * self.target.saved_state_bytes)

    def chat_cache_gib(self) -> float:
        """Return the size of a prefix cache with which a chat of up to 32K tokens survives a side request."""
        needed_bytes: float = ESSENTIAL_SAVED_STATES * self.target.saved_state_bytes
        if self.shape.slots == 1:  # the side request takes the chat's slot
            tokens = min(self.shape.max_context, PREFERRED_CONTEXT_TOKENS)
            needed_bytes += SAVED_KV_OVERHEAD * tokens * (self.target.position_bytes + self.drafter.tap_bytes_per_token)
        return _round_up_to_gib(needed_bytes)


def _after_margin(left_bytes: float, margin_bytes: float) -> float:
    """Return what remains after a safety margin, which takes at most half of the memory that is left."""
    return left_bytes - min(margin_bytes, left_bytes / 2)


def _round_up_to_gib(size_bytes: float) -> float:
    """Return the size in GiB, rounded up to two decimals."""
    return math.ceil(size_bytes / GIB * 100) / 100
