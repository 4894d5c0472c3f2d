"""Divides the target's layers among a group of pipeline stages, and has each stage load its layers.

This runs on rank 0, the *host*, which has the engine and the last stage. Layers are divided by each machine's speed and
free memory.
"""

import hashlib
import logging
from collections.abc import Sequence
from copy import replace
from itertools import chain

from dspark.models.description import ModelDescription
from dspark.models.engines.packed.engine import PackedEngine
from dspark.models.engines.packed.saved_layers import SavedLayers
from dspark.models.engines.packed.stage import PackedStage
from dspark.models.segments import Segment
from dspark.parallel.group import RankGroup
from dspark.startup.cache_limits import CacheLimits
from dspark.startup.memory_use import CacheShape, count_usable_bytes
from dspark.startup.stage_caches import CacheSizes, divide_for_caches, limit_stage_caches
from dspark.startup.stage_cuts import StageCapacity, can_hold
from dspark_spark.engine.expected_times import ExpectedTimes
from dspark_spark.ranks.reloading import make_stage_loader
from dspark_spark.stages import messages, micro_batches
from dspark_spark.stages.follower import measure_capacity
from dspark_spark.stages.pipeline_target import PipelineTarget, StageRecord
from dspark_spark.stages.relay import StageRelay

logger = logging.getLogger(__name__)


class Pipeline:
    """The host's handle to a group whose other ranks run `follower.follow`. It takes over the group's connections.

    `local_size` counts the ranks on the host's machine, which share its memory. The methods raise GroupBrokenError.
    They may be called again to divide the layers differently, once the previous target has been dropped.
    """

    def __init__(self, group: RankGroup, local_size: int = 1) -> None:
        self.group = group
        self.cache_limits: CacheLimits | None = None
        """The cache sizes that fit on every stage. `choose_layers` sets them if some stage is on another machine."""
        self._local_size = local_size
        self._relay = StageRelay(group)
        self._has_started = False

    def choose_layers(self, engine: PackedEngine, shape: CacheShape, sizes: CacheSizes | None = None) -> list[range]:
        """Return the layers of each pipeline stage, leaving room for KV caches of this `shape`. The host's come last.

        With `sizes`, the caches grow or shrink with the memory of other machines, and `cache_limits` gets the result.
        """
        costs = engine.list_costs(shape.max_context)
        with self.group.together():
            capacities = self._measure(engine)
        division = divide_for_caches(costs, capacities, sizes or CacheSizes.of(shape))
        holds_context = True
        if sizes is not None and self._local_size < self.group.size:
            self.cache_limits = limit_stage_caches(costs, capacities, division.layers, sizes)
            max_context = self.cache_limits.max_context
            holds_context = can_hold(costs, capacities, sizes.smallest._replace(kv_cache_tokens=max_context))
            kv_cache_tokens = self.cache_limits.kv_cache_tokens
            logger.info("on these nodes, the context has %d tokens, and the KV pool %d", max_context, kv_cache_tokens)
        if not (division.fits and holds_context):
            logger.warning(
                "the pipeline stages' free memory does not hold the model with a full KV cache: "
                "free some memory, add a machine, or lower --max-context, --slots or --kv-cache-tokens"
            )
        return division.layers

    def load(self, engine: PackedEngine, positions: int, layers: Sequence[range]) -> PipelineTarget:
        """Have each pipeline stage load its `layers`, and return the target once a token has passed them all."""
        config = engine.source.config
        group = self.group
        if len(layers) != group.size or not all(layers) or list(chain(*layers)) != list(range(config.layers)):
            raise ValueError(f"{layers} do not divide {config.layers} layers among {group.size} pipeline stages")
        with group.together():
            group.heartbeats.expect_within(group.load_silence_s)
            requests = [
                messages.LoadLayers(positions, stage_layers.start, stage_layers.stop) for stage_layers in layers[:-1]
            ]
            wait_for_replies = self._relay.ask_all(requests, messages.Loaded, group.load_deadline_s)
            costs = engine.list_costs(positions)
            host_stage = engine.load_stage(positions, layers[-1])
            replies = wait_for_replies()
            self._start()
        layouts = [reply.layout for reply in replies]
        saved_layers = engine.join_stages(host_stage, layers, layouts)
        description = _describe_pipeline(host_stage, layers, layouts, saved_layers)
        hosts = [*group.hosts[1:], group.hosts[0]]
        all_kernels = [*(reply.kernels for reply in replies), engine.kernels]
        stages = []
        for host, stage_layers, kernels in zip(hosts, layers, all_kernels, strict=True):
            weight_bytes = sum(costs.layers[index].weight_bytes for index in stage_layers)
            stages.append(StageRecord(host, stage_layers, kernels, ExpectedTimes(weight_bytes)))
        overhead_tokens = micro_batches.estimate_overhead_tokens(config)
        load_layers = make_stage_loader(positions, layers[-1])
        target = PipelineTarget(
            self._relay, host_stage, stages, description, overhead_tokens, saved_layers, load_layers
        )
        target.forward(target.new_cache(slots=1, length=1), [Segment(slot=0, start=0, tokens=[0])])
        return target

    def _measure(self, engine: PackedEngine) -> list[StageCapacity]:
        """Return the capacity of each pipeline stage, in the order of the layers."""
        group = self.group
        if self._local_size == group.size:  # all stages are on this machine, whose memory was checked at start-up
            return [StageCapacity()] * group.size
        group.heartbeats.expect_within(group.load_silence_s)
        requests = [messages.Measure()] * (group.size - 1)
        wait_for_replies = self._relay.ask_all(requests, messages.Capacity, group.load_deadline_s)
        host_capacity = measure_capacity(engine, self._local_size)
        replies = [*wait_for_replies(), host_capacity]
        return [StageCapacity(reply.products_per_s, count_usable_bytes(reply.free_bytes)) for reply in replies]

    def _start(self) -> None:
        self._relay.tell_all(messages.Start())
        self.group.heartbeats.expect_within(self.group.step_deadline_s)
        if not self._has_started:
            self._has_started = True
            self.group.on_start()


def _describe_pipeline(
    host_stage: PackedStage, layers: Sequence[range], layouts: list[str], saved_layers: SavedLayers | None
) -> ModelDescription:
    """Describe all pipeline stages as one target. `layouts` has the KV format of each stage before the host's."""
    # Without `saved_layers`, a stored prefix holds each stage's bytes separately, and fits only this division of the
    # layers. Files of dspark 0.8.0 always have that layout in their keys.
    digest = hashlib.blake2b(repr((list(layers), layouts)).encode(), digest_size=8).hexdigest()
    per_stage_layout = f"{host_stage.description.layout}; pipeline stages {digest}"
    return replace(
        host_stage.whole,
        suppressed_ids=host_stage.description.suppressed_ids,
        layout=saved_layers.layout if saved_layers else per_stage_layout,
        earlier_layout=per_stage_layout if saved_layers else "",
        has_group_layout=saved_layers is None,
        pipeline_stages=len(layers),
        host_cache_share=host_stage.description.position_bytes / max(1, host_stage.whole.position_bytes),
    )
