"""Divides a model's layers among pipeline stages, by their speed, memory and disk space. It measures nothing itself.

The slowest pipeline stage limits prefill throughput, so the division makes that stage as fast as memory allows.
In `ModelCosts`, a layer's `products` are its multiplications per token, which stand for its time. The `ends` are the
parts outside the layers, such as the LM head. The last stage has them, and runs on the *host*, the serving machine.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from functools import cache
from itertools import accumulate
from typing import NamedTuple

from dspark.models.engines.layer_ranges import LayerCost, ModelCosts
from dspark.startup.memory_use import CacheShape

SPEED_STEP = 1.2
"""Speeds are rounded to powers of this, so that noise does not change the division, which stored prefixes may need."""
LOGITS_SHARE = 0.125
"""The share of all tokens that need logits, as in a chat turn with 2,000 prompt tokens and 300 output tokens."""


class StageCapacity(NamedTuple):
    """What a pipeline stage's machine offers. Only the ratios of the speeds matter."""

    speed: float = 1.0
    free_bytes: float = math.inf
    disk_bytes: float = math.inf
    margin_bytes: float = math.inf
    """The safety margin beyond `free_bytes`, after which the machine refuses work. It is infinite if it would swap."""


class StageDivision(NamedTuple):
    """The layers of each pipeline stage, and whether all of them then have room for a full KV cache."""

    layers: list[range]
    fits: bool


class _Load(NamedTuple):
    """The memory pressure and the time of one pipeline stage. Loads compare as tuples, so memory comes before time."""

    memory_ratio: float
    """The needed divided by the free space, in memory or on disk, whichever ratio is higher. It is 1 if both fit."""
    time: float


def divide_layers(costs: ModelCosts, capacities: Sequence[StageCapacity], shape: CacheShape) -> StageDivision:
    """Give each pipeline stage at least one layer. `capacities` are in the order of the layers, so the host's is last.

    If nothing fits, the worst lack of memory is as small as possible.
    """
    layer_count = len(costs.layers)
    last_stage = len(capacities) - 1
    speeds = [_round_speed(capacity.speed / capacities[-1].speed) for capacity in capacities]
    # These are prefix sums, indexed by layer.
    products_before = list(accumulate((layer.products for layer in costs.layers), initial=0.0))
    bytes_before = list(accumulate((count_layer_bytes(layer, shape) for layer in costs.layers), initial=0.0))
    file_bytes_before = list(accumulate((layer.file_bytes for layer in costs.layers), initial=0))

    def measure_load(stage: int, layers: range) -> _Load:
        products = products_before[layers.stop] - products_before[layers.start]
        needed_bytes = bytes_before[layers.stop] - bytes_before[layers.start]
        if stage == last_stage:
            products += LOGITS_SHARE * costs.ends.products
            needed_bytes += count_layer_bytes(costs.ends, shape)
        file_bytes = file_bytes_before[layers.stop] - file_bytes_before[layers.start]
        capacity = capacities[stage]
        memory_ratio = needed_bytes / max(1.0, capacity.free_bytes)
        disk_ratio = file_bytes / max(1.0, capacity.disk_bytes)
        return _Load(max(1.0, memory_ratio, disk_ratio), products / speeds[stage])

    @cache
    def divide_from(stage: int, first_layer: int) -> tuple[list[_Load], list[int]]:
        """Return the best division of the remaining layers: its loads, the worst first, and each stage's end layer."""
        if stage == last_stage:
            return [measure_load(stage, range(first_layer, layer_count))], [layer_count]
        best_division: tuple[list[_Load], list[int]] | None = None
        for stop in range(first_layer + 1, layer_count - (last_stage - stage) + 1):
            load = measure_load(stage, range(first_layer, stop))
            if best_division is not None and load > best_division[0][0]:
                break  # this stage is already worse than the best division's worst stage, and more layers add to that
            later_loads, later_stops = divide_from(stage + 1, stop)
            division = (sorted([load, *later_loads], reverse=True), [stop, *later_stops])
            best_division = division if best_division is None else min(best_division, division)
        assert best_division is not None
        return best_division

    loads, stage_stops = divide_from(0, 0)
    layers = [range(start, stop) for start, stop in zip([0, *stage_stops], stage_stops, strict=False)]
    return StageDivision(layers, fits=loads[0].memory_ratio == 1)


def can_hold(costs: ModelCosts, capacities: Sequence[StageCapacity], shape: CacheShape) -> bool:
    """Return whether any division fits. That is much quicker than finding the best division."""
    layer_count = len(costs.layers)
    bytes_before = list(accumulate((count_layer_bytes(layer, shape) for layer in costs.layers), initial=0.0))
    file_bytes_before = list(accumulate((layer.file_bytes for layer in costs.layers), initial=0))
    starts = [0]  # the layers with which the next pipeline stage can begin, in ascending order
    for capacity in capacities[:-1]:
        next_starts: list[int] = []
        for start in starts:
            memory_stop = bisect_right(bytes_before, bytes_before[start] + capacity.free_bytes)
            disk_stop = bisect_right(file_bytes_before, file_bytes_before[start] + capacity.disk_bytes)
            first_new_start = max([start, *next_starts[-1:]]) + 1
            next_starts += range(first_new_start, min(memory_stop, disk_stop, layer_count))
        starts = next_starts
    if not starts:
        return False
    host_bytes = bytes_before[-1] - bytes_before[starts[-1]] + count_layer_bytes(costs.ends, shape)
    return host_bytes <= capacities[-1].free_bytes


def count_most_tokens(
    costs: ModelCosts, capacities: Sequence[StageCapacity], shape: CacheShape, enough_tokens: int
) -> int:
    """Return the largest KV pool, up to `enough_tokens`, that any division holds with the slots of `shape`."""

    def is_too_large(kv_cache_tokens: int) -> bool:
        return not can_hold(costs, capacities, shape._replace(kv_cache_tokens=kv_cache_tokens))

    if not is_too_large(enough_tokens):
        return enough_tokens
    return bisect_left(range(1, enough_tokens), True, key=is_too_large)


def _round_speed(ratio: float) -> float:
    return SPEED_STEP ** round(math.log(ratio, SPEED_STEP))


def count_layer_bytes(layer: LayerCost, shape: CacheShape) -> float:
    """Return the memory that a layer takes with a KV cache of this shape."""
    return layer.weight_bytes + shape.kv_cache_tokens * layer.position_bytes + shape.slots * layer.slot_bytes
