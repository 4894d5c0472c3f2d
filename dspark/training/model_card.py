"""Writes a trained drafter's model card: its target, its training data, its acceptance, and the command that made it.

The training log has the keys that `evaluation` describes, where `t0` is greedy and `t1` sampled.
"""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PureWindowsPath
from typing import Any

from dspark.drafters.blocks.phrases import BREAK, Phrases
from dspark.models.config import DecoderConfig
from dspark.models.files.target_source import TargetSource
from dspark.models.files.weight_files import PHRASES
from dspark.training import losses
from dspark.training.first_weights import can_copy_layers
from dspark.training.options import TrainOptions
from dspark.training.phrase_fitting import FittedPhrases
from dspark.training.scripts import Scripts
from dspark.training.trainer import Trainer

CURVE_POINTS = 8
_MAX_LINE_CHARS = 110
_MODES = (("T = 0", "t0"), ("T = 1", "t1"))


def model_card(
    options: TrainOptions,
    source: TargetSource,
    trainer: Trainer,
    scripts: Scripts,
    fitted: FittedPhrases | None = None,
    kept: Phrases | None = None,
) -> str:
    """Return the model card in Markdown.

    `fitted` are the phrases that this run has fitted. `kept` are phrases that it has kept from its initial drafter.
    """
    target = source.name
    config = trainer.config
    log = trainer.state.log
    parts = [
        f"---\nlicense: apache-2.0\nbase_model: {target}\ntags: [speculative-decoding, dspark]\n---\n"
        f"# DSpark drafter for {target}",
        f"This is a {config.layers}-layer DSpark drafter in the `Qwen3DSparkModel` layout. It drafts up to "
        f"{config.block_size} tokens a round from the hidden states\nof the target's layers "
        f"{', '.join(map(str, config.target_layer_ids))} (counted from 0), and can propose "
        f"{len(trainer.draft_ids):,} different tokens.",
        *(_acceptance_section(log[-1]) if log else ()),
        *(_fitted_phrases_section(fitted) if fitted else ()),
        *(_kept_phrases_section(kept) if kept and not fitted else ()),
        "## Training",
        _table(("", ""), _training_facts(options, source.config, trainer, scripts)),
        *(curve(log) if len(log) > 1 else ()),
        "This command made it. Paths outside the working directory are cut to their last name.",
        command(options),
    ]
    return "\n\n".join(parts) + "\n"


def origin(options: TrainOptions, target: DecoderConfig) -> str:
    """Describe where the initial weights came from."""
    if options.initial_target is not None:
        return f"the drafter of the target {_without_private_path(options.initial_target)}, fitted to the new taps"
    if options.initial is not None:
        return "an earlier checkpoint of this drafter"
    return "the target's last layers" if can_copy_layers(target) else "random layers, and the target's LM head"


def _acceptance_section(entry: Mapping[str, Any]) -> list[str]:
    positions = [f"draft {number}" for number in range(1, len(entry["accept_t0"]) + 1)]
    rows = [
        (name, *(f"{rate:.1%}" for rate in entry[f"accept_{mode}"]), f"{entry[f'tokens_per_step_{mode}']:.2f}")
        for name, mode in _MODES
    ]
    answers = f"{entry['held_out']:,} answers" if "held_out" in entry else "answers"
    return [
        "## Acceptance",
        f"The table shows how often each draft is accepted if those before it were, on {answers} that were not trained "
        "on.",
        _table(("temperature", *positions, "tokens per step"), rows),
        "Rounds begin at every position of these answers (teacher forcing). In serving they begin after a rejection, "
        "where drafting\nis harder, and prompts may differ from these. `dspark bench spec` measures that.",
    ]


def _fitted_phrases_section(fitted: FittedPhrases) -> list[str]:
    return [
        "## Phrases",
        f"`{PHRASES}` holds {int((fitted.phrases.corpus != BREAK).sum()):,} tokens of the target's answers, which "
        "anyone can read. A worker on a CPU looks up\nhow a phrase goes on in them. On held-out answers they take the "
        f"share of accepted drafts\n{fitted}. The other figures of this card are the network's alone.",
    ]


def _kept_phrases_section(kept: Phrases) -> list[str]:
    return [
        "## Phrases",
        f"`{PHRASES}` comes from the drafter that this one started from. It holds "
        f"{int((kept.corpus != BREAK).sum()):,} tokens of answers,\nwhich anyone can read, and none of this "
        "training's. The figures of this card are the network's alone.",
    ]


def _training_facts(
    options: TrainOptions, target: DecoderConfig, trainer: Trainer, scripts: Scripts
) -> list[tuple[str, str]]:
    progress = trainer.corpus.progress
    state = trainer.state
    blocks = state.step * trainer.settings.sequences * trainer.settings.anchors
    hours = f"{progress.cpu_seconds / 3600:.2f} core-hours of writing, {state.cpu_seconds / 3600:.2f} of training"
    return [
        ("data", f"{progress.answer_tokens:,} answer tokens in {progress.sequences:,} answers, written by the target"),
        ("prompts", scripts.origin),
        (
            "answer temperatures",
            ", ".join(f"{temperature:g} ({share:.0%})" for temperature, share in trainer.corpus.answer_temperatures()),
        ),
        ("training", f"{state.step:,} steps, {blocks:,} blocks"),
        ("compute", hours if options.device == "cpu" else f"{hours}, on the host of a GPU"),
        ("learning rate", f"{options.learning_rate:g}, with a warm-up and a linear decay; the weights are averaged"),
        ("started from", origin(options, target)),
        ("losses", losses.DESCRIPTION),
    ]


def curve(log: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return a table of evenly spaced evaluations, with the first and the last. Version 0.1.0 logged no core-hours."""
    chosen_indices = sorted({round(point * (len(log) - 1) / (CURVE_POINTS - 1)) for point in range(CURVE_POINTS)})
    rows = [
        (
            f"{entry['core_hours']:.2f}" if "core_hours" in entry else "",
            f"{entry['step']:,}",
            *(f"{entry[f'accept_{mode}'][0]:.1%}" for _, mode in _MODES),
            *(f"{entry[f'tokens_per_step_{mode}']:.2f}" for _, mode in _MODES),
        )
        for entry in (log[index] for index in chosen_indices)
    ]
    figures = [f"{figure}, {name}" for figure in ("first draft", "tokens per step") for name, _ in _MODES]
    return [
        "These are the held-out figures along the run. Core-hours count both writing and training.",
        _table(("core-hours", "step", *figures), rows),
    ]


def command(options: TrainOptions) -> str:
    """Return the run's command as an indented block.

    It lists every option that affects the result, because a later release may have other defaults.
    """
    names = ["target", "device", "quantization", "initial", "initial_target", "renew_vocab", "prompts", "max_prompt"]
    names += ["max_answer", "default_chat_template_kwargs", "allow_zero_weights"]
    names += ["tokens", "rows", "greedy_share", "blocks", "rounds", "learning_rate", "seed", "compact", "phrases"]
    if options.initial is None and options.initial_target is None:
        names += ["layers", "block", "rank", "draft_vocab"]
    if options.initial is None or options.initial_target is not None:
        names.append("taps")
    lines = ["    dspark train --output run"]
    for name in names:
        value = getattr(options, name)
        flag = f"--{name.replace('_', '-')}"
        if name == "phrases" and value is False:
            value = True
            flag = "--no-phrases"
        if value is None or value is False or value in ("", "{}"):
            continue
        words = flag if value is True else f"{flag} {shlex.quote(_without_private_path(value))}"
        if len(lines[-1]) + len(words) > _MAX_LINE_CHARS:
            lines.append(" " * 7)
        lines[-1] += f" {words}"
    return " \\\n".join(lines)


def _without_private_path(value: object) -> str:
    """Cut a path outside the working directory to its last part, since it could publish a user's name."""
    text = str(value)
    path = PureWindowsPath(text)  # it takes both kinds of slash, and drive letters
    is_outside = path.anchor or text.startswith("~") or path.parts[:1] == ("..",)
    return path.name if is_outside else text


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))
