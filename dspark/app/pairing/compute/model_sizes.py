"""The target's sizes from which the speed of a split is predicted, and the obstacles that rule a kind of split out.

The host splits its target with guests, as tensor-parallel ranks or pipeline stages. Compute is counted in *products*:
multiplications per token. `position_bytes` is the KV cache per token, and `slot_bytes` the memory per running request.
A model's `ends` are its embedding and its LM head.
"""

from collections import Counter
from collections.abc import Mapping
from copy import replace
from typing import NamedTuple

from msgspec import Struct

from dspark import system
from dspark.app.pairing.compute.control import SHARE_PARTS
from dspark.app.pairing.compute.speedups import PassWork
from dspark.errors import UserError
from dspark.models.config import DecoderConfig
from dspark.models.engines.engine import PACKED, ModelEngine
from dspark.models.engines.layer_ranges import ModelCosts, check_stages, find_layer
from dspark.models.engines.packed.engine import PackedEngine
from dspark.models.engines.shares import RankShare, check_ranks, compact_bytes_per_token
from dspark.models.files.stored_tensor import StoredTensor, stored_bytes
from dspark.startup.settings import ComputeMode
from dspark.startup.stage_caches import CacheSizes
from dspark.startup.stage_cuts import count_layer_bytes
from dspark_spark.stages.micro_batches import estimate_overhead_tokens

_FP32_BYTES = 4
_ATTENTION_PRODUCT_COST = 2
"""The cost of a multiplication in attention, relative to a multiplication with a packed weight."""


class LayoutObstacles(NamedTuple):
    """Why tensor-parallel `ranks` and why pipeline `stages` are ruled out. Each is None if that split is possible."""

    ranks: str | None
    stages: str | None

    @property
    def reason_against_any_split(self) -> str | None:
        """Why no guest can compute at all, or None if some layout is possible."""
        if self.ranks is None or self.stages is None:
            return None
        return self.ranks if self.ranks == self.stages else f"{self.ranks}, and {self.stages}"


def find_obstacles(engine: ModelEngine, mode: ComputeMode, *, has_image_encoder: bool = False) -> LayoutObstacles:
    """Return the reasons why this engine's target cannot be split into ranks, or into stages."""
    if common_obstacle := _find_common_obstacle(engine):
        return LayoutObstacles(common_obstacle, common_obstacle)
    rank_obstacle = None
    stage_obstacle = None
    try:
        check_ranks(engine.source.config, 2)
    except UserError as error:
        rank_obstacle = error.reason  # the full message names an option that the user has not given
    try:
        check_stages(engine.source.config, 2)
    except UserError as error:
        stage_obstacle = error.reason

    forced_mode_obstacle = f"the server was started with --compute {mode}"
    if mode.forces_ranks:
        return LayoutObstacles(rank_obstacle, forced_mode_obstacle)
    if mode is ComputeMode.STAGES:
        return LayoutObstacles(forced_mode_obstacle, stage_obstacle)
    if has_image_encoder:
        return LayoutObstacles(rank_obstacle or "ranks take no images", stage_obstacle)
    return LayoutObstacles(rank_obstacle, stage_obstacle)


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


class ModelSizes(Struct, frozen=True, kw_only=True):
    """The compute, memory, disk space and bandwidth that a target needs."""

    costs: ModelCosts
    work: PassWork
    caches: CacheSizes
    rank_bytes_per_token: int
    """The bytes that each of two ranks sends per token of a pass."""
    stage_bytes_per_token: int
    """The bytes per token that go to a pipeline stage, and again back."""
    kv_shares_by_parts: Mapping[int, tuple[float, float]] = {}
    """The (host, guest) fractions of the KV heads under tensor parallelism, by the guest's sixteenths of the model."""

    @classmethod
    def of(cls, engine: ModelEngine, caches: CacheSizes) -> ModelSizes:
        """Read the sizes of a target for which `find_obstacles` allows some layout."""
        assert isinstance(engine, PackedEngine)
        config = engine.source.config
        stored_tensors = dict(engine.source.stored())
        costs = _add_file_bytes(engine.list_costs(caches.largest.max_context), config, stored_tensors)
        products = sum(layer.products for layer in costs.layers)
        # At this context length, attention costs as much as the products with the weights.
        doubling_tokens = products / (_ATTENTION_PRODUCT_COST * _count_attention_products(config))
        return cls(
            costs=costs,
            work=PassWork(estimate_overhead_tokens(config), doubling_tokens, engine.prefill_chunk_tokens()),
            caches=caches,
            rank_bytes_per_token=compact_bytes_per_token(config),
            stage_bytes_per_token=_FP32_BYTES * config.residual_width,
            kv_shares_by_parts=_list_kv_shares(config, stored_tensors),
        )

    @property
    def layer_products(self) -> float:
        return sum(layer.products for layer in self.costs.layers)

    @property
    def position_bytes(self) -> int:
        return sum(layer.position_bytes for layer in self.costs.layers)

    @property
    def slot_bytes(self) -> int:
        return sum(layer.slot_bytes for layer in self.costs.layers)

    @property
    def weight_bytes(self) -> float:
        return self.costs.ends.weight_bytes + sum(layer.weight_bytes for layer in self.costs.layers)

    @property
    def file_bytes(self) -> int:
        """The disk space of the whole target. It leaves out headers and tokenizers, so a guest may still refuse."""
        return self.costs.ends.file_bytes + sum(layer.file_bytes for layer in self.costs.layers)

    @property
    def min_host_bytes(self) -> float:
        """The memory of the smallest last pipeline stage, which has the embedding, the LM head and a single layer."""
        return self.costs.ends.weight_bytes + count_layer_bytes(self.costs.layers[-1], self.caches.smallest)

    @property
    def needed_bytes(self) -> float:
        """The memory for the weights and for the smallest KV cache."""
        layer_bytes = (count_layer_bytes(layer, self.caches.smallest) for layer in self.costs.layers)
        return self.costs.ends.weight_bytes + sum(layer_bytes)


def _add_file_bytes(costs: ModelCosts, config: DecoderConfig, stored_tensors: Mapping[str, StoredTensor]) -> ModelCosts:
    """Return `costs` with the size on disk of each layer and of the ends."""
    file_bytes: Counter[int | None] = Counter()
    for name, tensor in stored_tensors.items():
        if not (config.tied_embeddings and name.startswith("lm_head.")):
            file_bytes[find_layer(name)] += stored_bytes(tensor.kind, tensor.shape) or 0
    layers = [layer._replace(file_bytes=file_bytes[index]) for index, layer in enumerate(costs.layers)]
    return ModelCosts(layers, costs.ends._replace(file_bytes=file_bytes[None]))


def _list_kv_shares(
    config: DecoderConfig, stored_tensors: Mapping[str, StoredTensor]
) -> dict[int, tuple[float, float]]:
    try:
        host_share, guest_share = (
            RankShare.for_planning(config, rank, size=2, compact=True).aligned_to(stored_tensors) for rank in range(2)
        )
    except UserError:  # the target cannot have ranks
        return {}

    def find_kv_share(share: RankShare, guest_parts: int) -> float:
        return len(replace(share, weights=(SHARE_PARTS - guest_parts, guest_parts)).kv_heads) / config.kv_heads

    return {
        parts: (find_kv_share(host_share, parts), find_kv_share(guest_share, parts)) for parts in range(1, SHARE_PARTS)
    }


def _count_attention_products(config: DecoderConfig) -> int:
    """Return the multiplications in attention per pair of tokens, over the layers without a sliding window."""
    layers = [layer for layer in config.kv_layers() if not layer.window]
    return max(1, sum(2 * config.heads * layer.head_dim for layer in layers))
