"""Chooses and announces the inputs of a DSpark or DFlash drafter that its files do not specify.

Training tools disagree on these inputs. A wrong input changes no answer, but fewer drafts are accepted. So start-up
prints what the drafter gets.

Some targets have several parallel residual streams. Their tap is either the streams' "mean", or the next layer's
learned mix of them ("mixed"). The server alone decides between these two kinds, since the worker computes the same with
either.
"""

from collections.abc import Iterator

from dspark.drafters.blocks import gguf_config
from dspark.drafters.blocks.drafter_config import read_tap_streams
from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
from dspark.drafters.blocks.stored_drafter import StoredDrafter, is_gemma
from dspark.drafters.kind import DrafterSpec
from dspark.drafters.on_llama_cpp import graph
from dspark.drafters.on_llama_cpp.graph import LlamaDrafterType
from dspark.drafters.on_llama_cpp.kind import GraphSpec
from dspark.models.config import ModelConfigError
from dspark.models.description import FINAL_NORM, TapStreams
from dspark.models.engines.engine import ModelEngine
from dspark.models.shapes import EMBED
from dspark.targets.outline import TargetOutline, architecture_of

_FLASH_NEXT_ARCHITECTURE = "qwen4exp"
_FLASH_NEXT_SIZES = (48, 2560)
"""The layers and hidden size of Qwen3.8-Flash-Next, whose GGUF has the same architecture as Qwen4's GGUFs."""
_TAP_DESCRIPTIONS = {
    "mixed": "the next layer's mix of the residual streams",
    "mean": "the mean of the residual streams",
}


def guess_tap_streams(spec: DrafterSpec, target: TargetOutline) -> TapStreams:
    """Return the kind of taps that a drafter was probably trained on. Few drafters' files say so.

    The published DFlash drafter of Flash-Next learnt from the mean. Qwen4's drafters learnt from the mix, as does
    every drafter of `dspark train`, which is never a DFlash drafter.
    """
    return _stated_tap_streams(spec) or ("mean" if _is_dflash(spec) and _is_flash_next(target) else "mixed")


def _stated_tap_streams(spec: DrafterSpec) -> TapStreams | None:
    if isinstance(spec, GraphSpec):
        return read_tap_streams(spec.graph.file.container.under(gguf_config.PREFIX))
    return spec.network.tap_streams if isinstance(spec, CheckpointSpec) else None


def choose_tap_streams(
    spec: DrafterSpec, target: TargetOutline, engine: ModelEngine, requested: TapStreams | None
) -> TapStreams | None:
    """Return the kind of taps to send, or None if there is nothing to choose. Raises ModelConfigError."""
    reads_layers = any(layer != FINAL_NORM for layer in spec.target_layer_ids)
    offered_kinds = engine.description.tap_streams if reads_layers else ()
    if requested and requested not in offered_kinds:
        reason = "it applies only to a drafter that reads the layers of a model with several residual streams"
        if offered_kinds:
            reason = f"the engine {engine.name} gives only {_TAP_DESCRIPTIONS[offered_kinds[0]]}"
        raise ModelConfigError(f'tap_streams: {reason}: leave "{requested}" out', option="--speculative-config")
    if not offered_kinds:
        return None
    if not requested and (stated_kind := _stated_tap_streams(spec)) and stated_kind not in offered_kinds:
        raise ModelConfigError(
            f"the drafter was trained on {_TAP_DESCRIPTIONS[stated_kind]}, which the engine {engine.name} does not "
            f'give: use --engine packed or torch, or accept fewer drafts with "tap_streams": "{offered_kinds[0]}" in '
            "--speculative-config"
        )
    preferred_kind = requested or guess_tap_streams(spec, target)
    return preferred_kind if preferred_kind in offered_kinds else offered_kinds[0]


def describe_inputs(
    spec: DrafterSpec, target: TargetOutline, engine: ModelEngine, tap_streams: TapStreams | None
) -> Iterator[str]:
    """Yield a line for each input of a downloaded drafter that may differ from its training, with the remedy."""
    if tap_streams:
        yield from _describe_taps(spec, target, engine, tap_streams)
    # A `GraphSpec` is a drafter in a GGUF, and `in_passes` means one forward pass per draft token instead of a block.
    if isinstance(spec, GraphSpec) and not spec.in_passes:
        yield from _describe_gguf(spec.graph, target)
    elif isinstance(spec, CheckpointSpec) and is_gemma(target):
        stored = StoredDrafter(spec.location)
        if EMBED in stored.borrowed(target):
            yield _describe_embedding(stored.config_for_target(target).embedding_scale)
            if stored.config.scales_like_target:
                yield "if it was trained unscaled, as with SpecForge, set input_embedding_scale 1 in its config.json"


def _describe_taps(
    spec: DrafterSpec, target: TargetOutline, engine: ModelEngine, tap_kind: TapStreams
) -> Iterator[str]:
    line = f"the drafter's taps are {_TAP_DESCRIPTIONS[tap_kind]}"
    if other_kinds := [kind for kind in engine.description.tap_streams if kind != tap_kind]:
        other_kind = other_kinds[0]
        yield f'{line}: "tap_streams": "{other_kind}" in --speculative-config gives it {_TAP_DESCRIPTIONS[other_kind]}'
    elif tap_kind == guess_tap_streams(spec, target):
        yield line
    else:
        yield (
            f"warning: {line}, since the engine {engine.name} has no others. It was probably trained on their mix, so "
            "fewer drafts are accepted than with --engine packed or torch"
        )


def _describe_gguf(drafter: graph.LlamaDrafterGraph, target: TargetOutline) -> Iterator[str]:
    if is_gemma(target) and graph.EMBEDDING in drafter.borrowed_tensors:
        scale = drafter.metadata("embedding_scale", None)
        if isinstance(scale, int | float):
            yield _describe_embedding(scale or 1)
        else:
            yield (
                f"{_describe_embedding(1)}, because its GGUF lacks {gguf_config.PREFIX}embedding_scale. Z Lab's "
                "drafters need that key: convert such a drafter again, or name its safetensors"
            )
    if drafter.metadata("attention.sliding_window", 0) and drafter.metadata("attention.causal", None) is None:
        yield (
            f"the drafter's sliding layers are not causal, since its GGUF lacks {gguf_config.PREFIX}attention.causal. "
            "Most are trained causally, so its safetensors may give more accepted drafts"
        )


def _describe_embedding(scale: float) -> str:
    return f"the drafter gets Gemma's embedding {'unscaled' if scale == 1 else f'scaled by {scale:.4g}'}"


def _is_dflash(spec: DrafterSpec) -> bool:
    if isinstance(spec, GraphSpec):
        return spec.graph.drafter_type is LlamaDrafterType.DFLASH
    return isinstance(spec, CheckpointSpec) and not spec.network.markov_rank  # only DSpark has a Markov head


def _is_flash_next(target: TargetOutline) -> bool:
    architecture = architecture_of(target)
    if architecture == _FLASH_NEXT_ARCHITECTURE:
        return (target.config.layers, target.config.hidden_size) == _FLASH_NEXT_SIZES
    return architecture.startswith(_FLASH_NEXT_ARCHITECTURE)
