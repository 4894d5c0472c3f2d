"""Decides whether a target takes images, with which mmproj file, and in which memory its encoder runs.

If the user has *named* the encoder with --mmproj, whatever keeps it from working is an error. An encoder that dspark
has found is optional: if it cannot be used, the server serves only text, and `NoImageEncoder` holds the reason for
clients.
"""

from collections.abc import Callable
from copy import replace
from pathlib import Path

from msgspec import Struct

from dspark.images import mmproj
from dspark.images.encoder import MtmdEncoder
from dspark.images.interface import EncoderError, ImageEncoder, NoImageEncoder
from dspark.images.mmproj import Mmproj
from dspark.images.settings import TowerSettings
from dspark.models.config import ModelConfigError
from dspark.models.engines.device import RPC
from dspark.models.engines.engine import LLAMA, ModelEngine, ModelEngineOptions, refuse_holes
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.llama_cpp import llama_install
from dspark.startup import image_limits
from dspark.startup.described_target import DescribedTarget
from dspark.startup.layout import NOTHING_RESERVED
from dspark.startup.memory_use import GIB, MARGIN_BYTES, MemoryAmount
from dspark.startup.plan import ESSENTIAL_CONTEXT_TOKENS, MemoryPlan
from dspark.startup.settings import ModelOptions
from dspark.targets.source import GgufSource

COMPUTE_BYTES = GIB // 2
"""An estimate of the vision tower's compute buffers."""
HOST_BYTES = GIB // 4
"""An estimate of the RAM of the image decoder's and encoder's processes, and of the cached image embeddings."""


class ChosenEncoder(Struct, frozen=True):
    """An image encoder before it is downloaded or loaded."""

    file: Mmproj
    request: ModelOptions
    on_gpu: bool = False

    @property
    def is_named(self) -> bool:
        """Whether the user gave the file with --mmproj."""
        return self.request.mmproj is not None


EncoderChoice = ChosenEncoder | NoImageEncoder


def choose(
    target: DescribedTarget, request: ModelOptions, say: Callable[[str], None], *, has_paired_rank: bool = False
) -> EncoderChoice:
    """Choose the target's image encoder. Raises ModelConfigError if the file of --mmproj cannot be used.

    `say` prints a line for the user. `has_paired_rank` says that another machine computes a part of the target.
    """
    if request.no_mmproj:
        return NoImageEncoder("the server was started with --no-mmproj: leave that out")
    obstacle = _find_engine_obstacle(target.engine, has_paired_rank)
    if request.mmproj is not None:
        if obstacle := obstacle or llama_install.mtmd_obstacle():
            raise ModelConfigError(f"--mmproj {request.mmproj}: {obstacle}")
        return ChosenEncoder(mmproj.open_named(request.mmproj), request)
    file = mmproj.find(target.located) if isinstance(target.engine.source, GgufSource) else None
    if file is None:
        return NoImageEncoder(obstacle or _explain_missing_file(target))
    if obstacle := obstacle or llama_install.mtmd_obstacle():
        if file.listed:  # it has not been downloaded yet
            obstacle += f", and then `dspark pull {target.located.name}`"
        return _refuse(obstacle, say)
    return ChosenEncoder(file, request)


def has_encoder(target: DescribedTarget, request: ModelOptions) -> bool:
    """Return whether the target takes images, unless it is split into ranks. Raises ModelConfigError."""
    return isinstance(choose(target, request, lambda line: None), ChosenEncoder)


def _find_engine_obstacle(engine: ModelEngine, has_paired_rank: bool) -> str | None:
    """Return why the target's engine cannot take images, with the remedy, or None if it can."""
    if not isinstance(engine.source, GgufSource):
        return "the model is in safetensors, and images need a GGUF with its mmproj file: serve a GGUF of it"
    if engine.options.ranks > 1 or has_paired_rank:
        return "a model that is split over several ranks takes no images: serve it on one rank"
    if not engine.description.takes_images:
        remedy = "serve a vision model" if engine.name == LLAMA else f"give --engine {LLAMA}"
        return f"the engine {engine.name} takes no images for this model: {remedy}"
    return None


def _explain_missing_file(target: DescribedTarget) -> str:
    located = target.located
    remedy = "start the server with --mmproj FILE"
    if located.files.is_whole and mmproj.find_snapshot(located.files.path) and not Path(located.name).exists():
        remedy = f"run `dspark pull {located.name}` and start the server again, or give it --mmproj FILE"
    return f"it has found no image encoder (mmproj) for the model: if the model has one, {remedy}"


def _refuse(reason: str, say: Callable[[str], None]) -> NoImageEncoder:
    say(f"warning: images are refused, because {reason}")
    return NoImageEncoder(reason)


def place(
    choice: EncoderChoice,
    target: Footprint,
    plan_with: Callable[[MemoryAmount], MemoryPlan],
    say: Callable[[str], None],
) -> tuple[EncoderChoice, MemoryPlan]:
    """Put the encoder on a GPU, or else in RAM, or else drop it, so that the target loses nothing essential.

    `plan_with` plans the memory with the given amount set aside. A named encoder is never dropped. With
    `--mmproj-offload`, the encoder goes to the GPU even if the target loses by that.
    """
    text_plan = plan_with(NOTHING_RESERVED)
    if isinstance(choice, NoImageEncoder):
        return choice, text_plan
    tower_bytes = choice.file.size_bytes + COMPUTE_BYTES
    gpus = target.offload.gpus if target.offload else ()
    offloaded_layers = text_plan.gpu_layers.offloaded if text_plan.gpu_layers else 0
    uses_local_gpus = offloaded_layers > 0 and all(gpu.backend != RPC for gpu in gpus)
    wants_gpu = choice.request.mmproj_offload
    if uses_local_gpus and wants_gpu is not False:
        # Layers are spread over all GPUs before the encoder loads, so each GPU has to leave this much free.
        gpu_bytes = len(gpus) * (tower_bytes + MARGIN_BYTES / 2)
        shared_bytes = tower_bytes if any(gpu.shares_memory for gpu in gpus) else 0
        plan = plan_with(MemoryAmount(HOST_BYTES + shared_bytes, gpu_bytes))
        if wants_gpu or _keeps_essentials(plan, text_plan):
            return replace(choice, on_gpu=True), plan
        say("the image encoder gets no VRAM, since the model needs it: --mmproj-offload makes room, for faster images")
    elif wants_gpu:
        say("warning: --mmproj-offload has no effect, because llama.cpp does not run the model on local GPUs alone")
    plan = plan_with(MemoryAmount(HOST_BYTES + tower_bytes))
    if choice.is_named or _keeps_essentials(plan, text_plan):
        return choice, plan
    needed_gib = (HOST_BYTES + tower_bytes) / GIB
    reason = f"the image encoder ({needed_gib:.1f} GiB) would take memory that the model needs"
    say(f"warning: images are refused, because {reason}: free some memory, or insist with --mmproj {choice.file.path}")
    return NoImageEncoder(f"{reason}: insist with --mmproj FILE"), text_plan


def _keeps_essentials(plan: MemoryPlan, text_plan: MemoryPlan) -> bool:
    """Return whether a plan with the encoder differs from the text-only plan only by smaller caches."""
    return (
        plan.fits
        and plan.shape.max_context >= min(text_plan.shape.max_context, ESSENTIAL_CONTEXT_TOKENS)
        and plan.shape.slots >= min(text_plan.shape.slots, 2)
        and plan.gpu_layers == text_plan.gpu_layers
        and plan.drafter_fallback == text_plan.drafter_fallback
        and plan.has_int8_kv_cache == text_plan.has_int8_kv_cache
    )


def download(choice: EncoderChoice, options: ModelEngineOptions, say: Callable[[str], None]) -> EncoderChoice:
    """Download the encoder's file and check it for unwritten ranges (holes). After a failure, images are refused.

    Raises ModelConfigError for a named encoder with a hole.
    """
    if isinstance(choice, NoImageEncoder):
        return choice
    try:
        choice.file.download()
    except ModelConfigError as error:
        say(f"warning: images are refused, because the image encoder is missing: {error}")
        return NoImageEncoder("the download of its image encoder has failed: start the server again")
    try:
        refuse_holes(GgufSource(f"the image encoder {choice.file.path.name}", choice.file.path), options)
    except ModelConfigError as error:
        if choice.is_named:
            raise
        return _refuse(str(error), say)
    return choice


def open_encoder(choice: EncoderChoice, engine: ModelEngine, say: Callable[[str], None]) -> ImageEncoder:
    """Return the encoder for a downloaded target. An encoder of --mmproj is loaded now, or raises ModelConfigError."""
    if isinstance(choice, NoImageEncoder):
        return choice
    settings = _make_settings(choice, engine)
    encoder = MtmdEncoder(settings)
    if choice.is_named:
        try:
            encoder.load()
        except EncoderError as error:
            encoder.close()
            raise ModelConfigError(f"--mmproj {choice.file.path}: {error}: name this model's mmproj file") from None
    _warn_of_lowered_limits(choice.request, settings, say)
    limit = f", with up to {settings.max_tokens:,} tokens for each (--image-max-tokens)" if settings.max_tokens else ""
    say(f"images: encoded by {choice.file.path.name} on the {'GPU' if choice.on_gpu else 'CPU'}{limit}")
    return encoder


def _warn_of_lowered_limits(request: ModelOptions, settings: TowerSettings, say: Callable[[str], None]) -> None:
    for option, requested_tokens, tokens in (
        ("--image-min-tokens", request.image_min_tokens, settings.min_tokens),
        ("--image-max-tokens", request.image_max_tokens, settings.max_tokens),
    ):
        if requested_tokens not in (None, tokens):
            say(
                f"warning: {option} {requested_tokens} is lowered to {tokens}, because this model computes an image "
                "in one pass, which its resolution and any given batch size limit"
            )


def _make_settings(choice: ChosenEncoder, engine: ModelEngine) -> TowerSettings:
    is_llama = engine.name == LLAMA
    max_tile_tokens = engine.description.max_image_span_tokens
    if max_tile_tokens is not None and is_llama:
        max_tile_tokens = min(max_tile_tokens, engine.footprint().micro_batch_tokens)
    limits = image_limits.choose(
        choice.request, choice.file.path, max_span_tokens=max_tile_tokens, on_gpu=choice.on_gpu
    )
    return TowerSettings(
        mmproj=str(choice.file.path.absolute()),
        target=str(engine.source.path.absolute()),
        threads=engine.options.threads or 1,
        on_gpu=choice.on_gpu,
        flash_attention=engine.options.flash_attn,
        min_tokens=limits.min_tokens,
        max_tokens=limits.max_tokens,
        max_tile_tokens=max_tile_tokens,
        width=None if is_llama else engine.description.hidden_size,
    )
