"""The options of `dspark train`, which generates a *corpus* of the target's answers and trains a drafter on it."""

from dataclasses import dataclass
from pathlib import Path

from dspark.models.engines.packed import quantize


@dataclass(frozen=True, slots=True)
class TrainOptions:
    """The parsed command line. Each field but `excluded` is the option of that name (see `dspark train --help`)."""

    output: Path
    target: str
    tokens: int  # the answer tokens to generate
    blocks: int  # the training examples, each of which is the drafts after one position
    layers: int
    taps: str  # the target's layers that the drafter reads, separated by commas, or "" for the default
    block: int  # the drafts of a round
    rank: int  # of the Markov head, the drafter's low-rank logit bias
    draft_vocab: int
    learning_rate: float
    rows: int  # the batch size for generating answers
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
    """The number of times that generating and training alternate."""
    renew_vocab: bool = False
    """Whether to choose a new draft vocabulary for `initial` (see `vocabulary`)."""
    excluded: tuple[str, ...] = ()
    """The prompts whose near-duplicates must not be answered."""
    device: str = "cpu"
    phrases: bool | None = None
    """Whether to store the answers with the drafter, for n-gram lookup. None does so only without `prompts`."""
