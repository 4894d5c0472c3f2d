"""The options of a training run."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from dspark.models.engines.packed import quantize


@dataclass(frozen=True, slots=True)
class TrainOptions:
    """What the command line asked for; `taps` is a comma-separated list, empty for the default spread.

    greedy_share: part of the answers written at temperature 0, the others at 1. initial: checkpoint to go on from;
    its shape, taps and draft vocabulary then hold, whatever the other options say. initial_target: the target of that
    checkpoint, where it is another one (see `transfer`). renew_vocab: see `vocabulary`. rounds: turns
    of writing and training. excluded: prompts of which no near copy may be answered. phrases: None for
    only where the prompts are the target's own, and so nobody's secret.
    """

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
    initial: Path | None = None
    quantization: str = quantize.NONE
    initial_target: str | None = None
    compact: bool = False
    export: Path | None = None
    prompts: Path | None = None
    max_prompt: int = 1024
    rounds: int = 1
    renew_vocab: bool = False
    excluded: tuple[str, ...] = ()
    device: str = "cpu"
    phrases: bool | None = None
