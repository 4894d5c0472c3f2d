"""Decides whether the local drafter runs inside the round, instead of in a worker process.

On the engine `cuda`, a *round* drafts, verifies and samples on the GPU without waiting for the host. A drafter inside
it shares the target's process and its block table. Every other drafter runs in a worker, as beside any other engine.
"""

import math
from collections.abc import Callable
from copy import replace

from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
from dspark.drafters.draft_model import ModelSpec
from dspark.drafters.mtp.kind import MtpSpec
from dspark.models.config import DecoderConfig, ModelConfigError
from dspark.models.engines.engine import CUDA, TORCH, ModelEngineOptions
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.on_cuda.sizes import MTP_KEPT_TAPS
from dspark.models.shapes import mtp_shapes
from dspark.startup.pair import ModelPair
from dspark.targets import token_table

_BF16_BYTES = 2
_KEY_AND_VALUE_BYTES = 2 * _BF16_BYTES
_OTHER_HEADS = "its attention has other sizes than the target's"


def place_drafter(
    pair: ModelPair,
    worker_options: ModelEngineOptions,
    say: Callable[[str], None],
    *,
    worker_count: int,
    has_remote_workers: bool = False,
    worker_only_option: str | None = None,
) -> ModelPair:
    """Return the pair with `drafts_in_round` decided, and tell the user if its drafter needs a worker instead.

    `worker_only_option` is an option of the user that only a worker obeys.
    """
    if pair.engine.name != CUDA or pair.drafter is None or worker_count == 0:
        return pair
    if worker_count > 1:
        obstacle: str | None = f"--workers is {worker_count}"
    elif has_remote_workers:
        obstacle = "other machines can draft too"
    elif option := worker_only_option or _find_worker_only_field(pair):
        obstacle = f"only a worker obeys {option}"
    else:
        obstacle = _find_drafter_obstacle(pair, worker_options)
    if obstacle:
        say(f"the drafter runs in a worker process, and not inside the round on the GPU, because {obstacle}")
    return replace(pair, drafts_in_round=obstacle is None)


def _find_worker_only_field(pair: ModelPair) -> str | None:
    assert pair.drafter is not None
    if pair.speculative.draft_support is not None:
        return "draft_support"
    if pair.speculative.draft_reach and isinstance(pair.drafter.config, ModelSpec):
        return "this drafter's draft_reach"
    return None


def _find_drafter_obstacle(pair: ModelPair, worker_options: ModelEngineOptions) -> str | None:
    """Return why the engine `cuda` cannot compute the pair's drafter, or None."""
    from dspark.models.engines.on_cuda.engine import MAX_HEAD_DIM, find_unsupported_feature

    assert pair.drafter is not None
    spec = pair.drafter.config
    if isinstance(spec, CheckpointSpec):
        return f"its heads have more than {MAX_HEAD_DIM} dimensions" if spec.network.head_dim > MAX_HEAD_DIM else None
    if isinstance(spec, MtpSpec):
        return None if _list_head_sizes(spec.sizes) == _list_head_sizes(pair.engine.source.config) else _OTHER_HEADS
    if not isinstance(spec, ModelSpec):
        return "it is no DSpark or DFlash checkpoint, MTP head or draft model"
    try:
        engine_name = spec.engine(worker_options).name
        has_same_tokens = spec.has_tokens_of(pair.outline, token_table.of_target(pair.outline).digest)
    except ModelConfigError as error:
        return str(error)
    if engine_name != TORCH:
        return f"it runs on the engine {engine_name}"
    if spec.source.config.delta_net:
        return "it has recurrent layers"
    if feature := find_unsupported_feature(spec.source.config):
        return f"it has {feature}"
    return None if has_same_tokens else "it has another tokenizer"


def _list_head_sizes(config: DecoderConfig) -> tuple[object, ...]:
    return config.heads, config.kv_heads, config.head_dim, config.window_heads


def measure_drafter(pair: ModelPair, worker_options: ModelEngineOptions) -> Footprint:
    """Return the memory of a drafter inside the round, which keeps the KV entries of every position of the target."""
    assert pair.drafter is not None
    spec = pair.drafter.config
    footprint = spec.footprint(worker_options)
    weight_bytes = footprint.weight_bytes
    position_bytes = footprint.position_bytes
    slot_bytes = 0
    if isinstance(spec, MtpSpec):  # it shares the target's embedding and LM head
        weight_bytes = _BF16_BYTES * sum(map(math.prod, mtp_shapes(spec.sizes).values()))
        slot_bytes = _BF16_BYTES * MTP_KEPT_TAPS * spec.tap_width
    if isinstance(spec, CheckpointSpec):  # a worker would keep only a sliding window
        position_bytes = spec.network.layers * spec.network.kv_heads * spec.network.head_dim * _KEY_AND_VALUE_BYTES
    return Footprint(
        max_context=pair.engine.description.max_context,
        weight_bytes=weight_bytes,
        slot_bytes=slot_bytes,
        position_bytes=position_bytes,
        activation_bytes=2 * _BF16_BYTES * spec.tap_width,  # the taps of each layer, and all of them joined
        has_kv_pool=True,
        on_gpu=True,
    )
