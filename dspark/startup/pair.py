"""The target and what drafts for it, found and fitted to each other once. Start-up hands the result on."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from dspark.models.config import ModelConfigError
from dspark.models.engines.engine import ModelEngine
from dspark.models.segments import FINAL_NORM
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.startup import drafter_choice
from dspark.startup.speculative import (
    SUFFIX,
    CopySettings,
    NoDrafterError,
    ResolvedDrafter,
    SpeculativeConfig,
    copy_settings,
    resolve,
)
from dspark.targets.outline import SourceOutline
from dspark_proto.limits import DEPTH_MAX


@dataclass(frozen=True, slots=True)
class Pair:
    """Nothing is loaded yet. engine: the target's. speculative: with the choice made. drafter: None without workers."""

    engine: ModelEngine
    outline: SourceOutline
    speculative: SpeculativeConfig
    drafter: ResolvedDrafter | None

    def tokenizer(self) -> ChatTokenizer:
        return self.outline.tokenizer().ending_at(self.engine.description.eos_ids)

    def copies(self, beside_drafter: bool) -> CopySettings | None:
        """See `copy_settings`."""
        copies = copy_settings(self.speculative, beside_drafter)
        return copies and replace(copies, depth=min(copies.depth, _deepest(self.engine)))


def find_pair(
    target_name: str,
    engine: ModelEngine,
    wanted: SpeculativeConfig,
    say: Callable[[str], None],
    *,
    has_workers: bool | None,
) -> Pair:
    """May download the drafter. Raises ModelConfigError.

    has_workers: the user has started a drafter somewhere, so there is no falling back to copies or to no drafts.
    None: the caller starts the workers that it needs.
    """
    outline, deepest = SourceOutline(engine.source, engine.description), _deepest(engine)
    if wanted.enabled and deepest < (wanted.num_speculative_tokens or 1):
        say(f"a round has at most {deepest} drafts, since the engine {engine.name} can take back no more")
    if not deepest:
        return Pair(engine, outline, SpeculativeConfig(num_speculative_tokens=0), None)
    chosen, spec = drafter_choice.choose(wanted, target_name, say, has_workers=has_workers, outline=outline)
    try:
        drafter = resolve(chosen, target_name, engine.description, outline=outline, spec=spec)
    except NoDrafterError as error:
        if has_workers:
            raise
        say(f"warning: the target runs alone, because {error}")
        return Pair(engine, outline, chosen, None)
    if drafter is None:
        return Pair(engine, outline, chosen, None)
    missing = [layer for layer in drafter.config.target_layer_ids if layer not in engine.description.tap_layers]
    if not missing:
        return Pair(engine, outline, chosen, replace(drafter, depth=min(drafter.depth, deepest)))
    read = "the hidden state behind the last norm" if FINAL_NORM in missing else f"layers {missing}"
    reason = f"the drafter {drafter.directory} reads {read}, of which the engine {engine.name} gives no taps"
    if has_workers or chosen == wanted:
        raise ModelConfigError(f'{reason}: name a draft model instead, or use {{"method": "{SUFFIX}"}}')
    say(f"warning: drafts are copied from each request's own text instead, because {reason}")
    return Pair(engine, outline, wanted.model_copy(update={"method": SUFFIX}), None)


def _deepest(engine: ModelEngine) -> int:
    """All drafts of a round may be rejected."""
    rollback = engine.description.rollback
    return DEPTH_MAX if rollback is None else rollback
