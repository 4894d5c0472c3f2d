"""The options of a training run."""

from dataclasses import dataclass
from pathlib import Path

from dspark.models.engines.packed import quantize


@dataclass(frozen=True, slots=True)
class TrainOptions:
    """What the command line asked for. `taps` is a comma-separated list, or empty for the default spread."""

    output: Path
    target: str
    tokens: int
    blocks: int
    layers: int
    taps: str
    block: int
    rank: int
    draft_vocab: int
    learning_rate: float
    rows: int
    seed: int
    greedy_share: float = 0.6
    """The share of answers that are written at temperature 0. The others have temperature 1."""
    initial: Path | None = None
    """The checkpoint to continue from. Its shape, taps and draft vocabulary override the other options."""
    quantization: str = quantize.NONE
    allow_zero_weights: bool = False
    initial_target: str | None = None
    """The target of that checkpoint, if it is another one (see `transfer`)."""
    compact: bool = False
    export: Path | None = None
    prompts: Path | None = None
    max_prompt: int | None = None
    max_answer: int | None = None
    """The limits in tokens. None leaves each to `corpus_plan`."""
    default_chat_template_kwargs: str = "{}"
    rounds: int = 1
    """The number of times that writing and training alternate."""
    renew_vocab: bool = False
    """Whether to choose a new draft vocabulary for `initial` (see `vocabulary`)."""
    excluded: tuple[str, ...] = ()
    """The prompts whose near-duplicates must not be answered."""
    device: str = "cpu"
    phrases: bool | None = None
    """Whether to store phrases. None stores them only for model-written prompts, which are nobody's secret."""
