"""Finds the drafter for a target, and checks that the target's engine can work with it.

The target's *engine* is the backend that computes it: packed (on CPUs), cuda, torch or llama.cpp. A *companion* is a
drafter's GGUF that is published beside the target's GGUF, and a `GraphSpec` describes any drafter in a GGUF. `say`
prints a line for the user.
"""

from collections.abc import Callable
from copy import replace
from pathlib import Path

from msgspec import Struct, field

from dspark.drafters.kind import DrafterSpec
from dspark.drafters.mtp.kind import MtpSpec
from dspark.drafters.mtp.stored import NoHeadError
from dspark.drafters.on_llama_cpp import kind as on_llama_cpp
from dspark.drafters.on_llama_cpp.graph import LlamaDrafterType
from dspark.drafters.on_llama_cpp.kind import GraphSpec
from dspark.drafters.register import kind_of
from dspark.hub import ollama_template
from dspark.images.interface import NoImageEncoder
from dspark.models.config import ModelConfigError
from dspark.models.engines.engine import LLAMA, PACKED, ModelEngine
from dspark.models.identity import ModelIdentity
from dspark.models.segments import FINAL_NORM
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.startup import drafter_choice
from dspark.startup.described_target import DescribedTarget
from dspark.startup.drafter_choice import ANY_COMPANION, CompanionTerms
from dspark.startup.drafter_inputs import choose_tap_streams
from dspark.startup.encoder_choice import ChosenEncoder, EncoderChoice
from dspark.startup.speculative import (
    SUFFIX,
    NoDrafterError,
    PromptLookupSettings,
    ResolvedDrafter,
    SpeculativeConfig,
    prompt_lookup_settings,
    read_drafter,
)
from dspark.startup.worker_origin import WorkerOrigin
from dspark.targets.identification import identify_files
from dspark.targets.outline import SourceOutline
from dspark_proto.limits import DEPTH_MAX

_COMPANION_METHODS = {
    LlamaDrafterType.DSPARK: "dspark",
    LlamaDrafterType.DFLASH: "dflash",
    LlamaDrafterType.EAGLE: "eagle3",
}


class ModelPair(Struct, frozen=True):
    """A target and its drafter, before any weights are loaded."""

    target: DescribedTarget
    speculative: SpeculativeConfig
    """The --speculative-config, completed with dspark's choice of method and model."""
    drafter: ResolvedDrafter | None
    """The drafter, or None if speculation is off or uses only prompt lookup."""
    is_named: bool = True
    """Whether the user named the drafter, so that prompt lookup may not replace it."""
    drafts_locally: bool = True
    """Whether this machine has memory for the drafter. If not, only other machines run it."""
    drafts_in_round: bool = False
    """Whether the drafter runs inside the round of the engine `cuda`, without a worker. See `in_round`."""
    local_workers: int = 0
    """The number of workers on this machine that may run their drafter on llama.cpp."""
    terms: CompanionTerms = ANY_COMPANION
    companion_file: Path | None = None
    encoder: EncoderChoice = field(default_factory=NoImageEncoder)
    """The target's image encoder, or the reason why it has none."""

    @property
    def engine(self) -> ModelEngine:
        return self.target.engine

    @property
    def outline(self) -> SourceOutline:
        """The target's config, tokenizer and tensors, which can be read without loading the model."""
        return self.target.outline

    @property
    def in_process(self) -> GraphSpec | None:
        """The drafter, if llama.cpp runs it in the target's process."""
        spec = self.drafter.config if self.drafter else None
        return spec if isinstance(spec, GraphSpec) and spec.beside and self.drafts_locally else None

    @property
    def companion_method(self) -> str | None:
        """The method of the drafter, if dspark has chosen it from a companion file and it is no MTP head."""
        spec = self.drafter.config if self.drafter else None
        if self.is_named or not isinstance(spec, GraphSpec):
            return None
        return _COMPANION_METHODS.get(spec.graph.drafter_type)

    def with_prompt_lookup(self, reason: str, say: Callable[[str], None]) -> ModelPair:
        """Return the pair with prompt lookup in place of its drafter, and tell the user why."""
        say(f"warning: drafts come from prompt lookup instead, because {reason}")
        speculative = self.speculative.model_copy(update={"method": SUFFIX, "model": None})
        return replace(self, speculative=speculative, drafter=None, drafts_in_round=False)

    def tokenizer(self, chat_template: str = "") -> ChatTokenizer:
        """Return the target's tokenizer, with the engine's end-of-text ids and any Modelfile's SYSTEM and TEMPLATE.

        A `chat_template` replaces any other. Raises ModelConfigError.
        """
        located = self.target.located
        tokenizer = self.outline.tokenizer().ending_at(self.engine.description.eos_ids)
        tokenizer = tokenizer.with_system_prompt(located.modelfile.system_prompt)
        if chat_template:
            return tokenizer.with_template(chat_template)
        return ollama_template.obey(tokenizer, located.modelfile.template, located.name, located.files.path)

    def identify(self) -> ModelIdentity:
        """Return the identity of the target's files, including its image encoder. Raises UserError."""
        encoder_file = self.encoder.file.path if isinstance(self.encoder, ChosenEncoder) else None
        return identify_files(self.engine.source, encoder_file)

    def lookup_settings(self, beside_drafter: bool) -> PromptLookupSettings | None:
        """Return the settings of prompt lookup, limited to the depth that the engine can roll back.

        `beside_drafter` says whether prompt lookup may take over rounds from a drafter in a worker.
        """
        settings = prompt_lookup_settings(self.speculative, beside_drafter)
        if settings is None:
            return None
        return replace(settings, depth=min(settings.depth, _max_depth(self.engine)))


def find_pair(
    target: DescribedTarget,
    requested: SpeculativeConfig,
    say: Callable[[str], None],
    *,
    worker_origin: WorkerOrigin,
    local_workers: int = 0,
    terms: CompanionTerms = ANY_COMPANION,
) -> ModelPair:
    """Choose and read the target's drafter. Raises ModelConfigError if a required drafter cannot be used.

    `worker_origin` says who starts the workers: the caller, the user, or nobody. `local_workers` counts those of the
    caller that may use llama.cpp. If there is only one, its drafter may run in this process instead.
    A companion file is chosen only if it meets the `terms`.
    """
    name = target.located.name
    engine = target.engine
    has_user_workers = worker_origin is WorkerOrigin.USER
    max_depth = _max_depth(engine)
    if requested.enabled and max_depth < (requested.num_speculative_tokens or 1):
        say(f"a round has at most {max_depth} drafts, since the engine {engine.name} cannot roll back more")
    if max_depth == 0:
        return ModelPair(target, SpeculativeConfig(num_speculative_tokens=0), None)

    # A remote worker chooses without the target's engine, and both sides must arrive at the same drafter.
    may_share_process = engine.name == LLAMA and local_workers == 1 and not has_user_workers
    may_take_companion = may_share_process or (engine.name == PACKED and local_workers > 0)
    chosen_config, spec = drafter_choice.choose(
        requested,
        name,
        say,
        worker_origin=worker_origin,
        outline=target.outline,
        target_engine=engine if may_take_companion else None,
        terms=terms,
    )
    is_named = chosen_config == requested  # the choice changes the config only if the user has named no drafter
    # `is_head` marks an MTP head. `in_passes` marks a drafter that needs a forward pass for each draft token.
    companion = spec if isinstance(spec, GraphSpec) and not spec.graph.is_head else None
    has_block_companion = companion is not None and not companion.in_passes
    # If a companion was refused, perhaps as too large, do not suggest an even larger download.
    may_advise = not (is_named or has_user_workers or has_block_companion or terms.refused_file)
    if may_advise and (advice := drafter_choice.describe_published_drafter(name)):
        say(advice)
    if chosen_config.model and spec is None and not is_named and not has_user_workers:
        try:
            spec = kind_of(chosen_config.model).read(chosen_config.model, engine.description)
        except ModelConfigError as error:  # such as a shipped drafter, for a fine-tune with further tokens
            return ModelPair(target, chosen_config, None).with_prompt_lookup(str(error), say)
    depth_limited_config = _limit_depth(chosen_config, companion, say) if companion else chosen_config
    try:
        drafter = read_drafter(depth_limited_config, name, engine.description, outline=target.outline, spec=spec)
    except NoDrafterError as error:
        if has_user_workers:
            raise
        say(f"warning: the target runs alone, because {error}")
        return ModelPair(target, chosen_config, None)
    if drafter is None:
        return ModelPair(target, chosen_config, None)

    drafter = replace(drafter, depth=min(drafter.depth, max_depth))
    pair = ModelPair(
        target,
        chosen_config,
        drafter,
        is_named=is_named,
        local_workers=local_workers,
        terms=terms,
        companion_file=companion.found.path if companion else None,
    )
    return _adapt_to_target(pair, say, has_user_workers=has_user_workers)


def _limit_depth(
    chosen_config: SpeculativeConfig, companion: GraphSpec, say: Callable[[str], None]
) -> SpeculativeConfig:
    """Return the config with its depth capped at the companion's maximum, which the user could not know."""
    depth = chosen_config.num_speculative_tokens
    if depth is None or depth <= companion.max_depth:
        return chosen_config
    say(f"this drafter proposes at most {companion.max_depth} drafts in a round, and not {depth}")
    return chosen_config.model_copy(update={"num_speculative_tokens": companion.max_depth})


def _adapt_to_target(pair: ModelPair, say: Callable[[str], None], *, has_user_workers: bool) -> ModelPair:
    """Place the pair's drafter, or replace it if the target does not give what it reads. Raises ModelConfigError."""
    drafter = pair.drafter
    assert drafter is not None
    engine = pair.engine
    missing_layers = _missing_taps(drafter.config, engine)
    if not missing_layers:
        placed_spec = _place_drafter(drafter.config, engine, pair.local_workers, say)
        try:
            tap_streams = choose_tap_streams(placed_spec, pair.outline, engine, pair.speculative.tap_streams)
        except ModelConfigError as error:
            if has_user_workers or pair.is_named or pair.speculative.tap_streams:
                raise
            return pair.with_prompt_lookup(str(error), say)
        return replace(pair, drafter=replace(drafter, config=placed_spec, tap_streams=tap_streams))
    missing_description = (
        "the hidden state after the final norm" if FINAL_NORM in missing_layers else f"layers {missing_layers}"
    )
    reason = (
        f"the drafter {drafter.directory} reads {missing_description}, of which the engine {engine.name} gives no taps"
    )
    if has_user_workers or pair.is_named:
        raise ModelConfigError(f'{reason}: name a draft model instead, or use {{"method": "{SUFFIX}"}}')
    return pair.with_prompt_lookup(reason, say)


def _missing_taps(spec: DrafterSpec, engine: ModelEngine) -> list[int]:
    """Return the layers whose hidden states the drafter reads and the engine does not provide."""
    description = engine.description
    missing_layers = [layer for layer in spec.target_layer_ids if layer not in description.tap_layers]
    # Where the final hidden state is wider than a layer's, the engine provides it only at that width.
    has_other_width = description.head_width > description.hidden_size and spec.tap_width != description.head_width
    if FINAL_NORM in spec.target_layer_ids and has_other_width:
        missing_layers.append(FINAL_NORM)
    return missing_layers


def _place_drafter(
    spec: DrafterSpec, engine: ModelEngine, local_workers: int, say: Callable[[str], None]
) -> DrafterSpec:
    """Move a local drafter to llama.cpp, and into the target's process, where possible. Raises ModelConfigError."""
    may_use_llama = engine.name == LLAMA and local_workers > 0
    may_share_process = may_use_llama and local_workers == 1
    if isinstance(spec, GraphSpec):
        if may_share_process:
            return spec if spec.beside else spec.colocate_with(engine)
        spec.check_runs_in_worker()
    elif may_use_llama and isinstance(spec, MtpSpec):
        try:
            llama_spec = replace(
                on_llama_cpp.read(spec.location.as_posix(), engine.description), draft_window=spec.draft_window
            )
            return llama_spec.colocate_with(engine) if may_share_process else llama_spec
        except NoHeadError:
            return spec  # the head is in a safetensors checkpoint, which llama.cpp does not read
        except ModelConfigError as error:
            say(f"warning: the MTP head runs in a worker of its own, because {error}")
    return spec


def _max_depth(engine: ModelEngine) -> int:
    """Return the most drafts that a round may have. All may be rejected, so the engine must be able to undo all."""
    max_rollback_tokens = engine.description.rollback
    return DEPTH_MAX if max_rollback_tokens is None else max_rollback_tokens
