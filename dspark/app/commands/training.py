"""Implements `dspark train`, which trains a DSpark drafter for a target model, and `dspark export`.

A DSpark drafter reads the hidden states of some of the target's layers (its *taps*), and proposes a *block* of draft
tokens in one forward pass. Its training data (the *corpus*) is answers that the target itself writes.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar

import typer

from dspark.app import console
from dspark.app.options import binding
from dspark.app.serving import standalone
from dspark.process.hardware import device_health
from dspark.startup.settings.common import AllowZeroWeights, Device, Quantization, Target, Threads, json_text


def register(app: typer.Typer) -> None:
    app.command()(binding.command(train))
    app.command()(binding.command(export))


@dataclass(frozen=True)
class TrainCommandOptions:
    """The options of `dspark train`. Each sets the field of the same name in `TrainOptions`."""

    TITLE: ClassVar[str] = "Training"

    target: Target = "embedded"
    device: Device = "cpu"
    tokens: Annotated[
        int, typer.Option(min=1000, help="How many answer tokens the target writes as training data.")
    ] = 400_000
    blocks: Annotated[int, typer.Option(min=100, help="How many blocks of drafts to train on.")] = 560_000
    rounds: Annotated[
        int,
        typer.Option(
            min=1,
            help="Alternate between writing data and training this often, so that a long run has a checkpoint early.",
        ),
    ] = 1
    prompts: Annotated[
        Path | None,
        typer.Option(
            help="A file with your prompts: a log of requests to any of the three chat APIs, a batch file, "
            "conversations as JSON Lines or ShareGPT, or lines of text."
        ),
    ] = None
    max_prompt: Annotated[
        int | None,
        typer.Option(
            min=64,
            show_default="32768 with --prompts, else 1024",
            help="The maximum tokens of a prompt; longer prompts are left out.",
        ),
    ] = None
    max_answer: Annotated[
        int | None,
        typer.Option(
            min=8,
            show_default="4096 for a model that reasons, else 1024 with --prompts and 192 without",
            help="The maximum tokens of an answer with its reasoning; longer answers are cut.",
        ),
    ] = None
    default_chat_template_kwargs: Annotated[
        str,
        typer.Option(
            callback=json_text,
            help="Variables of the chat template that requests may override, as JSON: '{\"enable_thinking\": false}'. "
            "Give what you give `dspark serve`.",
        ),
    ] = "{}"
    layers: Annotated[int, typer.Option(min=1, max=8, help="How many layers the drafter has.")] = 2
    taps: Annotated[
        str,
        typer.Option(
            help="The target's layers whose hidden states the drafter reads, zero-based, such as 2,8,14. By default "
            "they are those of the drafter that ships for the target, or else five that are spread over it."
        ),
    ] = ""
    block: Annotated[int, typer.Option(min=1, max=32, help="The block size: the maximum draft tokens of a round.")] = 5
    rank: Annotated[
        int,
        typer.Option(min=1, help="The rank of the Markov head, which makes each draft depend on the one before it."),
    ] = 64
    draft_vocab: Annotated[int, typer.Option(min=1, help="How many different tokens the drafter can propose.")] = 12288
    learning_rate: Annotated[
        float,
        typer.Option(
            min=1e-6,
            help="The learning rate between the warm-up and the final decay. For matrices it is relative to the size "
            "of their weights.",
        ),
    ] = 1e-3
    rows: Annotated[int, typer.Option(min=1, help="How many answers the target writes at once.")] = 32
    greedy_share: Annotated[
        float,
        typer.Option(
            min=0, max=1, help="The share of answers that are written at temperature 0. The others are written at 1."
        ),
    ] = 0.6
    initial: Annotated[
        Path | None,
        typer.Option(
            help="A drafter checkpoint to start from, or 'shipped' for the one that ships for the target. Its shape, "
            "taps and vocabulary are kept."
        ),
    ] = None
    initial_target: Annotated[
        str | None,
        typer.Option(
            help="Start from a drafter of this other target, which has the same tokenizer: the one that --initial "
            "names, or else the one that ships for it."
        ),
    ] = None
    renew_vocab: Annotated[
        bool, typer.Option("--renew-vocab", help="Choose the draft vocabulary of --initial anew, from this corpus.")
    ] = False
    phrases: Annotated[
        bool | None,
        typer.Option(
            "--phrases/--no-phrases",
            help="Put the target's answers into the checkpoint, where a worker looks up how a phrase goes on. Whoever "
            "has the checkpoint can read them, so by default this is done only without --prompts.",
        ),
    ] = None
    compact: Annotated[bool, typer.Option("--compact", help="Write the checkpoint in 8 bits instead of bf16.")] = False
    export: Annotated[
        Path | None,
        typer.Option(help="Export the checkpoint too: to a new NAME.gguf for llama.cpp, or a new directory for vLLM."),
    ] = None
    quantization: Quantization = "none"
    allow_zero_weights: AllowZeroWeights = False
    seed: Annotated[int, typer.Option(help="The seed of the corpus and of the training.")] = 1
    threads: Threads = None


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
    from dspark.training.options import TrainOptions

    benchmark_prompts = tuple(prompt for prompts in PROMPT_SETS.values() for prompt in prompts)
    options = TrainOptions(
        output=output,
        excluded=benchmark_prompts,
        target=training.target,
        device=training.device,
        tokens=training.tokens,
        blocks=training.blocks,
        rounds=training.rounds,
        prompts=training.prompts,
        max_prompt=training.max_prompt,
        max_answer=training.max_answer,
        default_chat_template_kwargs=training.default_chat_template_kwargs,
        layers=training.layers,
        taps=training.taps,
        block=training.block,
        rank=training.rank,
        draft_vocab=training.draft_vocab,
        learning_rate=training.learning_rate,
        rows=training.rows,
        greedy_share=training.greedy_share,
        initial=training.initial,
        initial_target=training.initial_target,
        renew_vocab=training.renew_vocab,
        phrases=training.phrases,
        compact=training.compact,
        export=training.export,
        quantization=training.quantization,
        allow_zero_weights=training.allow_zero_weights,
        seed=training.seed,
    )
    run.train(options)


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
