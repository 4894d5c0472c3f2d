"""Computes how many bytes a model takes on the host and on the GPUs, for a given size of its KV cache.

These are pure functions of a `Footprint`, which lists a model's bytes: for weights, for each cached token
(`position_bytes`), and for each slot (`slot_bytes`, such as a recurrent state). The footprint's `Offload` says which
layers are on which GPUs. The modules `plan` and `spread` make the choices.
"""

from collections.abc import Sequence
from typing import NamedTuple

from dspark.models.engines.footprint import DEFAULT_MICRO_BATCH_TOKENS, Footprint, Offload, OffloadedPart

GIB = 1 << 30
MARGIN_BYTES = GIB
"""The VRAM that stays free on each GPU for a process's driver context and compute buffers, and for the desktop.

This is an estimate. llama.cpp's own programs measure those buffers, and leave this much free in addition.
"""


class MemoryAmount(NamedTuple):
    """An amount of memory, summed over all ranks.

    If it describes free memory, `gpu_bytes` covers torch's GPUs (`--device`). An `Offload` lists llama.cpp's GPUs.
    """

    host_bytes: float
    gpu_bytes: float = 0
    is_unified: bool = False
    """Whether both numbers describe the same RAM, as on a DGX Spark."""


class CacheShape(NamedTuple):
    """The size of a KV cache. `kv_cache_tokens` bounds all slots together, in engines whose slots share a KV pool."""

    slots: int
    max_context: int
    kv_cache_tokens: int

    @property
    def is_pool_shared(self) -> bool:
        """Whether the KV pool is too small for every slot to fill its context."""
        return self.kv_cache_tokens < self.slots * self.max_context


class MemoryUsage(NamedTuple):
    """The bytes that one or more models take of one kind of memory. Compute buffers count as `kv_bytes`."""

    weight_bytes: float
    kv_bytes: float

    @property
    def total_bytes(self) -> float:
        return self.weight_bytes + self.kv_bytes


def count_usable_bytes(free_bytes: float) -> float:
    """Return the part of a machine's free memory that its part of a model may take, after the safety margin."""
    return free_bytes - min(MARGIN_BYTES, free_bytes / 4)


def sum_usage(usages: Sequence[MemoryUsage]) -> MemoryUsage:
    return MemoryUsage(sum(usage.weight_bytes for usage in usages), sum(usage.kv_bytes for usage in usages))


def gpu_usage(model: Footprint, shape: CacheShape) -> MemoryUsage:
    """Return what the model takes on all its GPUs together."""
    usage = _usage(model, _gpu_part(model), shape, _gpu_count(model))
    return MemoryUsage(usage.weight_bytes + _moe_cache_bytes(model), usage.kv_bytes)


def host_usage(model: Footprint, shape: CacheShape) -> MemoryUsage:
    """Return what the model takes of the host's RAM, which includes its layers on a GPU with unified memory."""
    gpu_part = _gpu_part(model)
    dedicated_share = model.offload.dedicated_fraction if model.offload else 1  # the share that is not unified memory
    host_weight_bytes = model.weight_bytes - gpu_part.weight_bytes * dedicated_share
    host_part = OffloadedPart(host_weight_bytes, 1 - gpu_part.kv_fraction * dedicated_share)
    usage = _usage(model, host_part, shape, device_count=1)
    saved_state_bytes = shape.slots * model.states_per_slot * model.saved_state_bytes
    weight_bytes = usage.weight_bytes - pageable_host_bytes(model) + _moe_cache_bytes(model) * (1 - dedicated_share)
    return MemoryUsage(weight_bytes + model.pinned_bytes, usage.kv_bytes + saved_state_bytes)


def pageable_host_bytes(model: Footprint) -> float:
    """Return the size of the memory-mapped experts on the host, which `host_usage` leaves out."""
    return min(model.pageable_bytes, model.offload.host_expert_bytes) if model.offload else model.pageable_bytes


def obtainable_host_bytes(model: Footprint, free_bytes: float) -> float:
    """Return the most RAM that the model can get on a host with `free_bytes`.

    macOS compresses and swaps other programs to give Metal its working set, however little memory is free.
    """
    gpus = model.offload.gpus if model.offload else ()
    return max([free_bytes, *(gpu.free for gpu in gpus if gpu.is_metal)])


def cached_tokens(model: Footprint, shape: CacheShape) -> int:
    """Return how many tokens a full KV cache holds.

    A step may exceed the KV pool by a few hundred tokens, which the margins cover.
    """
    all_slots_tokens = shape.slots * min(shape.max_context, model.max_context)
    return min(all_slots_tokens, shape.kv_cache_tokens) if model.has_kv_pool else all_slots_tokens


def gpu_overhead_bytes(model: Footprint) -> float:
    """Return the VRAM that the model's process takes in addition to weights and KV cache."""
    if not _gpu_part(model).weight_bytes:
        return 0
    return model.vram_overhead_share * MARGIN_BYTES * _gpu_count(model)


def usable_vram_bytes(offload: Offload) -> float:
    """Return the VRAM that can hold weights and KV cache, after one margin on each GPU.

    Under --tensor-split the GPUs fill in fixed proportions, so the GPU that is full first limits the total.
    """
    free_bytes = [max(gpu.free - MARGIN_BYTES, 0) for gpu in offload.gpus]
    shares = offload.split[: len(free_bytes)]
    totals_when_full = (free * sum(shares) / share for free, share in zip(free_bytes, shares, strict=False) if share)
    return min(totals_when_full, default=sum(free_bytes))


def _gpu_count(model: Footprint) -> int:
    return len(model.offload.gpus) if model.offload else 1


def _gpu_part(model: Footprint) -> OffloadedPart:
    if model.offload:
        return model.offload.gpu_part
    return OffloadedPart(model.weight_bytes, 1) if model.on_gpu else OffloadedPart()


def _usage(model: Footprint, part: OffloadedPart, shape: CacheShape, device_count: int) -> MemoryUsage:
    """Return what `part` of the model takes on the `device_count` devices that hold it."""
    bytes_per_token = part.kv_fraction * model.position_bytes
    if part.kv_fraction:  # each device also has a buffer for the attention scores of a micro-batch
        bytes_per_token += device_count * model.score_bytes * model.micro_batch_tokens / DEFAULT_MICRO_BATCH_TOKENS
    # A context that is shorter than the sliding window fills only part of the window's ring buffer.
    ring_share: float = 1
    if model.ring_positions:
        ring_share = min(shape.max_context, model.max_context, model.ring_positions) / model.ring_positions
    state_bytes = part.kv_fraction * (shape.slots * model.slot_bytes * ring_share + model.spare_bytes)
    buffer_bytes = device_count * _extra_buffer_bytes(model, shape) if part.weight_bytes else 0
    return MemoryUsage(part.weight_bytes, state_bytes + buffer_bytes + cached_tokens(model, shape) * bytes_per_token)


def _extra_buffer_bytes(model: Footprint, shape: CacheShape) -> float:
    """Return the compute buffers that a large micro-batch needs on each device, beyond what the margin covers."""
    cache_tokens = cached_tokens(model, shape)
    batch_tokens = min(model.micro_batch_tokens, cache_tokens)
    covered_bytes = max(DEFAULT_MICRO_BATCH_TOKENS * model.activation_bytes, model.logits_bytes)
    activation_bytes = max(batch_tokens * model.activation_bytes - covered_bytes, 0)
    mask_bytes = max(batch_tokens - DEFAULT_MICRO_BATCH_TOKENS, 0) * cache_tokens * model.mask_bytes
    return activation_bytes + mask_bytes


def _moe_cache_bytes(model: Footprint) -> int:
    """Return the VRAM that caches MoE experts which are otherwise kept in the host's RAM."""
    return model.offload.moe_cache_bytes if model.offload and model.offload.gpu_layers else 0
