"""Implements `dspark train`, which trains a DSpark drafter for a target model, and `dspark export`.

A DSpark drafter reads the target's taps, and proposes a block of drafts in one forward pass. Its training data (the
*corpus*) is answers that the target itself writes.
"""

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from dspark.app import console
from dspark.app.options import binding
from dspark.app.serving import standalone
from dspark.process.hardware import device_health
from dspark.startup.settings.common import Target
from dspark.training.options import TrainCommandOptions, TrainOptions


def register(app: typer.Typer) -> None:
    app.command()(binding.command(train))
    app.command()(binding.command(export))


def train(
    output: Annotated[
        Path, typer.Option(help="The run's directory, for corpus, training state, checkpoint and report.")
    ],
    training: TrainCommandOptions,
) -> None:
    """Train a drafter on answers that the target writes. To resume after an interruption, run it again."""
    # The quantisation is left out, because it concerns only the target that the run loads for itself.
    standalone.prepare_options(training.target, training.device, "fp32", training.threads, slots=1, max_context=16)
    device_health.check_device(training.device)
    from dspark.training import run
    from dspark.training.held_out import PROMPT_SETS

    benchmark_prompts = tuple(prompt for prompts in PROMPT_SETS.values() for prompt in prompts)
    run.train(TrainOptions(**asdict(training), output=output, excluded=benchmark_prompts))


def export(
    checkpoint: Annotated[Path, typer.Argument(help="The drafter's directory.")],
    output: Annotated[
        Path, typer.Argument(help="A new NAME.gguf for llama.cpp, or a new directory for vLLM and DeepSpec.")
    ],
    target: Target = "embedded",
) -> None:
    """Write a drafter in the form that llama.cpp loads, or in that of vLLM and DeepSpec's evaluator."""
    from dspark.targets.outline import open_outline
    from dspark.training import portable

    size_bytes = portable.export(checkpoint, open_outline(target), output)
    console.say(f"{output}: {size_bytes / 1e6:.1f} MB")
