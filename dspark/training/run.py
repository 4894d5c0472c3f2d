"""Runs `dspark train`, which trains a drafter for a target model, and resumes where it was interrupted.

A run has one or more *rounds* of two phases. In *writing*, the target answers prompts, which extends the *corpus*. The
corpus also stores taps. In *training*, the drafter learns from *blocks*, each of which is the drafts after one
position. At the end it may get *phrases*, an n-gram index of the answers that corrects its logits. A *shipped* drafter
comes with dspark.

The run directory holds `corpus/`, `training/` (optimiser state), `checkpoint/`, `curve.csv` and `report.html`.
"""

import gc
import json
import math
import shlex
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from copy import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from dspark.drafters.blocks import phrases
from dspark.drafters.blocks.drafter_config import DrafterConfig, from_json
from dspark.drafters.blocks.on_torch.drafter import DrafterCheckpoint
from dspark.drafters.blocks.shapes import check_drafter, drafter_shapes
from dspark.drafters.blocks.stored_drafter import StoredDrafter, target_head
from dspark.errors import UserError
from dspark.hub import hub
from dspark.models.config import ModelConfigError
from dspark.models.engines.engine import ModelEngineOptions, refuse_holes
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.loading import as_tensor, load_target
from dspark.models.engines.packed import quantize
from dspark.models.engines.packed.native_support import obstacle
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.files.target_source import TargetSource
from dspark.models.shapes import EMBED
from dspark.process.output.styled_console import StyledConsole
from dspark.startup.memory import free_memory
from dspark.startup.speculative import SHIPPED, model_fingerprint, shipped_drafter
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from dspark.training import first_weights, kept_phrases, phrase_fitting, portable, run_folder, transfer, vocabulary
from dspark.training.corpus import (
    CorpusProgress,
    CorpusSettings,
    CorpusWriter,
    check_prompts,
    read_progress,
    stored_taps,
)
from dspark.training.corpus_plan import plan_corpus
from dspark.training.dataset import Corpus, TrainingBatch
from dspark.training.estimate import REMEDY, RemainingTrainingWork, TrainingEstimate, duration, measured_speed
from dspark.training.export import write_checkpoint
from dspark.training.losses import TeacherLabels
from dspark.training.model_card import model_card, origin
from dspark.training.near_copies import NearCopies
from dspark.training.options import TrainOptions
from dspark.training.phrase_fitting import FittedPhrases
from dspark.training.prompt_file import PromptFile
from dspark.training.report import write_curve, write_report
from dspark.training.scripts import Scripts
from dspark.training.trainer import STATE_FILE, STEP_BLOCKS, Trainer, TrainSettings, read_state, stored_draft_ids

REPORT_EVERY_S = 10.0
SHIPPED_NAME = Path("shipped")
"""The value of `--initial` that names the drafter which ships for the target, unless a folder has that name."""


def train(options: TrainOptions) -> None:
    """Start or resume a training run. SIGINT and SIGTERM save first; a kill loses about a minute."""
    run = _TrainingRun(options)
    try:
        with _stop_signals(run.stop_signals):
            run.run_remaining_rounds()
    except KeyboardInterrupt:
        run.say(f"interrupted; run the same command again to resume from {options.output}")
        signal_number = run.stop_signals[0] if run.stop_signals else signal.SIGINT
        raise SystemExit(128 + signal_number) from None
    except torch.OutOfMemoryError:
        raise UserError(
            f"--device {options.device} is out of memory: {REMEDY}; the run resumes from its last save"
        ) from None


@contextmanager
def _stop_signals(received: list[int]) -> Iterator[None]:
    """Note a first signal in `received`, since nothing can be saved in mid-step. A second signal interrupts."""

    def note(number: int, frame: object) -> None:
        received.append(number)
        if len(received) > 1:
            raise KeyboardInterrupt

    numbers = (signal.SIGINT, signal.SIGTERM) if threading.current_thread() is threading.main_thread() else ()
    previous_handlers = {number: signal.signal(number, note) for number in numbers}
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


class _TrainingRun:
    """One training run. It refuses impossible options when it is created, and not after hours of writing."""

    def __init__(self, options: TrainOptions) -> None:
        run_folder.check(options.output)
        self._options = options
        self._console = StyledConsole(stderr=True)
        self._source = source = open_target(options.target)
        if source.config.hadamard_rotation:
            raise UserError(
                f"--target {options.target} has a Hadamard rotation, which training does not support: use its MTP "
                "head, or train for the model that it was made from"
            )
        refuse_holes(source, ModelEngineOptions(allows_zero_weights=options.allow_zero_weights))
        if options.quantization != quantize.NONE and (reason := _packed_obstacle(source, options)):
            self.say(f"warning: --quantization {options.quantization} has no effect, because {reason}")
        self._initial = _initial_checkpoint(options, source)
        if advice := _advise_on_start(options, source):
            self.say(advice)
        self._kept_phrases = kept_phrases.choose(self._initial, options.phrases, self.say)
        self._config = _planned_config(options, source, self._initial)
        if options.export is not None:
            portable.check(self._config, options.export)
            run_folder.check_export(options.output, options.export)
        self._settings, self._scripts = self._plan_corpus()
        check_prompts(options.output / "corpus", self._scripts)
        work = _find_remaining_work(options, source, self._config, self._settings, self._scripts)
        self._settings = replace(self._settings, rows=_say_estimate(options, source, work, self.say))
        # The model card's command then has the limits and switches that applied.
        self._options = replace(
            options,
            max_prompt=self._settings.max_prompt,
            max_answer=self._settings.max_answer,
            default_chat_template_kwargs=self._settings.template_kwargs,
        )
        self.stop_signals: list[int] = []
        self._writer: CorpusWriter | None = None

    def say(self, line: str) -> None:
        self._console.print(line, soft_wrap=True)

    def _plan_corpus(self) -> tuple[CorpusSettings, Scripts]:
        options = self._options
        timer = _ProgressTimer()

        def report(done: int, total: int) -> None:
            if timer.due():
                self.say(f"{options.prompts}: {done:,} of {total:,} prompts are checked")

        settings, scripts = plan_corpus(options, self._source, self._config, report)
        if isinstance(scripts, PromptFile):
            for line in scripts.report:
                self._say_about_prompt_file(line)
        return settings, scripts

    def _say_about_prompt_file(self, line: str) -> None:
        self.say(f"{self._options.prompts}: {line}")

    def run_remaining_rounds(self) -> None:
        """Run the remaining rounds, and then write the final checkpoint and any export."""
        options = self._options
        run_folder.mark(options.output)
        trainer = None
        steps = max(1, options.blocks // STEP_BLOCKS)
        for round_number in range(1, options.rounds + 1):
            self._write_corpus(options.tokens * round_number // options.rounds)
            if round_number == options.rounds:
                self._writer = None  # and with it the target's memory
                gc.collect()  # the traceback of a refused request may still refer to it
            corpus = self._load_corpus(trainer)
            trainer = trainer or self._create_trainer(corpus, steps)
            trainer.corpus = corpus
            self._train(trainer, steps * round_number // options.rounds)
        assert trainer is not None
        size_bytes = self._write_checkpoint(trainer)
        checkpoint = options.output / "checkpoint"
        if (fitted := self._fit_phrases(trainer)) is not None:
            size_bytes = self._write_checkpoint(trainer, fitted)
        try:
            self._export(checkpoint)
        finally:  # the checkpoint is finished even if its export fails
            self._say_how_to_use(trainer, checkpoint, size_bytes)

    def _export(self, checkpoint: Path) -> None:
        if (output := self._options.export) is not None:
            portable.export(checkpoint, open_outline(self._options.target), output)
            self.say(f"for {'llama.cpp' if portable.is_gguf(output) else 'vLLM and DeepSpec'}: {output}")

    def _say_how_to_use(self, trainer: Trainer, checkpoint: Path, size_bytes: int) -> None:
        options = self._options
        try:
            report = f"report: {write_report(options.output / 'report.html', trainer.state.log, trainer.config)}"
        except UserError as error:  # the drafter is finished without its plots
            report = str(error)
        self.say(f"checkpoint: {checkpoint} ({size_bytes / 1e6:.1f} MB); {report}")
        speculative = json.dumps({"method": "dspark", "model": str(checkpoint)})
        self.say(f"serve it: {shlex.join(['dspark', 'serve', options.target, '--speculative-config', speculative])}")
        has_requests = isinstance(self._scripts, PromptFile) and self._scripts.holds_out_requests
        self.say(f"measure it: {comparison_command(options, options.prompts if has_requests else None)}")

    def _stop_if_asked(self, save: Callable[[], None]) -> None:
        if self.stop_signals:
            save()
            raise KeyboardInterrupt

    def _write_corpus(self, tokens: int) -> None:
        options = self._options
        directory = self._options.output / "corpus"
        initial_progress = read_progress(directory)
        if initial_progress.has_reached(tokens):
            return
        if self._writer is None:
            model = _writing_model(self._source, options, self._settings.longest_text(self._source.config))
            excluded = NearCopies(options.excluded)
            tokenizer = self._source.tokenizer()
            self._writer = CorpusWriter(
                model, tokenizer, self._settings, directory, self._scripts, excluded, self._say_about_prompt_file
            )
        writer = self._writer
        timer = _ProgressTimer()

        def report(progress: CorpusProgress) -> None:
            self._stop_if_asked(writer.save)
            if timer.due():
                self.say(
                    corpus_line(progress, initial_progress, replace(options, rows=self._settings.rows), timer.elapsed)
                )

        writer.run(tokens, report)

    def _load_corpus(self, trainer: Trainer | None) -> Corpus:
        directory = self._options.output / "corpus"
        if trainer is not None and trainer.corpus.progress == read_progress(directory):
            return trainer.corpus
        corpus = Corpus(directory, self._config.target_layer_ids, lambda: as_tensor(target_head(self._source)).float())
        progress = corpus.progress
        distinct = self._scripts.distinct
        self.say(
            f"corpus: {progress.answer_tokens:,} answer tokens in {len(corpus.training):,} answers and "
            f"{len(corpus.held_out)} held out; conversations that ended early: {progress.too_long:,} too long "
            f"(--max-prompt), {progress.excluded:,} at a prompt like a benchmark's, {progress.refused:,} refused"
        )
        if progress.cut:
            self.say(
                f"{progress.cut:,} of {progress.sequences:,} answers were cut after {self._settings.max_answer:,} "
                "tokens (--max-answer)"
            )
        if distinct is not None and progress.begun > distinct:
            self.say(f"each prompt was used about {progress.begun / distinct:.1f} times, after the first at T = 1")
        return corpus

    def _create_trainer(self, corpus: Corpus, steps: int) -> Trainer:
        options = self._options
        weights, draft_ids = _starting_point(options, self._source, self._config, corpus, self._initial)
        self.say(f"draft vocabulary {len(draft_ids)} covers {corpus.coverage(draft_ids):.2%} of the answer tokens")
        settings = TrainSettings(steps=steps, learning_rate=options.learning_rate, seed=options.seed)
        trainer = Trainer(
            self._config, weights, draft_ids, corpus, settings, options.output / "training", options.device
        )
        if trainer.state.step:
            self.say(f"resuming after step {trainer.state.step:,}")
        else:
            self.say(f"starting from {origin(options, self._source.config)}")
        if self._initial is not None and not trainer.state.log and not trainer.state.step:
            self.say(_held_out_line(trainer.log_figures({}), trainer))
        return trainer

    def _train(self, trainer: Trainer, last_step: int) -> None:
        timer = _ProgressTimer()
        first_step = trainer.state.step
        steps = trainer.settings.steps

        def report(entry: dict[str, Any]) -> None:
            if "accept_t1" in entry:
                self.say(_held_out_line(entry, trainer))
                if entry["step"] < steps:
                    self._write_checkpoint(trainer)
                    with suppress(UserError):  # without matplotlib the run goes on, and its end says so
                        write_report(self._options.output / "report.html", trainer.state.log, trainer.config)
            elif timer.due():
                rate = (entry["step"] - first_step) * STEP_BLOCKS / timer.elapsed
                self.say(
                    f"step {entry['step']}/{steps}: loss {entry['loss']:.3f}, accept@1 {entry['train_accept_1']:.3f}, "
                    f"{rate:.0f} blocks/s, {duration((steps - entry['step']) * STEP_BLOCKS / rate)} of training left"
                )
            self._stop_if_asked(trainer.save)

        trainer.run(report, last_step)

    def _fit_phrases(self, trainer: Trainer) -> FittedPhrases | None:
        """Fit phrases with this run's answers, or tell the user why the checkpoint gets no new phrases."""
        options = self._options
        corpus = trainer.corpus

        def drafted(batch: TrainingBatch) -> tuple[Tensor, Tensor | None, TeacherLabels]:
            self._stop_if_asked(lambda: None)
            return trainer.drafted_by_average(batch)

        outcome = "no phrases" if self._kept_phrases is None else "no new phrases"
        if options.phrases is None and options.prompts is not None:
            self.say(
                f"{outcome}: --phrases raises acceptance, but puts the answers to your prompts into the checkpoint"
            )
        wants_phrases = options.prompts is None if options.phrases is None else options.phrases
        if not wants_phrases:
            return None
        if reason := phrases.obstacle():
            self.say(f"{outcome}: {reason}")
            return None
        self.say("fitting the phrases on the held-out answers")
        text = kept_phrases.extend(self._kept_phrases, phrase_fitting.corpus_text(corpus.training))
        fitted = phrase_fitting.fit(text, corpus.held_out, drafted, trainer.draft_ids, trainer.config)
        if fitted is None:
            self.say(f"{outcome}: too few answers are held out to fit them on; write more --tokens")
            return None
        self.say(f"{'phrases' if fitted.gains else outcome}: they take the share of accepted drafts {fitted}")
        return fitted if fitted.gains else None

    def _write_checkpoint(self, trainer: Trainer, fitted: FittedPhrases | None = None) -> int:
        """Write the current checkpoint and learning curve, and return the checkpoint's size in bytes."""
        options = self._options
        initial = self._initial
        write_curve(options.output / "curve.csv", trainer.state.log)
        return write_checkpoint(
            options.output / "checkpoint",
            replace(trainer.config, reach=_draft_window(trainer.corpus, initial)),
            trainer.average,
            trainer.draft_ids,
            model_card(options, self._source, trainer, self._scripts, fitted, self._kept_phrases),
            own_embedding=initial is not None and (options.initial_target is not None or EMBED in initial.tensors),
            compact=options.compact,
            phrases=self._kept_phrases if fitted is None else fitted.phrases,
        )


def comparison_command(options: TrainOptions, requests: Path | None) -> str:
    """Return the command that measures the run's drafter as served, on held-out `requests` or the usual prompts."""
    checkpoint = str(options.output / "checkpoint")
    words = ["dspark", "bench", "spec", "--target", options.target]
    if requests is None:
        words += ["--speculative-config", json.dumps({"model": checkpoint})]
    else:
        words += ["--requests", str(requests), "--drafter", checkpoint]
    if options.device != "cpu":
        words += ["--device", options.device]
    if options.quantization != quantize.NONE:
        words += ["--quantization", options.quantization]
    if options.default_chat_template_kwargs != "{}":
        words += ["--serve-args", shlex.join(["--default-chat-template-kwargs", options.default_chat_template_kwargs])]
    return shlex.join(words)


def _draft_window(corpus: Corpus, initial: DrafterCheckpoint | None) -> int | None:
    """Return the context length that this and earlier training cover, or None if `initial` may have seen any length."""
    if initial is None:
        return corpus.usual_length()
    return initial.config.reach and max(initial.config.reach, corpus.usual_length())


def _planned_config(options: TrainOptions, source: TargetSource, initial: DrafterCheckpoint | None) -> DrafterConfig:
    if initial is not None and options.initial_target is None:
        return initial.config
    target = source.config
    taps = _inherited_taps(options, source, initial) or parse_taps(options.taps, target.layers)
    if initial is not None:
        return transfer.moved_config(initial.config, target, taps)
    return first_weights.drafter_config(target, taps, options, min(options.draft_vocab, target.vocab_size))


def _inherited_taps(
    options: TrainOptions, source: TargetSource, initial: DrafterCheckpoint | None
) -> tuple[int, ...] | None:
    """Return the taps of the drafter that this one is likely to replace, since a running verifier takes no others."""
    if options.taps:
        return None
    old_target = options.initial_target
    if initial is not None and old_target and open_target(old_target).config.layers == source.config.layers:
        taps = initial.config.target_layer_ids
    elif (shipped := SHIPPED.get(model_fingerprint(source))) is not None:
        taps = StoredDrafter(shipped).config.target_layer_ids
    else:
        return None
    # A run that an earlier release began has the default taps.
    return taps if stored_taps(options.output / "corpus") in (None, taps) else None


def _find_remaining_work(
    options: TrainOptions,
    source: TargetSource,
    config: DrafterConfig,
    corpus_settings: CorpusSettings,
    scripts: Scripts,
) -> RemainingTrainingWork:
    state_directory = options.output / "training"
    finished_steps = read_state(state_directory)["step"] if (state_directory / STATE_FILE).is_file() else 0
    tokens = max(0, options.tokens - read_progress(options.output / "corpus").answer_tokens)
    blocks = max(0, options.blocks // STEP_BLOCKS - finished_steps) * STEP_BLOCKS
    length = corpus_settings.longest_text(source.config)
    old_target_config = (
        open_target(options.initial_target).config if options.initial_target and not finished_steps else None
    )
    work = RemainingTrainingWork(
        source.config,
        config,
        tokens,
        blocks,
        options.rows,
        length,
        target_stays_loaded=options.rounds > 1,
        old_target=old_target_config,
        window=corpus_settings.window_tokens,
    )
    if isinstance(scripts, PromptFile):
        return replace(work, prompt_tokens=scripts.mean_tokens, shared_tokens=scripts.shared_tokens)
    return work


def _say_estimate(
    options: TrainOptions, source: TargetSource, work: RemainingTrainingWork, say: Callable[[str], None]
) -> int:
    """Print an estimate of the work, and return the number of answers to write at once.

    Raises UserError if the disk or the GPU cannot hold it.
    """
    if options.device == "cpu":
        on_torch = obstacle(source.config) is not None
        target_bytes = sum(4 * math.prod(t.shape) if on_torch else t.data.size for _, t in source.stored())
        work = replace(work, rows=work.rows_that_fit(free_memory("cpu"), target_bytes, 4 if on_torch else 2))
        estimate = work.on_cpu(measured_speed(work.target, "cpu"), target_bytes)
        say(str(estimate))
    else:
        work = replace(work, rows=work.rows_that_fit(free_memory(options.device)))
        estimate = _say_gpu_estimate(work, options.device, say)
    if work.rows < options.rows:
        say(f"--rows {work.rows}: the memory holds no more conversations of up to {work.length:,} tokens at once")
    output = options.output.absolute()
    free_bytes = shutil.disk_usage(next(folder for folder in (output, *output.parents) if folder.exists())).free
    if free_bytes < estimate.disk_bytes:
        raise UserError(
            f"--output {options.output}: {free_bytes / 1e9:.1f} GB are free: use another disk or fewer --tokens"
        )
    return work.rows


def _say_gpu_estimate(work: RemainingTrainingWork, device: str, say: Callable[[str], None]) -> TrainingEstimate:
    """Print the estimate for a GPU, and refuse only a run that can never fit.

    Otherwise it warns, because the estimate assumes the longest texts, and cached VRAM may count as used.
    """
    free_bytes = free_memory(device)
    total_bytes = free_memory(device, total=True)
    if (min_bytes := work.gpu_memory(lower_bound=True)) > total_bytes:
        raise UserError(
            f"--device {device} has {total_bytes / 1e9:.1f} GB, and the run needs over {min_bytes / 1e9:.1f}: {REMEDY}"
        )
    estimate = work.on_gpu(measured_speed(work.target, device))
    say(str(estimate))
    if estimate.gpu_bytes > free_bytes:
        say(f"warning: {free_bytes / 1e9:.1f} GB of {device} are free; if that is too little, {REMEDY}")
    return estimate


def parse_taps(text: str, layers: int) -> tuple[int, ...]:
    """Parse --taps into sorted, zero-based layer ids, for a target with `layers` layers. Raises UserError.

    An empty text gives five taps, spread from layer 2 to the last layer but one.
    """
    if layers < 2:
        raise UserError("the target has one layer: nothing can be tapped before its last one")
    if text:
        try:
            taps = tuple(sorted({int(part) for part in text.split(",")}))
        except ValueError:
            raise UserError(f"--taps {text!r}: give zero-based layer numbers, for example 2,8,14,20,26") from None
        if taps[0] < 0 or taps[-1] > layers - 2:  # DeepSpec would refuse a checkpoint that reads the last layer
            raise UserError(f"--taps {text!r}: give layers from 0 to {layers - 2}, which is the last but one")
        return taps
    last = layers - 2
    first = min(2, last)
    count = min(5, last - first + 1)
    return tuple(sorted({first + round(i * (last - first) / max(1, count - 1)) for i in range(count)}))


def _packed_obstacle(source: TargetSource, options: TrainOptions) -> str | None:
    """Return why the packed engine does not write the corpus, or None if it does."""
    return obstacle(source.config) if options.device == "cpu" else "only a CPU computes packed weights"


def _writing_model(source: TargetSource, options: TrainOptions, max_positions: int) -> PackedTarget | TargetModel:
    if options.device != "cpu":
        return load_target(source, device=options.device, dtype=torch.bfloat16, max_positions=max_positions)
    if obstacle(source.config) is not None:
        return load_target(source, device="cpu", dtype=torch.float32, max_positions=max_positions)
    stored = dict(quantize.quantized(source.stored(), options.quantization))
    return PackedTarget(source.config, stored, max_positions=max_positions, ngram_table=source.ngram_table())


def corpus_line(now: CorpusProgress, before: CorpusProgress, options: TrainOptions, seconds: float) -> str:
    """Return the writing phase's progress line. `before` is the progress from `seconds` ago, when the phase began.

    Only finished conversations count, so there is no rate until a whole batch has finished.
    """
    line = f"corpus: {now.answer_tokens:,} of {options.tokens:,} answer tokens"
    if now.sequences - before.sequences < options.rows:
        return f"{line}, {options.rows} conversations under way"
    rate = (now.answer_tokens - before.answer_tokens) / seconds
    return f"{line}, {rate:.0f}/s, {duration(max(0, options.tokens - now.answer_tokens) / rate)} left"


def _advise_on_start(options: TrainOptions, source: TargetSource) -> str | None:
    """Return a warning if a new run passes over a better starting point."""
    if stored_taps(options.output / "corpus") is not None:
        return None
    if options.initial_target == options.target and not options.taps:
        return (
            "warning: --initial-target fits the drafter's input anew, which loses acceptance if the target stays the "
            f"same: give only --initial {options.initial or SHIPPED_NAME}"
        )
    is_new_drafter = options.initial is None and options.initial_target is None
    if is_new_drafter and options.prompts is not None and model_fingerprint(source) in SHIPPED:
        return f"a trained drafter ships for this target: --initial {SHIPPED_NAME} tunes it, instead of a new one"
    return None


def _initial_checkpoint(options: TrainOptions, source: TargetSource) -> DrafterCheckpoint | None:
    """Return the checkpoint that training starts from, or None. Raises UserError if it is for another target."""
    directory = options.initial
    original_target = source
    if options.initial_target is not None:
        original_target = open_target(options.initial_target)
        transfer.check_tokenizers(original_target, source)
    elif directory is None:
        return None
    if directory is None or (directory == SHIPPED_NAME and not directory.exists()):
        directory = shipped_drafter(options.initial_target or options.target, "--initial run/checkpoint")
    checkpoint = DrafterCheckpoint(hub.locate_drafter(directory, from_json).download())
    checkpoint.config.check_trainable("--initial")
    try:
        checkpoint.config.check_target(original_target.config)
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
    """Return the first step's weights, and the draft vocabulary, which a run keeps as its corpus grows."""
    draft_ids = stored_draft_ids(options.output / "training")
    eos_ids = source.tokenizer().eos_ids
    if draft_ids is not None and len(draft_ids) != config.draft_vocab_size:
        draft_ids = None  # the trainer says what differs
    if initial is None:
        if draft_ids is None:
            draft_ids = corpus.draft_vocabulary(config.draft_vocab_size, always=eos_ids)
        return first_weights.for_target(config, source, draft_ids, options.seed), draft_ids
    original_target = source if options.initial_target is None else open_target(options.initial_target)
    stored = StoredDrafter(initial.directory).with_embedding(original_target)
    check_drafter(initial.config, stored, embedding=True)
    # A published checkpoint may have further tensors, such as its trainer's copy of the target's LM head.
    used_names = {EMBED, *drafter_shapes(initial.config)}
    weights = {name: as_tensor(tensor) for name, tensor in stored.items() if name in used_names}
    if options.initial_target is not None:
        is_resumed = (options.output / "training" / STATE_FILE).is_file()
        weights["fc.weight"] = (
            torch.zeros(config.hidden_size, config.tap_width)
            if is_resumed
            else transfer.fitted_fc(initial, original_target, corpus.training, options.device)
        )
    if not options.renew_vocab:
        return weights, initial.draft_ids
    if draft_ids is None:
        draft_ids = vocabulary.renewed_ids(initial.draft_ids, corpus.expected_counts(config.vocab_size), eos_ids)
    return vocabulary.renewed_weights(weights, initial.draft_ids, draft_ids), draft_ids


def _held_out_line(entry: dict[str, Any], trainer: Trainer) -> str:
    return (
        f"step {entry['step']}/{trainer.settings.steps}: held out "
        f"T=1 {entry['tokens_per_step_t1']:.3f} tokens/step {entry['accept_t1']}, "
        f"T=0 {entry['tokens_per_step_t0']:.3f} {entry['accept_t0']}"
    )


class _ProgressTimer:
    """A timer that limits progress lines to one every `REPORT_EVERY_S`."""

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
