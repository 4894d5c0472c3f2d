"""`dspark train`: corpus, training, checkpoint, report; every stage resumes where it was interrupted.

The run directory holds `corpus/`, `training/` (state), `checkpoint/` (native layout) and `report.html`.
"""

from __future__ import annotations

import json
import math
import shlex
import shutil
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from rich.console import Console
from torch import Tensor

from dspark.errors import UserError
from dspark.models.config import DecoderConfig, ModelConfigError
from dspark.models.drafters.drafter_config import DrafterConfig
from dspark.models.drafters.stored_drafter import StoredDrafter, target_head
from dspark.models.files import hub
from dspark.models.files.source import TargetSource, open_target
from dspark.models.on_torch.drafter import DrafterCheckpoint
from dspark.models.on_torch.loading import as_tensor, load_target
from dspark.models.packed import quantize
from dspark.models.packed.native_support import obstacle
from dspark.models.packed.target import PackedTarget
from dspark.models.shapes import EMBED, target_shapes
from dspark.speculative import shipped_drafter
from dspark.training import portable, transfer
from dspark.training.corpus import CorpusProgress, CorpusSettings, CorpusWriter, read_progress
from dspark.training.dataset import Corpus
from dspark.training.estimate import duration, estimate, operations_per_second
from dspark.training.export import write_checkpoint
from dspark.training.report import write_report
from dspark.training.trainer import STATE_FILE, STEP_BLOCKS, Trainer, TrainSettings, initial_weights, read_state

REPORT_EVERY_S = 10.0
MAX_POSITIONS = 4096  # of a conversation with the chat template's own text


@dataclass(frozen=True, slots=True)
class TrainOptions:
    """What the command line asked for; `taps` is a comma-separated list, empty for the default spread.

    greedy_share: part of the answers written at temperature 0, the others at 1. initial: checkpoint to go on from;
    its shape, taps and draft vocabulary then hold, whatever the other options say. initial_target: the target of that
    checkpoint, where it is another one (see `transfer`).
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


def train(options: TrainOptions) -> None:
    """Run every stage that is not finished. Ctrl-C loses at most the steps since the last checkpoint."""
    console = Console(stderr=True)
    source = open_target(options.target)
    initial = _initial_checkpoint(options, source)
    # Refuses impossible options before hours of writing, not after.
    config = _planned_config(options, source.config, initial)
    if options.export is not None:
        portable.check_output(options.export)
    _say_estimate(options, source, config, console)
    try:
        _write_corpus(options, source, config.target_layer_ids, console)
        trainer = _train(options, source, config, initial, console)
    except KeyboardInterrupt:
        console.print(f"interrupted; run the same command again to resume from {options.output}")
        raise SystemExit(130) from None
    size = write_checkpoint(
        options.output / "checkpoint",
        trainer.config,
        trainer.weights,
        trainer.draft_ids,
        model_card(options, source, trainer),
        own_embedding=initial is not None and (options.initial_target is not None or EMBED in initial.tensors),
        compact=options.compact,
    )
    if options.export is not None:
        portable.export(options.output / "checkpoint", source, options.export)
        console.print(f"for vLLM and DeepSpec: {options.export}")
    report = write_report(options.output / "report.html", trainer.state.log, trainer.config)
    console.print(f"checkpoint: {options.output / 'checkpoint'} ({size / 1e6:.1f} MB); report: {report}")
    speculative = json.dumps({"method": "dspark", "model": str(options.output / "checkpoint")})
    command = shlex.join(["dspark", "serve", options.target, "--speculative-config", speculative])
    console.print(f"serve it: {command}", soft_wrap=True, markup=False)


def _planned_config(options: TrainOptions, target: DecoderConfig, initial: DrafterCheckpoint | None) -> DrafterConfig:
    if initial is not None and options.initial_target is None:
        return initial.config
    taps = parse_taps(options.taps, target.layers)
    if initial is not None:
        return transfer.moved_config(initial.config, target, taps)
    return drafter_config(target, taps, options, min(options.draft_vocab, target.vocab_size))


def _say_estimate(options: TrainOptions, source: TargetSource, config: DrafterConfig, console: Console) -> None:
    """Of what is left to do. Raises UserError when the disk cannot hold it."""
    state = options.output / "training"
    steps = read_state(state)["step"] if (state / STATE_FILE).is_file() else 0
    on_torch = obstacle(source.config, MAX_POSITIONS) is not None
    left = estimate(
        source.config,
        config,
        tokens=max(0, options.tokens - read_progress(options.output / "corpus").answer_tokens),
        blocks=max(0, options.blocks // STEP_BLOCKS - steps) * STEP_BLOCKS,
        rows=options.rows,
        target_bytes=sum(4 * math.prod(t.shape) if on_torch else t.data.size for _, t in source.stored()),
        rate=operations_per_second(),
    )
    console.print(str(left), soft_wrap=True)
    output = options.output.absolute()
    free = shutil.disk_usage(next(folder for folder in (output, *output.parents) if folder.exists())).free
    if free < left.disk_bytes:
        raise UserError(f"--output {options.output}: {free / 1e9:.1f} GB are free: use another disk or fewer --tokens")


def parse_taps(text: str, layers: int) -> tuple[int, ...]:
    """Zero-based layer ids, sorted. The default spreads five taps from layer 2 to the last but one of `layers`."""
    if layers < 2:
        raise UserError("the target has one layer: nothing can be tapped before its last one")
    if text:
        try:
            return tuple(sorted({int(part) for part in text.split(",")}))
        except ValueError:
            raise UserError(f"--taps {text!r}: give zero-based layer numbers, for example 2,8,14,20,26") from None
    last = layers - 2
    first = min(2, last)
    count = min(5, last - first + 1)
    return tuple(sorted({first + round(i * (last - first) / max(1, count - 1)) for i in range(count)}))


def _write_corpus(options: TrainOptions, source: TargetSource, taps: tuple[int, ...], console: Console) -> None:
    directory = options.output / "corpus"
    done = read_progress(directory)
    if done.answer_tokens >= options.tokens:
        console.print(f"corpus: {done.answer_tokens:,} answer tokens are there")
        return
    stored = quantize.quantized(source.stored(), options.quantization)
    model = (
        PackedTarget(source.config, dict(stored), max_positions=MAX_POSITIONS)
        if obstacle(source.config, MAX_POSITIONS) is None
        else load_target(source, device="cpu", dtype=torch.float32, max_positions=MAX_POSITIONS)
    )
    settings = CorpusSettings(
        tap_layers=taps,
        rows=options.rows,
        seed=options.seed,
        answer_temperatures=((0.0, options.greedy_share), (1.0, 1 - options.greedy_share)),
    )
    ticker = _Ticker()

    def report(progress: CorpusProgress) -> None:
        if ticker.due():
            console.print(corpus_line(progress, done, options, ticker.elapsed))

    CorpusWriter(model, source.tokenizer(), settings, directory).run(options.tokens, report)


def corpus_line(now: CorpusProgress, before: CorpusProgress, options: TrainOptions, seconds: float) -> str:
    """Progress of the corpus. Only finished conversations count, so there is no rate before a batch of them is."""
    line = f"corpus: {now.answer_tokens:,} of {options.tokens:,} answer tokens"
    if now.sequences - before.sequences < options.rows:
        return f"{line}, {options.rows} conversations under way"
    rate = (now.answer_tokens - before.answer_tokens) / seconds
    return f"{line}, {rate:.0f}/s, {duration(max(0, options.tokens - now.answer_tokens) / rate)} left"


def _initial_checkpoint(options: TrainOptions, source: TargetSource) -> DrafterCheckpoint | None:
    """The checkpoint that a training goes on from. Raises UserError when it was made for another target."""
    directory, its_target = options.initial, source
    if options.initial_target is not None:
        its_target = open_target(options.initial_target)
        transfer.check_tokenizers(its_target, source)
        directory = directory or shipped_drafter(options.initial_target, "--initial run/checkpoint")
    if directory is None:
        return None
    checkpoint = DrafterCheckpoint(hub.locate_drafter(directory))
    checkpoint.config.check_plain("--initial")
    try:
        checkpoint.config.check_target(its_target.config)
    except ModelConfigError as error:
        raise UserError(f"--initial {directory}: {error}, or name its own with --initial-target") from None
    return checkpoint


def _starting_point(
    options: TrainOptions,
    source: TargetSource,
    config: DrafterConfig,
    corpus: Corpus,
    initial: DrafterCheckpoint | None,
) -> tuple[dict[str, Tensor], Tensor]:
    """Weights and draft vocabulary that the first step works on."""
    if initial is None:
        draft_ids = corpus.draft_vocabulary(config.draft_vocab_size, always=source.tokenizer().eos_ids)
        unused = tuple(f"model.layers.{layer}." for layer in range(source.config.layers - config.layers))
        copied = frozenset(name for name in target_shapes(source.config) if not name.startswith(unused))
        return initial_weights(config, dict(source.weights(copied)), draft_ids, options.seed), draft_ids
    its_target = source if options.initial_target is None else open_target(options.initial_target)
    weights = {name: as_tensor(t) for name, t in StoredDrafter(initial.directory).with_embedding(its_target).items()}
    if options.initial_target is not None:
        resumed = (options.output / "training" / STATE_FILE).is_file()
        weights["fc.weight"] = (
            torch.zeros(config.hidden_size, config.tap_width)
            if resumed
            else transfer.fitted_fc(initial, its_target, corpus.training)
        )
    return weights, initial.draft_ids


def _train(
    options: TrainOptions,
    source: TargetSource,
    config: DrafterConfig,
    initial: DrafterCheckpoint | None,
    console: Console,
) -> Trainer:
    corpus = Corpus(options.output / "corpus", config.target_layer_ids)
    console.print(f"starting from {_origin(options)}")
    weights, draft_ids = _starting_point(options, source, config, corpus, initial)
    console.print(
        f"corpus: {len(corpus.training)} sequences, {len(corpus.held_out)} held out; "
        f"draft vocabulary {len(draft_ids)} covers {corpus.coverage(draft_ids):.2%} of the answer tokens"
    )
    steps = max(1, options.blocks // STEP_BLOCKS)
    settings = TrainSettings(steps=steps, learning_rate=options.learning_rate, seed=options.seed)
    head = as_tensor(target_head(source))[draft_ids]
    trainer = Trainer(config, weights, draft_ids, corpus, settings, options.output / "training", head)
    ticker = _Ticker()

    def report(entry: dict[str, Any]) -> None:
        if "accept_t1" in entry:
            console.print(_held_out_line(entry, trainer))
        elif ticker.due():
            rate = trainer.state.step * settings.sequences * settings.anchors / trainer.state.seconds
            console.print(
                f"step {entry['step']}/{settings.steps}: loss {entry['loss']:.3f}, "
                f"accept@1 {entry['train_accept_1']:.3f}, {rate:.0f} blocks/s, "
                f"{duration((steps - trainer.state.step) * STEP_BLOCKS / rate)} left"
            )

    trainer.run(report)
    return trainer


def _held_out_line(entry: dict[str, Any], trainer: Trainer) -> str:
    return (
        f"step {entry['step']}/{trainer.settings.steps}: held out "
        f"T=1 {entry['tokens_per_step_t1']:.3f} tokens/step {entry['accept_t1']}, "
        f"T=0 {entry['tokens_per_step_t0']:.3f} {entry['accept_t0']}"
    )


def drafter_config(
    target: DecoderConfig, taps: tuple[int, ...], options: TrainOptions, draft_vocab: int
) -> DrafterConfig:
    """A drafter shaped like the target's own layers. Raises ModelConfigError for options that fit no drafter."""
    if options.layers > target.layers:
        raise UserError(f"--layers {options.layers}: the draft layers start as copies of the target's {target.layers}")
    return DrafterConfig(
        hidden_size=target.hidden_size,
        layers=options.layers,
        heads=target.heads,
        kv_heads=target.kv_heads,
        head_dim=target.head_dim,
        intermediate_size=target.intermediate_size,
        vocab_size=target.vocab_size,
        draft_vocab_size=draft_vocab,
        rms_eps=target.rms_eps,
        rope_theta=target.rope_theta,
        max_context=target.max_context,
        target_layer_ids=taps,
        num_target_layers=target.layers,
        # Mask rows differ from the anchor by position, so any token serves; 0 ends texts in the embedded target.
        mask_token_id=0,
        block_size=options.block,
        markov_rank=options.rank,
        confidence_head=True,
        confidence_with_markov=True,
    )


def _origin(options: TrainOptions) -> str:
    if options.initial_target is not None:
        return f"the drafter of the target {options.initial_target}, fitted to the new taps"
    return "the target's last layers" if options.initial is None else "an earlier checkpoint of this drafter"


def model_card(options: TrainOptions, source: TargetSource, trainer: Trainer) -> str:
    """The checkpoint's README: what it is for, what it saw, what it reached."""
    progress = read_progress(options.output / "corpus")
    temperatures = ", ".join(f"{t:g} ({w:.0%})" for t, w in trainer.corpus.answer_temperatures())
    minutes = trainer.state.seconds / 60
    last = trainer.state.log[-1] if trainer.state.log else {}
    blocks = trainer.state.step * trainer.settings.sequences * trainer.settings.anchors
    facts = {k: last.get(k) for k in ("accept_t1", "tokens_per_step_t1", "accept_t0", "tokens_per_step_t0")}
    return f"""---
license: apache-2.0
base_model: {source.name}
tags: [speculative-decoding, dspark]
---
# DSpark drafter for {source.name}

A {trainer.config.layers}-layer DSpark drafter in the native `Qwen3DSparkModel` layout, trained with `dspark train`.
It drafts blocks of {trainer.config.block_size} from the taps of layers
{list(trainer.config.target_layer_ids)}, and has a draft vocabulary of {len(trainer.draft_ids)} tokens (`d2t`).

| | |
|---|---|
| data | {progress.answer_tokens:,} answer tokens in {progress.sequences:,} conversations |
| written by | the target itself, both sides |
| answer temperatures | {temperatures} |
| training | {trainer.state.step:,} steps, {blocks:,} blocks, {minutes:.0f} minutes on CPU |
| learning rate | {options.learning_rate:g}, warm-up and cosine |
| started from | {_origin(options)} |
| losses | sampled answers: 0.1 CE + 0.9 L1, greedy answers: 0.6 CE + 0.4 L1; 1.0 BCE(confidence); decay exp(-j/4) |

Held out (teacher forcing, conversations that were not trained on): `{json.dumps(facts)}`
"""


class _Ticker:
    """True at most every few seconds."""

    def __init__(self) -> None:
        self._start = self._last = time.monotonic()

    @property
    def elapsed(self) -> float:
        return time.monotonic() - self._start

    def due(self) -> bool:
        now = time.monotonic()
        if now - self._last < REPORT_EVERY_S:
            return False
        self._last = now
        return True
