"""The options of `dspark train`, which generates a *corpus* of the target's answers and trains a drafter on it."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar

import typer

from dspark.startup.settings.common import AllowZeroWeights, Device, Quantization, Target, Threads, json_text


@dataclass(frozen=True, slots=True)
class TrainCommandOptions:
    """The options of `dspark train` other than --output. None leaves a value to dspark."""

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


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainOptions(TrainCommandOptions):
    """All that defines a training run."""

    output: Path
    excluded: tuple[str, ...] = ()
    """The prompts whose near-duplicates must not be answered."""
