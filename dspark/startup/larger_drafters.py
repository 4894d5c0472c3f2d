"""The larger draft models that a paired machine may run in place of one from `siblings`.

Each has the tokenizer of the model that it replaces, so it suits the same targets.
"""

from __future__ import annotations

from typing import NamedTuple

from dspark.startup import siblings
from dspark.startup.siblings import Sibling
from dspark.targets.outline import TargetOutline

REJECTION_EXPONENT = -0.22
"""The power of a draft model's size with which its rejection rate falls.

On greedy chat answers of SmolLM2-1.7B, the 135M is wrong about 25 % of the tokens, and the 360M about 20 %.
"""
TRANSLATED_REJECTION_EXPONENT = -0.11
"""The same for a target of another family. On answers of SmolLM3-3B, the two rates are 26 % and 23.5 %."""
MEASURED_ERROR = 0.03
"""The relative standard error of a rejection ratio that has been measured."""
EXTRAPOLATED_ERROR = 0.08
"""The error that is assumed for any other."""
MAX_TARGET_SHARE = 0.5
"""The size of the largest draft model that is considered, as a share of the target's."""


class LargerModel(NamedTuple):
    """A draft model with `size_ratio` times the parameters of the default one."""

    source: Sibling
    size_ratio: float
    rejection_error: float = EXTRAPOLATED_ERROR
    is_translated: bool = False
    """Whether it drafts for a target of another family, with another tokenizer."""

    @property
    def rejection_ratio(self) -> float:
        """Its rejection rate over that of the default model."""
        exponent = TRANSLATED_REJECTION_EXPONENT if self.is_translated else REJECTION_EXPONENT
        return float(self.size_ratio**exponent)


LARGER_MODELS = {
    "HuggingFaceTB/SmolLM2-135M-Instruct": (
        LargerModel(Sibling("HuggingFaceTB/SmolLM2-360M-Instruct", download_mb=724), 2.7, MEASURED_ERROR),
        LargerModel(Sibling("HuggingFaceTB/SmolLM2-1.7B-Instruct", download_mb=3423), 12.7),
    ),
    "Qwen/Qwen2.5-0.5B-Instruct": (LargerModel(Sibling("Qwen/Qwen2.5-1.5B-Instruct", download_mb=3100), 3.1),),
    "Qwen/Qwen3-0.6B": (LargerModel(Sibling("Qwen/Qwen3-1.7B", download_mb=4100), 2.9),),
    "Qwen/Qwen3.5-0.8B": (LargerModel(Sibling("Qwen/Qwen3.5-2B", download_mb=4500), 2.5),),
    "meta-llama/Llama-3.2-1B-Instruct": (
        LargerModel(
            Sibling("meta-llama/Llama-3.2-3B-Instruct", download_mb=6400, mirror="unsloth/Llama-3.2-3B-Instruct"), 2.6
        ),
    ),
    "google/gemma-3-270m-it": (
        LargerModel(Sibling("google/gemma-3-1b-it", download_mb=2000, mirror="unsloth/gemma-3-1b-it"), 3.7),
    ),
}
"""The larger models, by the name of the default one."""


def list_larger_models(default_name: str | None, target: TargetOutline) -> list[LargerModel]:
    """Return the models that may replace the drafter that dspark has chosen for a target."""
    default = next((model for model in siblings.small_models(target) if default_name in model.names), None)
    if default is None:
        return []
    target_mb = 2 * siblings.estimate_layer_parameters(target) / 1e6  # in 16 bits, as the downloads are
    is_translated = default != siblings.sibling_of(target)
    return [
        model._replace(is_translated=is_translated)
        for model in LARGER_MODELS.get(default.name, ())
        if model.source.download_mb <= MAX_TARGET_SHARE * target_mb
    ]
