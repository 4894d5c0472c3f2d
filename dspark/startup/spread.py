"""Decides whether a model fits one machine, and which layers to offload to other machines (lenders) if it does not.

A lender runs a llama.cpp RPC server, so llama.cpp sees its GPU or RAM as one more device. A `Footprint` lists the bytes
that a model needs, and its `Offload` lists all devices as `gpus`. Like the memory planner, this is pure arithmetic.
"""

from collections.abc import Sequence
from copy import replace

from dspark.models.engines.device import RAM, RPC
from dspark.models.engines.footprint import Footprint, Offload
from dspark.startup.layout import MIN_CONTEXT_TOKENS, PREFERRED_CONTEXT_TOKENS
from dspark.startup.memory_use import MARGIN_BYTES, CacheShape, count_usable_bytes, gpu_usage, host_usage
from dspark.startup.request import AUTO, given_or
from dspark.startup.settings import ModelOptions

MAX_DRAFTER_RESERVE_BYTES = 8 << 30
"""The most RAM that a lender sets aside to run the drafter too."""
_DRAFTER_PROCESS_BYTES = 512 << 20
"""The RAM of a drafter's process apart from its weights and KV cache."""


def needed_bytes(model: Footprint, request: ModelOptions) -> float:
    """Return the memory for the weights and the smallest KV cache that serves the request."""
    return host_usage(replace(model, offload=None, on_gpu=False), find_smallest_shape(model, request)).total_bytes


def find_smallest_shape(model: Footprint, request: ModelOptions) -> CacheShape:
    if model.cache_grows:  # it takes memory only as it fills, so the requested context need not fit
        request = replace(request, max_context=AUTO)
    return _candidate_shapes(model, request)[-1]


def local_capacity_bytes(model: Footprint, host_bytes: float) -> float:
    """Return the most RAM and dedicated VRAM that this machine could give the model."""
    gpus = model.offload.gpus if model.offload else ()
    dedicated_gpus = [gpu for gpu in gpus if gpu.backend != RPC and not gpu.shares_memory]
    vram_bytes = sum(max(gpu.total - MARGIN_BYTES, 0) for gpu in dedicated_gpus)
    return count_usable_bytes(host_bytes) + vram_bytes


def divide(model: Footprint, host_bytes: float, request: ModelOptions) -> list[int] | None:
    """Return how many layers each device of the model's `Offload` takes, or None if the model does not fit.

    The division leaves memory for the longest context that fits, up to `PREFERRED_CONTEXT_TOKENS`.
    """
    assert model.offload is not None
    reserved_bytes = min(2 * MARGIN_BYTES, host_bytes / 2)  # for the process, a drafter and other programs
    for shape in _candidate_shapes(model, request):
        layer_counts = _divide_for_shape(model, model.offload, host_bytes - reserved_bytes, shape)
        if layer_counts:
            return layer_counts
    return None


def drafter_reserves(model: Footprint, request: ModelOptions) -> dict[str, int]:
    """Return the bytes that each lender of RAM can set aside for a drafter, by the lender's name.

    `model` already has its layers divided. A reserve is half of the RAM that the lender's layers leave with the
    preferred context. The other half may go to a larger KV cache.
    """
    offload = model.offload
    assert offload is not None
    offloaded_bytes = gpu_usage(model, _candidate_shapes(model, request)[0]).total_bytes
    reserves = {}
    for device, layers in zip(offload.gpus, offload.split, strict=True):
        if device.kind == RAM:
            spare_bytes = max(device.free - MARGIN_BYTES - offloaded_bytes * layers / sum(offload.split), 0)
            reserves[device.description] = min(int(spare_bytes / 2), MAX_DRAFTER_RESERVE_BYTES)
    return reserves


def max_drafter_weight_bytes(reserve_bytes: int) -> float:
    """Estimate the weights of the largest drafter that fits a reserve. Its KV cache and buffers take as much again."""
    return max(reserve_bytes - _DRAFTER_PROCESS_BYTES, 0) / 2


def _candidate_shapes(model: Footprint, request: ModelOptions) -> list[CacheShape]:
    """Return the KV caches to try, the largest first. A context that is left to dspark is halved each time."""
    lengths = [given_or(request.max_context, PREFERRED_CONTEXT_TOKENS)]
    while request.max_context is AUTO and lengths[-1] > MIN_CONTEXT_TOKENS:
        lengths.append(lengths[-1] // 2)
    supported_lengths = [min(tokens, model.max_context) for tokens in lengths]
    return [CacheShape(given_or(request.slots, 1), tokens, tokens) for tokens in supported_lengths]


def _divide_for_shape(model: Footprint, offload: Offload, host_bytes: float, shape: CacheShape) -> list[int] | None:
    """Fill the GPUs, and divide the other layers between lent RAM and the host in proportion to their sizes.

    llama.cpp gives the output head to the last device and the first layers to the host, so this walks backwards.
    """
    score_bytes = shape.kv_cache_tokens * model.score_bytes  # attention scores, on every device that has layers
    bytes_of_last_layers = [
        gpu_usage(replace(model, score_bytes=0).with_gpu_layers(layers), shape).total_bytes
        for layers in range(len(offload.parts))
    ]
    # The embedding stays on the host, also where the output head is a copy of it.
    movable_bytes = replace(offload, layers=offload.total_layers).gpu_part.weight_bytes
    embedding_bytes = max(model.weight_bytes - movable_bytes, offload.parts[1].weight_bytes)
    host_bytes -= score_bytes + embedding_bytes
    lent_ram_bytes = sum(max(gpu.free - MARGIN_BYTES - score_bytes, 0) for gpu in offload.gpus if gpu.kind == RAM)

    layer_counts: list[int] = []
    for device in reversed(offload.gpus):
        placed_layers = sum(layer_counts)
        placed_bytes = bytes_of_last_layers[placed_layers]
        bytes_by_count = [total_bytes - placed_bytes for total_bytes in bytes_of_last_layers[placed_layers:]]
        device_bytes = max(device.free - MARGIN_BYTES - score_bytes, 0)
        budget_bytes = min(device_bytes, host_bytes) if device.shares_memory else device_bytes
        layer_count = _most_layers(bytes_by_count, budget_bytes)
        if device.kind == RAM and device_bytes:
            proportional_bytes = bytes_by_count[-1] * device_bytes / (lent_ram_bytes + max(host_bytes, 0))
            layer_count = min(layer_count, _most_layers(bytes_by_count, proportional_bytes) + 1)
            lent_ram_bytes -= device_bytes
        if device.shares_memory:
            host_bytes -= bytes_by_count[layer_count]
        layer_counts.insert(0, layer_count)

    remaining_bytes = bytes_of_last_layers[-1] - bytes_of_last_layers[sum(layer_counts)]
    return layer_counts if remaining_bytes <= host_bytes else None


def _most_layers(bytes_by_count: Sequence[float], budget_bytes: float) -> int:
    """Return the most layers that fit the budget. `bytes_by_count` has the size of 0, 1, 2, ... layers."""
    return max((count for count, size_bytes in enumerate(bytes_by_count) if size_bytes <= budget_bytes), default=0)
