"""`dspark train` and `dspark export`."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar

import typer

from dspark.app import binding, roles
from dspark.app.options import Device, Quantization, Target, Threads


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command()(binding.command(train))
    app.command()(binding.command(export))


@dataclass(frozen=True)
class Training:
    """For `run.TrainOptions`, which has the same names."""

    TITLE: ClassVar[str] = "Training"

    target: Target = "embedded"
    device: Device = "cpu"
    tokens: Annotated[int, typer.Option(min=1000, help="Answer tokens that the target writes.")] = 400_000
    blocks: Annotated[int, typer.Option(min=100, help="Blocks to train on.")] = 560_000
    rounds: Annotated[
        int, typer.Option(min=1, help="Write and train in so many turns, so that a long run has a checkpoint early.")
    ] = 1
    prompts: Annotated[
        Path | None, typer.Option(help="Your prompts: lines of text, JSON Lines of messages, or ShareGPT.")
    ] = None
    max_prompt: Annotated[
        int, typer.Option(min=64, max=3072, help="Tokens that may come before an answer; longer prompts are left out.")
    ] = 1024
    layers: Annotated[int, typer.Option(min=1, max=8, help="Draft layers.")] = 2
    taps: Annotated[str, typer.Option(help="Target layers to tap, comma-separated, zero-based; default spread.")] = ""
    block: Annotated[int, typer.Option(min=1, max=32, help="Block size: the largest depth.")] = 5
    rank: Annotated[int, typer.Option(min=1, help="Rank of the Markov head.")] = 64
    draft_vocab: Annotated[int, typer.Option(min=1, help="Size of the draft vocabulary.")] = 12288
    learning_rate: Annotated[float, typer.Option(min=1e-6, help="Between warm-up and the final fall.")] = 1e-3
    rows: Annotated[int, typer.Option(min=1, help="Sequences written in lock step.")] = 32
    greedy_share: Annotated[
        float, typer.Option(min=0, max=1, help="Share of the answers written at temperature 0, the others at 1.")
    ] = 0.6
    initial: Annotated[
        Path | None, typer.Option(help="Drafter checkpoint to go on from; its shape, taps and vocabulary then hold.")
    ] = None
    initial_target: Annotated[
        str | None,
        typer.Option(help="Start from the drafter of another target with the same tokenizer: --initial, or its own."),
    ] = None
    renew_vocab: Annotated[
        bool, typer.Option("--renew-vocab", help="Choose the draft vocabulary of --initial anew, from this corpus.")
    ] = False
    compact: Annotated[bool, typer.Option("--compact", help="Write the checkpoint in 8 bits instead of bf16.")] = False
    export: Annotated[Path | None, typer.Option(help="New directory for a copy that vLLM and DeepSpec load.")] = None
    quantization: Quantization = "none"
    seed: Annotated[int, typer.Option(help="Seed of the corpus and of the training.")] = 1
    threads: Threads = None


def train(
    output: Annotated[Path, typer.Option(help="Run directory: corpus, training state, checkpoint, report.")],
    training: Training,
) -> None:
    """Train a drafter for a target, which writes its own data. Interrupt and rerun to resume."""
    roles.prepare_machine(training.target, training.device, "fp32", training.threads, 1, 16, training.quantization)
    roles.check_device(training.device)
    from dspark.lab.bench.held_out import PROMPT_SETS
    from dspark.training import run

    benchmarks = tuple(prompt for prompts in PROMPT_SETS.values() for prompt in prompts)
    run.train(binding.fill(run.TrainOptions, training, output=output, excluded=benchmarks))


def export(
    checkpoint: Annotated[Path, typer.Argument(help="Drafter directory.")],
    output: Annotated[Path, typer.Argument(help="New directory.")],
    target: Target = "embedded",
) -> None:
    """Write a drafter in the form that vLLM and DeepSpec's evaluator load."""
    from dspark.models.outline import open_outline
    from dspark.training import portable

    size = portable.export(checkpoint, open_outline(target), output)
    roles.say(f"{output}: {size / 1e6:.1f} MB")
