"""From vLLM's speculative configuration to the target and the drafter as workers know them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from dspark.errors import UserError
from dspark.models.outline import TargetOutline, open_outline
from dspark.speculative import ResolvedDrafter, SpeculativeConfig, resolve, shipped_drafter
from dspark_vllm.options import Options, field_names, parse


@dataclass(frozen=True, slots=True)
class Pair:
    options: Options
    target: TargetOutline
    drafter: ResolvedDrafter


def find_pair(spec: Any) -> Pair:
    """spec: vLLM's `SpeculativeConfig`. Raises UserError for options, or a drafter, that do not fit."""
    options, model = parse(spec.speculator_options), spec.target_model_config
    if options.drafter and spec.model and options.drafter != spec.model:
        raise UserError('speculator_options.drafter and "model" name two drafters: leave one out')
    name = options.target or model.model
    with field_names():
        target = open_outline(name, options.digest_whole_files, None if options.target else model.revision)
        remedy = '"drafter": "run/checkpoint" to speculator_options'
        wanted = SpeculativeConfig(
            method="dspark",
            model=options.drafter or spec.model or str(shipped_drafter(name, remedy)),
            num_speculative_tokens=spec.num_speculative_tokens or None,
            draft_temperature=options.draft_temperature,
            draft_support=options.draft_support,
        )
        drafter = resolve(wanted, name, target.config)
    assert drafter is not None
    # A draft beyond vLLM's vocabulary would index past its embedding.
    if target.config.vocab_size > model.get_vocab_size():
        raise UserError(
            f"speculator_options.target: {name} has {target.config.vocab_size} tokens, and vLLM's model "
            f"{model.get_vocab_size()}: name the model that vLLM serves"
        )
    return Pair(options, target, drafter)
