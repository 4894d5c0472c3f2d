"""Which small model drafts for a target when nobody names one: one of its own family, else one that drafts for any.

A target is known by its sizes and its architecture, not by its name: so a hub name, a directory, a GGUF and a fine-tune
are all found.
"""

from __future__ import annotations

from typing import NamedTuple

from dspark.targets.outline import TargetOutline, architecture_of


class Sibling(NamedTuple):
    """name: on the hub. megabytes: of its weights. targets: (vocabulary, hidden size, layers) of those it pays for.

    mirror: of a gated one, a copy that needs no account, as most GGUFs of its targets need none. family: how the
    architecture of its targets begins. Gemma 4 12B has the sizes of Gemma 3 12B.
    """

    name: str
    megabytes: int
    targets: tuple[tuple[int, int, int], ...]
    mirror: str | None = None
    family: str = ""

    @property
    def names(self) -> tuple[str, ...]:
        return (self.name, self.mirror) if self.mirror else (self.name,)


SIBLINGS = (
    # 1.7B
    Sibling("HuggingFaceTB/SmolLM2-135M-Instruct", 269, ((49152, 2048, 24),), family="llama"),
    # 3B, 7B, 14B, 32B, 72B
    Sibling(
        "Qwen/Qwen2.5-0.5B-Instruct",
        988,
        ((151936, 2048, 36), (152064, 3584, 28), (152064, 5120, 48), (152064, 5120, 64), (152064, 8192, 80)),
        family="qwen2",
    ),
    # 4B, 8B, 14B, 32B, 235B-A22B
    Sibling(
        "Qwen/Qwen3-0.6B",
        1503,
        ((151936, 2560, 36), (151936, 4096, 36), (151936, 5120, 40), (151936, 5120, 64), (151936, 4096, 94)),
        family="qwen3",
    ),
    # 9B, 27B, 122B-A10B, 397B-A17B, and their successors of these sizes
    Sibling(
        "Qwen/Qwen3.5-0.8B",
        1747,
        ((248320, 4096, 32), (248320, 5120, 64), (248320, 3072, 48), (248320, 4096, 60)),
        family="qwen35",
    ),
    # 4.1 3B
    Sibling("ibm-granite/granite-4.0-350m", 705, ((100352, 2560, 40),), family="granite"),
    # 8B, 70B, 405B
    Sibling(
        "meta-llama/Llama-3.2-1B-Instruct",
        2472,
        ((128256, 4096, 32), (128256, 8192, 80), (128256, 16384, 126)),
        "unsloth/Llama-3.2-1B-Instruct",
        "llama",
    ),
    # 4B; a GGUF leaves out the ids that pad the vocabulary
    Sibling(
        "google/gemma-3-270m-it", 536, ((262208, 2560, 34), (262144, 2560, 34)), "unsloth/gemma-3-270m-it", "gemma3"
    ),
    # 12B, 27B
    Sibling(
        "google/gemma-3-1b-it",
        2000,
        ((262208, 3840, 48), (262144, 3840, 48), (262208, 5376, 62), (262144, 5376, 62)),
        "unsloth/gemma-3-1b-it",
        "gemma3",
    ),
)
"""Each has at most a sixth of its targets' active weights: at a third, 135M for 360M, chat gains nothing."""
STRANGER = SIBLINGS[0]
"""For targets of any tokenizer. Larger ones are right more often, but not by as much as they cost."""
LEAST_WEIGHTS = 1.2e9
"""In the layers of a target for which the stranger pays, taken as 12 x hidden size^2 x layers: about 1.7B in all."""


def small_models(target: TargetOutline) -> list[Sibling]:
    """Those that pay for a target, the best first."""
    sibling = sibling_of(target)
    pays = 12 * target.config.hidden_size**2 * target.config.layers >= LEAST_WEIGHTS
    return [model for model in dict.fromkeys((sibling, STRANGER if pays else None)) if model]


def sibling_of(target: TargetOutline) -> Sibling | None:
    sizes = target.config.vocab_size, target.config.hidden_size, target.config.layers
    alike = (sibling for sibling in SIBLINGS if sizes in sibling.targets)
    return next((sibling for sibling in alike if architecture_of(target).startswith(sibling.family)), None)
