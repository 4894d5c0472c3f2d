"""The target and what drafts for it, found and fitted to each other once. Start-up hands the result on."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from dspark.drafters.kind import DrafterSpec
from dspark.drafters.mtp.kind import MtpSpec
from dspark.drafters.mtp.stored import NoHeadError
from dspark.drafters.on_llama_cpp import kind as on_llama_cpp
from dspark.drafters.on_llama_cpp.kind import GraphSpec
from dspark.models.config import ModelConfigError
from dspark.models.engines.engine import LLAMA, ModelEngine
from dspark.models.segments import FINAL_NORM
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.startup import drafter_choice
from dspark.startup.plan import Plan
from dspark.startup.speculative import (
    SUFFIX,
    CopySettings,
    NoDrafterError,
    ResolvedDrafter,
    SpeculativeConfig,
    copy_settings,
    read_drafter,
)
from dspark.targets.outline import SourceOutline
from dspark.targets.source import LocatedTarget
from dspark_proto.limits import DEPTH_MAX


@dataclass(frozen=True, slots=True)
class Described:
    """A target with the engine that will compute it."""

    located: LocatedTarget
    engine: ModelEngine
    outline: SourceOutline


@dataclass(frozen=True, slots=True)
class Pair:
    """Nothing is loaded yet. speculative: with the choice made. drafter: None without workers.

    is_named: the user has named the drafter, so copies cannot take its place. plan: once it is fitted.
    has_others: other machines can run the drafter. drafts_here: False if they alone have room for it.
    local: see `find_pair`.
    """

    target: Described
    speculative: SpeculativeConfig
    drafter: ResolvedDrafter | None
    is_named: bool = True
    plan: Plan | None = None
    has_others: bool = False
    drafts_here: bool = True
    local: int = 0

    @property
    def engine(self) -> ModelEngine:
        return self.target.engine

    @property
    def outline(self) -> SourceOutline:
        return self.target.outline

    @property
    def in_process(self) -> GraphSpec | None:
        """The drafter, if it runs in the target's process."""
        spec = self.drafter and self.drafter.config
        return spec if isinstance(spec, GraphSpec) and spec.beside and self.drafts_here else None

    def with_copies(self, because: str, say: Callable[[str], None]) -> Pair:
        """In place of a drafter that dspark has chosen and cannot use."""
        say(f"warning: drafts are copied from each request's own text instead, because {because}")
        speculative = self.speculative.model_copy(update={"method": SUFFIX, "model": None})
        return replace(self, speculative=speculative, drafter=None)

    def tokenizer(self) -> ChatTokenizer:
        return self.outline.tokenizer().ending_at(self.engine.description.eos_ids)

    def copies(self, beside_drafter: bool) -> CopySettings | None:
        """See `copy_settings`."""
        copies = copy_settings(self.speculative, beside_drafter)
        return copies and replace(copies, depth=min(copies.depth, _deepest(self.engine)))


def find_pair(
    target: Described,
    wanted: SpeculativeConfig,
    say: Callable[[str], None],
    *,
    has_workers: bool | None,
    local: int = 0,
) -> Pair:
    """Raises ModelConfigError.

    has_workers: the user has started a drafter somewhere, so there is no falling back to copies or to no drafts.
    None: the caller starts the workers that it needs. local: how many, if it can run one in its own process too.
    """
    target_name = target.located.name
    engine = target.engine
    outline = target.outline
    deepest = _deepest(target.engine)
    if wanted.enabled and deepest < (wanted.num_speculative_tokens or 1):
        say(f"a round has at most {deepest} drafts, since the engine {engine.name} can take back no more")
    if not deepest:
        return Pair(target, SpeculativeConfig(num_speculative_tokens=0), None)
    beside = engine if engine.name == LLAMA and local == 1 and not has_workers else None  # which would choose otherwise
    chosen, spec = drafter_choice.choose(
        wanted, target_name, say, has_workers=has_workers, outline=outline, beside=beside
    )
    try:
        drafter = read_drafter(chosen, target_name, engine.description, outline=outline, spec=spec)
    except NoDrafterError as error:
        if has_workers:
            raise
        say(f"warning: the target runs alone, because {error}")
        return Pair(target, chosen, None)
    if drafter is None:
        return Pair(target, chosen, None)
    missing = [layer for layer in drafter.config.target_layer_ids if layer not in engine.description.tap_layers]
    drafter = replace(drafter, depth=min(drafter.depth, deepest))
    pair = Pair(target, chosen, drafter, is_named=chosen == wanted, local=local)
    if FINAL_NORM in drafter.config.target_layer_ids and engine.description.head_width > engine.description.hidden_size:
        missing += [FINAL_NORM] * (drafter.config.tap_width != engine.description.head_width)
    if not missing:
        return replace(pair, drafter=replace(drafter, config=_placed(drafter.config, engine, local, say)))
    read = "the hidden state behind the last norm" if FINAL_NORM in missing else f"layers {missing}"
    reason = f"the drafter {drafter.directory} reads {read}, of which the engine {engine.name} gives no taps"
    if has_workers or pair.is_named:
        raise ModelConfigError(f'{reason}: name a draft model instead, or use {{"method": "{SUFFIX}"}}')
    return pair.with_copies(reason, say)


def _placed(spec: DrafterSpec, engine: ModelEngine, local: int, say: Callable[[str], None]) -> DrafterSpec:
    """Where llama.cpp computes the target, it computes a local drafter too if it can. Raises ModelConfigError."""
    is_on_llama = engine.name == LLAMA and local > 0
    if isinstance(spec, GraphSpec):
        if is_on_llama and local == 1:
            return spec if spec.beside else spec.put_beside(engine)
        spec.check_apart()
    elif is_on_llama and isinstance(spec, MtpSpec):
        try:
            own = replace(on_llama_cpp.read(str(spec.location), engine.description), reach=spec.reach)
            return own.put_beside(engine) if local == 1 else own
        except NoHeadError:
            return spec  # it is a checkpoint's
        except ModelConfigError as error:
            say(f"warning: the MTP head runs in a worker of its own, because {error}")
    return spec


def _deepest(engine: ModelEngine) -> int:
    """All drafts of a round may be rejected."""
    rollback = engine.description.rollback
    return DEPTH_MAX if rollback is None else rollback
