"""The small models that draft for a target when the user names no drafter.

A *sibling* is a small model of the target's family, and shares its tokenizer. The *universal* draft model is the
fallback for any target that is large enough, whatever its tokenizer.

A target is recognised by the sizes and the architecture in its `TargetOutline`, never by its name. So a hub name, a
directory, a GGUF and a fine-tune of one model all get the same draft model.
"""

from typing import NamedTuple

from dspark.targets.outline import TargetOutline, architecture_of


class TargetShape(NamedTuple):
    """The sizes by which a target is recognised."""

    vocab_size: int
    hidden_size: int
    layers: int


class SiblingDraftModel(NamedTuple):
    """A draft model on the Hugging Face hub, and the targets that it speeds up."""

    name: str
    download_mb: int
    targets: tuple[TargetShape, ...] = ()
    mirror: str | None = None
    """An ungated copy of a gated model. Most GGUFs of its targets need no account, so the user may have none."""
    architecture_prefix: str = ""
    """The start of its targets' architecture name. A shape is not enough: Gemma 4 12B has Gemma 3 12B's shape."""

    @property
    def names(self) -> tuple[str, ...]:
        """The repositories to try, in order."""
        return (self.name, self.mirror) if self.mirror else (self.name,)


SIBLINGS = (
    SiblingDraftModel(
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        download_mb=269,
        architecture_prefix="llama",
        targets=(TargetShape(49152, 2048, 24),),  # 1.7B
    ),
    SiblingDraftModel(
        "Qwen/Qwen2.5-0.5B-Instruct",
        download_mb=988,
        architecture_prefix="qwen2",
        targets=(
            TargetShape(151936, 2048, 36),  # 3B
            TargetShape(152064, 3584, 28),  # 7B
            TargetShape(152064, 5120, 48),  # 14B
            TargetShape(152064, 5120, 64),  # 32B
            TargetShape(152064, 8192, 80),  # 72B
        ),
    ),
    SiblingDraftModel(
        "Qwen/Qwen3-0.6B",
        download_mb=1503,
        architecture_prefix="qwen3",
        targets=(
            TargetShape(151936, 2560, 36),  # 4B
            TargetShape(151936, 4096, 36),  # 8B
            TargetShape(151936, 5120, 40),  # 14B
            TargetShape(151936, 5120, 64),  # 32B
            TargetShape(151936, 4096, 94),  # 235B-A22B
        ),
    ),
    SiblingDraftModel(
        "Qwen/Qwen3.5-0.8B",
        download_mb=1747,
        architecture_prefix="qwen35",  # also matches Qwen3.5's successors of these shapes
        targets=(
            TargetShape(248320, 4096, 32),  # 9B
            TargetShape(248320, 5120, 64),  # 27B
            TargetShape(248320, 3072, 48),  # 122B-A10B
            TargetShape(248320, 4096, 60),  # 397B-A17B
        ),
    ),
    SiblingDraftModel(
        "ibm-granite/granite-4.0-350m",
        download_mb=705,
        architecture_prefix="granite",
        targets=(TargetShape(100352, 2560, 40),),  # Granite 4.1 3B
    ),
    SiblingDraftModel(
        "meta-llama/Llama-3.2-1B-Instruct",
        mirror="unsloth/Llama-3.2-1B-Instruct",
        download_mb=2472,
        architecture_prefix="llama",
        targets=(
            TargetShape(128256, 4096, 32),  # 8B
            TargetShape(128256, 8192, 80),  # 70B
            TargetShape(128256, 16384, 126),  # 405B
        ),
    ),
    SiblingDraftModel(
        "google/gemma-3-270m-it",
        mirror="unsloth/gemma-3-270m-it",
        download_mb=536,
        architecture_prefix="gemma3",
        targets=(
            TargetShape(262208, 2560, 34),  # 4B
            TargetShape(262144, 2560, 34),  # 4B as a GGUF, which leaves out the ids that pad the vocabulary
        ),
    ),
    SiblingDraftModel(
        "google/gemma-3-1b-it",
        mirror="unsloth/gemma-3-1b-it",
        download_mb=2000,
        architecture_prefix="gemma3",
        targets=(
            TargetShape(262208, 3840, 48),  # 12B
            TargetShape(262144, 3840, 48),  # 12B as a GGUF
            TargetShape(262208, 5376, 62),  # 27B
            TargetShape(262144, 5376, 62),  # 27B as a GGUF
        ),
    ),
)
"""The known siblings. Each has at most a sixth of its targets' active parameters.

With a third of the parameters, as with SmolLM2-135M for SmolLM2-360M, chat gets no faster.
"""

UNIVERSAL_DRAFT_MODEL = SIBLINGS[0]
"""The draft model for targets with any tokenizer. On the target's machine, larger models cost more than they gain."""

MIN_LAYER_PARAMETERS = 1.2e9
"""The parameters that a target's layers need for the universal draft model to speed it up: a model of about 1.7B."""


def list_draft_models(target: TargetOutline) -> list[SiblingDraftModel]:
    """Return the draft models that would speed up a target, the best first."""
    sibling = sibling_of(target)
    models = [] if sibling is None else [sibling]
    if estimate_layer_parameters(target) >= MIN_LAYER_PARAMETERS and UNIVERSAL_DRAFT_MODEL not in models:
        models.append(UNIVERSAL_DRAFT_MODEL)
    return models


def estimate_layer_parameters(target: TargetOutline) -> int:
    """Estimate the parameters of the target's layers: 4 d^2 in each attention and 8 d^2 in each MLP, for width d."""
    return 12 * target.config.hidden_size**2 * target.config.layers


def sibling_of(target: TargetOutline) -> SiblingDraftModel | None:
    """Return the draft model of the target's family, or None if none is known."""
    shape = TargetShape(target.config.vocab_size, target.config.hidden_size, target.config.layers)
    for sibling in SIBLINGS:
        if shape in sibling.targets and architecture_of(target).startswith(sibling.architecture_prefix):
            return sibling
    return None
