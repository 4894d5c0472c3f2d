"""The sizes of a target from which its layouts are predicted, and the reasons for which it cannot have one of them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from dspark import system
from dspark.app.joining.compute.gains import PassWork
from dspark.app.options.settings import ComputeMode
from dspark.errors import UserError
from dspark.models.config import DecoderConfig
from dspark.models.engines.engine import PACKED, ModelEngine
from dspark.models.engines.layer_ranges import ModelCosts, check_stages
from dspark.models.engines.packed.engine import PackedEngine
from dspark.models.engines.shares import check_ranks, compact_bytes_per_token
from dspark.startup.memory_use import CacheShape
from dspark.startup.stage_cuts import count_layer_bytes
from dspark_spark.stages.micro_batches import estimate_overhead_tokens

_FP32_BYTES = 4
_ATTENTION_PRODUCT_COST = 2
"""The time of one product in attention, over that of a product with a packed weight."""


class Obstacles(NamedTuple):
    """The reason for which each kind of layout is ruled out, or None if it is not."""

    ranks: str | None
    stages: str | None

    @property
    def of_all(self) -> str | None:
        """The reason for which no guest can compute, or None if one can."""
        if self.ranks is None or self.stages is None:
            return None
        return self.ranks if self.ranks == self.stages else f"{self.ranks}, and {self.stages}"


def find_obstacles(engine: ModelEngine, mode: ComputeMode, *, has_image_encoder: bool = False) -> Obstacles:
    """Return what rules out the layouts of this engine's target."""
    if common := _find_common_obstacle(engine):
        return Obstacles(common, common)
    ranks = None
    stages = None
    try:
        check_ranks(engine.source.config, 2)
    except UserError as error:
        ranks = error.reason  # without the option, which the user has not given
    try:
        check_stages(engine.source.config, 2)
    except UserError as error:
        stages = error.reason

    forced = f"the server was started with --compute {mode}"
    if mode.forces_ranks:
        return Obstacles(ranks, forced)
    if mode is ComputeMode.STAGES:
        return Obstacles(forced, stages)
    if has_image_encoder:
        return Obstacles(ranks or "ranks take no images", stages)
    return Obstacles(ranks, stages)


def _find_common_obstacle(engine: ModelEngine) -> str | None:
    if not system.IS_POSIX:
        return "ranks do not run on Windows: serve from Linux, WSL or macOS"
    if engine.options.ranks > 1:
        return "the server has several ranks already: leave out --tensor-parallel-size"
    if engine.options.pipeline_stages > 1:
        return "the server has pipeline stages already: leave out --pipeline-parallel-size"
    if engine.name != PACKED:
        return f"the model runs on the engine {engine.name}, and only --engine {PACKED} on CPUs splits it this way"
    return None


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelSizes:
    """What a target takes of the machines' time, memory and links."""

    costs: ModelCosts
    work: PassWork
    shape: CacheShape
    """The KV cache that the machines should have room for. Its pool includes any offloaded prefixes."""
    min_shape: CacheShape
    """The KV cache without which they cannot hold the target. A cache takes memory only as it fills."""
    rank_bytes_per_token: int
    """The bytes that each of two ranks sends for one token of a pass."""
    stage_bytes_per_token: int
    """The bytes of one token on its way to a pipeline stage, and again on its way back."""

    @classmethod
    def of(cls, engine: ModelEngine, shape: CacheShape, min_shape: CacheShape) -> ModelSizes:
        """Read the sizes of a target for which `find_obstacles` leaves a layout."""
        assert isinstance(engine, PackedEngine)
        config = engine.source.config
        costs = engine.list_costs(shape.context_tokens)
        products = sum(layer.products for layer in costs.layers)
        doubling_tokens = products / (_ATTENTION_PRODUCT_COST * _count_attention_products(config))
        return cls(
            costs=costs,
            work=PassWork(estimate_overhead_tokens(config), doubling_tokens, engine.prefill_chunk_tokens()),
            shape=shape,
            min_shape=min_shape,
            rank_bytes_per_token=compact_bytes_per_token(config),
            stage_bytes_per_token=_FP32_BYTES * config.residual_width,
        )

    @property
    def layer_products(self) -> float:
        return sum(layer.products for layer in self.costs.layers)

    @property
    def position_bytes(self) -> int:
        return sum(layer.position_bytes for layer in self.costs.layers)

    def list_shapes(self) -> list[CacheShape]:
        """Return KV caches from `shape` down to `min_shape`, each about half as large as the previous one."""
        shapes = [self.shape]
        while shapes[-1].pool_tokens >= 2 * self.min_shape.pool_tokens:
            shapes.append(self.shape._replace(pool_tokens=shapes[-1].pool_tokens // 2))
        return list(dict.fromkeys([*shapes, self.min_shape]))

    @property
    def min_host_bytes(self) -> float:
        """The memory of the smallest last pipeline stage, which has the embedding, the LM head and one layer."""
        return self.costs.ends.weight_bytes + count_layer_bytes(self.costs.layers[-1], self.min_shape)

    @property
    def needed_bytes(self) -> float:
        """The memory for the weights and for the KV cache of `min_shape`."""
        return self.costs.ends.weight_bytes + sum(count_layer_bytes(one, self.min_shape) for one in self.costs.layers)


def _count_attention_products(config: DecoderConfig) -> int:
    """Return the products of a token with one earlier token's keys and values, in the layers without a window."""
    layers = [layer for layer in config.kv_layers() if not layer.window]
    return max(1, sum(2 * config.heads * layer.head_dim for layer in layers))
