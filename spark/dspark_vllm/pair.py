"""Resolves vLLM's speculative configuration to the target and the drafter, as dspark's draft workers know them.

The plugin loads no weights of either model: the target's *outline* is its configuration and identity. FINAL_NORM stands
for the tap after the final norm.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from dspark.errors import UserError
from dspark.models.segments import FINAL_NORM
from dspark.startup.drafter_choice import default_drafter
from dspark.startup.speculative import PROMPT_LOOKUP_METHODS, ResolvedDrafter, SpeculativeConfig, resolve
from dspark.targets.outline import TargetOutline, open_outline
from dspark_vllm.options import PluginOptions, naming_fields_in_errors, parse

_NO_DRAFTER_REMEDY = (
    '"drafter" in speculator_options (prompt lookup needs no worker: it is vLLM\'s own "method": "ngram")'
)
"""The end of the error message for a target that has no default drafter."""


@dataclass(frozen=True, slots=True)
class PluginModelPair:
    """The plugin's options, and the target and the drafter that they select."""

    options: PluginOptions
    target: TargetOutline
    drafter: ResolvedDrafter

    @property
    def aux_layers(self) -> list[int]:
        """The auxiliary hidden states that vLLM must return, in its numbering, where the embedding is layer 0."""
        return [layer + 1 for layer in self.drafter.config.target_layer_ids if layer != FINAL_NORM]

    def taps(self, aux: Sequence[Tensor] | None, normed: Tensor) -> Sequence[Tensor]:
        """Select the drafter's taps from vLLM's auxiliary hidden states `aux`, and the LM head's input `normed`."""
        if FINAL_NORM in self.drafter.config.target_layer_ids:
            return (*(aux or ()), normed)
        return aux or ()


def find_pair(spec: Any, say: Callable[[str], None] = lambda line: None) -> PluginModelPair:
    """Resolve vLLM's `SpeculativeConfig`. Raises UserError for options or a drafter that do not fit.

    If no drafter is named, the default of `dspark worker` is used, and logged through `say`.
    """
    options = parse(spec.speculator_options)
    model = spec.target_model_config
    if options.drafter and spec.model and options.drafter != spec.model:
        raise UserError('speculator_options.drafter and "model" name two drafters: leave one out')
    target_name, revision = (options.target, None) if options.target else (model.model, model.revision)
    with naming_fields_in_errors():
        target = open_outline(target_name, options.digest_whole_files, revision)
        drafter_location = (
            options.drafter or spec.model or default_drafter(target_name, _NO_DRAFTER_REMEDY, say, revision, target)
        )
        if drafter_location in PROMPT_LOOKUP_METHODS:
            raise UserError(
                f'{drafter_location} is no drafter for a worker: give vLLM its own "method": "{drafter_location}"'
            )
        speculative_config = SpeculativeConfig(
            model=drafter_location,
            num_speculative_tokens=spec.num_speculative_tokens or None,
            draft_temperature=options.draft_temperature,
            draft_support=options.draft_support,
            draft_reach=options.draft_reach,
        )
        drafter = resolve(speculative_config, target_name, target.config, revision=revision)
    assert drafter is not None
    # A draft beyond vLLM's vocabulary would index past its embedding.
    if target.config.vocab_size > model.get_vocab_size():
        raise UserError(
            f"speculator_options.target: {target_name} has {target.config.vocab_size} tokens, and vLLM's model "
            f"{model.get_vocab_size()}: name the model that vLLM serves"
        )
    return PluginModelPair(options, target, drafter)
