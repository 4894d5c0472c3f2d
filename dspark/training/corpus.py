"""Generates a drafter's training data, the *corpus*, by letting the target model answer a batch of prompts.

With each answer it stores the target's likeliest tokens and its taps. That is all that training needs, so the target is
never run again. A corpus is a directory of numbered safetensors files (*shards*), and `corpus.json`, which records the
progress.

A *script* is a generator that yields the requests of one conversation. It may ask the target to complete the user's
message, the *instruction*, before answering it. A script depends only on its number and the seed, so scripts that an
interruption left unfinished are simply begun again.
"""

import json
import time
from collections import Counter
from collections.abc import Callable, Container, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from random import Random
from typing import Any

import torch
from torch import Tensor

from dspark.drafters.draft_window import SlidingDraftWindow
from dspark.errors import UserError
from dspark.models.config import DecoderConfig
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment
from dspark.models.text.tokenizer import ChatTemplateError, ChatTokenizer
from dspark.sampling.grammar import GrammarError
from dspark.sampling.logit_edits import PolicyError
from dspark.training.api_requests import ApiRequest
from dspark.training.request_file import MAX_NAMED_LINES
from dspark.training.scripts import Script, ScriptRequest, Scripts, whole_sentences
from dspark.training.served_answers import ServedAnswer, ServedChats
from dspark.training.shards import AnsweredConversation, TargetTopTokens, likeliest, shard_path, write_shard
from dspark.training.whole_files import replace_text
from dspark.training.writing_targets import PackedWriting, TorchWriting
from dspark_spark.requests.errors import ApiError, ContextOverflowError

_PLACEHOLDER = "\u2603mark\u2603"
_MAX_UNANSWERED_SCRIPTS = 1000
"""The number of consecutive scripts without an answer, plus a file's prompt count, after which writing gives up."""
_MAX_FAILED_ATTEMPTS = 3
"""The number of consecutive failures after which a prompt is not repeated. A sampled answer may fail by chance."""
_MIN_ANSWER_ROOM = 192
"""The tokens of the context that a prompt must leave for its answer."""
PREFILL_CHUNK_TOKENS = 1024
SAVE_EVERY_S = 60.0
"""Finished work reaches the disk at least this often."""


@dataclass(frozen=True, slots=True)
class CorpusSettings:
    """The settings for generating a corpus. Lengths are in tokens. `answer_temperatures` are (temperature, weight).

    `rows` is the batch size. `max_instruction` limits what the target adds to an instruction, and `max_prompt` limits
    everything before an answer. `window_tokens` is the drafter's context window, or None if it reads the whole text.
    `template_kwargs` has the default variables of the chat template, as JSON.
    `generation_config` has the sampling defaults that come with the target.
    """

    tap_layers: tuple[int, ...]
    rows: int = 32
    max_instruction: int = 40
    max_prompt: int = 1024
    max_answer: int = 192
    instruction_temperature: float = 0.8
    answer_temperatures: tuple[tuple[float, float], ...] = ((0.0, 0.6), (1.0, 0.4))
    sequences_per_shard: int = 256
    seed: int = 1
    window_tokens: int | None = None
    template_kwargs: str = "{}"
    generation_config: dict[str, object] = field(default_factory=dict)
    needed_prompt: int | None = None
    """The length that no prompt of a file exceeds. The KV cache needs no room for longer prompts."""

    def longest_prompt(self, target: DecoderConfig) -> int:
        """Return the maximum length of a prompt. Raises UserError if the target's context is too short."""
        answer_room = min(self.max_answer, _MIN_ANSWER_ROOM)
        available_tokens = target.max_context - answer_room
        if available_tokens < self.max_instruction + 32:
            raise UserError(
                f"a prompt and an answer of {answer_room} tokens do not fit the target's context of "
                f"{target.max_context}: use a target with a longer one"
            )
        return min(self.max_prompt, available_tokens, self.needed_prompt or available_tokens)

    def longest_text(self, target: DecoderConfig) -> int:
        """Return the maximum length of a prompt with its answer."""
        return min(self.longest_prompt(target) + self.max_answer, target.max_context)

    def gap(self, prompt_tokens: int) -> range:
        """Return the prompt's *gap*: the positions outside the drafter's window throughout the answer."""
        if self.window_tokens is None:
            return range(0)
        window = SlidingDraftWindow.with_opening(self.window_tokens)
        first = window.first_kept_position(prompt_tokens - 1)
        return range(window.opening, first) if first else range(0)


@dataclass
class CorpusProgress:
    """The counters in `corpus.json`. Of all `tokens`, only `answer_tokens` are trained on. A sequence is one answer.

    `begun` counts scripts, and `under_way` lists the unfinished scripts. `too_long`, `excluded` and `refused` count
    skipped prompts. `cut` counts the answers that hit `max_answer`, and `held_out` the answers kept for evaluation.
    """

    tokens: int = 0
    answer_tokens: int = 0
    sequences: int = 0
    shards: int = 0
    begun: int = 0
    under_way: list[int] = field(default_factory=list)
    too_long: int = 0
    excluded: int = 0
    refused: int = 0
    cut: int = 0
    held_out: int = 0
    cpu_seconds: float = 0.0

    def has_reached(self, answer_tokens: int) -> bool:
        """Return whether the corpus holds `answer_tokens`, and an answer to train on.

        The first answers are held out (at least one), and if they are long, they alone may reach the token count.
        """
        return self.answer_tokens >= answer_tokens and self.sequences > max(1, self.held_out)


@dataclass(slots=True)
class _Job:
    """A running script, and its answers so far."""

    number: int
    script: Script
    random: Random
    temperature: float
    answers: list[AnsweredConversation] = field(default_factory=list)
    cut_count: int = 0
    line: int = 0
    """The line of its request in the file, or 0 if it is no logged request."""


class _Instruction:
    """The rest of a user's message, which the target writes. It has the interface of `ServedAnswer`."""

    def __init__(self, request: ScriptRequest, tokenizer: ChatTokenizer, ends: Container[int], max_tokens: int) -> None:
        self.prompt = tokenizer.encode_chat(request.messages, continue_final_message=True)
        self.is_finished = False
        self._tokenizer = tokenizer
        self._ends = ends
        self._max_tokens = max_tokens
        self._tokens: list[int] = []

    def edit_logits(self, logits: Tensor) -> None:
        """Leave the logits as they are."""

    def commit(self, token: int) -> int:
        self._tokens.append(token)
        self.is_finished = token in self._ends or len(self._tokens) > self._max_tokens
        return token

    def text(self) -> str:
        text = self._tokenizer.decode(self._tokens[:-1])
        return text if self._tokens[-1] in self._ends else whole_sentences(text)


@dataclass(slots=True)
class _Sequence:
    """A running request. The last of `tokens` is the next input. Each earlier token has `taps`, or None in `gap`."""

    job: _Job
    output: ServedAnswer | _Instruction
    tokens: list[int]
    taps: list[Tensor | None]
    gap: range
    top_tokens: list[TargetTopTokens] = field(default_factory=list)


def template_parts(tokenizer: ChatTokenizer) -> tuple[list[int], list[int]]:
    """Return the chat template's token ids in front of the user's text, and between it and the assistant's answer.

    Raises UserError when there are none: the target could neither begin nor end an instruction.
    """
    text = tokenizer.apply_chat_template([{"role": "user", "content": _PLACEHOLDER}], add_generation_prompt=True)
    text_before, mark, text_after = text.partition(_PLACEHOLDER)
    prefix = tokenizer.encode(text_before)
    turn_end = tokenizer.encode(text_after)
    if not (mark and prefix and turn_end):
        raise UserError(
            "the chat template must put something before and after the user's text: the target cannot write "
            "conversations with this one, use an instruction-tuned model"
        )
    return prefix, turn_end


class CorpusWriter:
    """Writes shards into `directory`. A script is ended at a user message that is in `excluded`.

    `warn` gets a message for each of the first few logged requests that are refused.
    Raises UserError when the directory holds a corpus with other taps or prompts.
    """

    def __init__(
        self,
        model: PackedTarget | TargetModel,
        tokenizer: ChatTokenizer,
        settings: CorpusSettings,
        directory: Path,
        scripts: Scripts,
        excluded: Container[str] = (),
        warn: Callable[[str], None] = lambda line: None,
    ) -> None:
        check_resumable(directory, settings.tap_layers, scripts)
        self._tokenizer = tokenizer
        self._settings = settings
        self._directory = directory
        self._scripts = scripts
        self._excluded = excluded
        self._warn = warn
        self._hidden_size = model.config.hidden_size
        self._chats = ServedChats(tokenizer, model.config, settings.template_kwargs, settings.generation_config)
        self._instruction_ends = set(tokenizer.eos_ids)
        if scripts.distinct is None:  # only model-written scripts have instructions
            self._instruction_ends.add(template_parts(tokenizer)[1][0])
        self._max_prompt_tokens = settings.longest_prompt(model.config)
        sizes = (settings.rows, settings.longest_text(model.config), settings.tap_layers)
        self._target = PackedWriting(model, *sizes) if isinstance(model, PackedTarget) else TorchWriting(model, *sizes)
        self.progress = read_progress(directory)
        self._interrupted_scripts = list(self.progress.under_way)
        self._sequences: dict[int, _Sequence] = {}
        self._unsaved_answers: list[AnsweredConversation] = []
        self._unanswered_scripts = 0
        """The number of scripts that have ended since the last script with an answer."""
        self._failed_attempts: Counter[int] = Counter()
        """The consecutive failures of each prompt, by the number of its first script."""
        self._warned_lines: set[int] = set()
        self._last_refusal: str | None = None
        self._report: Callable[[CorpusProgress], None] = _report_nothing

    def run(self, answer_tokens: int, report: Callable[[CorpusProgress], None]) -> None:
        """Write until the corpus holds `answer_tokens`. Unfinished conversations continue at the next call."""
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)  # its shards hold the prompts
        saved_at = time.monotonic()
        self._report = report
        while not self.progress.has_reached(answer_tokens):
            started = time.process_time()
            self._step()
            self.progress.cpu_seconds += time.process_time() - started
            is_shard_full = len(self._unsaved_answers) >= self._settings.sequences_per_shard
            if is_shard_full or time.monotonic() - saved_at > SAVE_EVERY_S:
                self.save()
                saved_at = time.monotonic()
            report(self.progress)
        self._report = _report_nothing  # `report` may refer to this writer, and so keep the target in memory
        self.save()

    def save(self) -> None:
        """Write the finished conversations as a shard. It is part of the corpus only once `corpus.json` counts it."""
        if not self._unsaved_answers:
            return
        write_shard(shard_path(self._directory, self.progress.shards), self._unsaved_answers, self._hidden_size)
        self._unsaved_answers = []
        self.progress.shards += 1
        state = {"progress": asdict(self.progress), "settings": asdict(self._settings), "prompts": self._scripts.digest}
        replace_text(self._directory / "corpus.json", json.dumps(state, indent=1))

    @torch.inference_mode()
    def _step(self) -> None:
        """Write one more token in every slot."""
        for slot in range(len(self._sequences), self._settings.rows):
            self._begin_script(slot)
        rows = list(self._sequences.values())
        taps, logits = self._target.step([row.tokens[-1] for row in rows], [len(row.taps) for row in rows])
        failures: dict[int, GrammarError] = {}
        for slot, row in enumerate(rows):
            try:
                row.output.edit_logits(logits[slot])
            except GrammarError as error:
                failures[slot] = error
        top_tokens = likeliest(torch.softmax(logits, dim=-1))
        instruction_temperature = self._settings.instruction_temperature
        temperatures = [
            instruction_temperature if isinstance(row.output, _Instruction) else row.job.temperature for row in rows
        ]
        sampled_tokens = _sample(logits, top_tokens.ids[:, 0], temperatures, [row.job.random.random() for row in rows])
        for slot, (row, token) in enumerate(zip(rows, sampled_tokens, strict=True)):
            row.taps.append(taps[slot].clone())  # a view would keep the taps of all slots alive
            row.top_tokens.append(TargetTopTokens(top_tokens.ids[slot], top_tokens.probabilities[slot]))
            try:
                row.tokens.append(token if slot in failures else row.output.commit(token))
            except GrammarError as error:
                failures[slot] = error
            if slot in failures:
                self._count_refusal(row.job, failures[slot])
                self._failed_attempts[self._first_script_of_prompt(row.job.number)] += 1
                self._finish_job(row.job)
                self._begin_script(slot)
            elif row.output.is_finished:
                self._end_request(slot, row)

    def _end_request(self, slot: int, row: _Sequence) -> None:
        job = row.job
        if isinstance(row.output, ServedAnswer):
            top_tokens = TargetTopTokens(*(torch.stack(part) for part in zip(*row.top_tokens, strict=True)))
            held_out = self._scripts.is_held_out(job.number)
            taps = torch.stack([tap for tap in row.taps if tap is not None])
            job.answers.append(AnsweredConversation(row.tokens, taps, top_tokens, job.temperature, held_out, row.gap))
            if row.output.is_cut:
                job.cut_count += 1
        if not self._next_request(slot, job, row.output.text()):
            self._begin_script(slot)

    def _is_repeat(self, number: int) -> bool:
        return self._scripts.distinct is not None and number >= self._scripts.distinct

    def _first_script_of_prompt(self, number: int) -> int:
        return number % self._scripts.distinct if self._scripts.distinct else number

    def _begin_script(self, slot: int) -> None:
        """Put the next script into the slot. Raises UserError if scripts no longer add answers to the corpus."""
        temperatures, weights = zip(*self._settings.answer_temperatures, strict=True)
        while self._unanswered_scripts < _MAX_UNANSWERED_SCRIPTS + (self._scripts.distinct or 0):
            if self._interrupted_scripts:
                number = self._interrupted_scripts.pop(0)
            else:
                number = self.progress.begun
                self.progress.begun += 1
                self.progress.under_way.append(number)
            random = Random(f"{self._settings.seed} {number}")
            # A greedy answer to a prompt that comes again would be the same answer.
            temperature = 1.0 if self._is_repeat(number) else random.choices(temperatures, weights)[0]
            job = _Job(number, self._scripts.script(number, random), random, temperature)
            if self._failed_attempts[self._first_script_of_prompt(number)] >= _MAX_FAILED_ATTEMPTS:
                self._finish_job(job)
            elif self._next_request(slot, job, None):
                return
        example = f" (the last one: {self._last_refusal})" if self._last_refusal else ""
        raise UserError(
            f"no prompt is left to answer: each is held out, a benchmark's, longer than {self._max_prompt_tokens} "
            f"tokens, or has failed{example}: give more --prompts, or a larger --max-prompt"
        )

    def _next_request(self, slot: int, job: _Job, reply: str | None) -> bool:
        """Put the job's next request into the slot; or finish the job, and return False."""
        try:
            request = next(job.script) if reply is None else job.script.send(reply)
        except StopIteration:
            pass
        else:
            if output := self._begin_output(request, job):
                gap = self._settings.gap(len(output.prompt))
                taps = self._prefill(slot, output.prompt, gap)
                self._sequences[slot] = _Sequence(job, output, list(output.prompt), taps, gap)
                return True
        self._finish_job(job)
        return False

    def _finish_job(self, job: _Job) -> None:
        if job.answers:
            self._unanswered_scripts = 0
            del self._failed_attempts[self._first_script_of_prompt(job.number)]
        else:
            self._unanswered_scripts += 1
        self._unsaved_answers += job.answers
        self.progress.under_way.remove(job.number)
        self.progress.tokens += sum(len(answer.taps) for answer in job.answers)
        self.progress.answer_tokens += sum(len(answer.best.ids) for answer in job.answers)
        self.progress.sequences += len(job.answers)
        self.progress.cut += job.cut_count
        self.progress.held_out += sum(1 for answer in job.answers if answer.held_out)

    def _begin_output(self, request: ScriptRequest | ApiRequest, job: _Job) -> ServedAnswer | _Instruction | None:
        """Prepare a request, or return None to skip it. The progress counts a skip only at a prompt's first use."""
        is_counted = not self._is_repeat(job.number)
        try:
            if isinstance(request, ScriptRequest) and request.finish_instruction:
                reserved_tokens = self._settings.max_instruction
                output: ServedAnswer | _Instruction = _Instruction(
                    request, self._tokenizer, self._instruction_ends, reserved_tokens
                )
            else:
                reserved_tokens = 0
                api_request = request if isinstance(request, ApiRequest) else ApiRequest.of_messages(request.messages)
                job.line = api_request.line
                output = self._chats.begin_answer(api_request, self._settings.max_answer)
        except ContextOverflowError:
            is_too_long = True
        except (ApiError, ChatTemplateError, GrammarError, PolicyError) as error:
            self._count_refusal(job, error)
            return None
        else:
            is_too_long = len(output.prompt) + reserved_tokens > self._max_prompt_tokens
        if is_too_long:
            if is_counted:
                self.progress.too_long += 1
        elif isinstance(output, ServedAnswer) and output.question in self._excluded:
            if is_counted:
                self.progress.excluded += 1
        else:
            return output
        return None

    def _count_refusal(self, job: _Job, error: Exception) -> None:
        self._last_refusal = str(error)
        if not self._is_repeat(job.number):
            self.progress.refused += 1
        if job.line and job.line not in self._warned_lines and len(self._warned_lines) < MAX_NAMED_LINES:
            self._warned_lines.add(job.line)
            self._warn(f"line {job.line}: {error}")

    def _prefill(self, slot: int, prompt: list[int], gap: range) -> list[Tensor | None]:
        """Prefill all but the prompt's last token, and return their taps, with None for positions in `gap`."""
        taps = self._reuse_prefix(slot, prompt, gap)
        while chunk := prompt[len(taps) : min(len(taps) + PREFILL_CHUNK_TOKENS, len(prompt) - 1)]:
            start = len(taps)
            chunk_taps = self._target.read(Segment(slot, start, chunk))
            # A view would keep the taps of the gap alive.
            taps += [None if position in gap else tap.clone() for position, tap in enumerate(chunk_taps, start)]
            self._report(self.progress)  # long prompts take minutes, in which the user may want to stop
        return taps

    def _reuse_prefix(self, slot: int, prompt: list[int], gap: range) -> list[Tensor | None]:
        """Give the slot the longest prefix of the prompt that any slot has computed, and return its taps."""
        taps_by_slot = {source: _shared_taps(sequence, prompt, gap) for source, sequence in self._sequences.items()}
        # Among equals, the slot's own prefix comes first, because it needs no copy.
        for source in sorted(taps_by_slot, key=lambda source: (-len(taps_by_slot[source]), source != slot)):
            if taps_by_slot[source] and self._target.reuse_prefix(source, slot, len(taps_by_slot[source])):
                return taps_by_slot[source]
        return []


def _shared_taps(sequence: _Sequence, prompt: list[int], gap: range) -> list[Tensor | None]:
    """Return the taps of the prefix that the prompt shares with a sequence, up to the first missing tap."""
    taps: list[Tensor | None] = []
    columns = zip(prompt[:-1], sequence.tokens, sequence.taps, strict=False)
    for position, (prompt_token, sequence_token, tap) in enumerate(columns):
        if prompt_token != sequence_token or (tap is None and position not in gap):
            break
        taps.append(None if position in gap else tap)
    return taps


def _report_nothing(progress: CorpusProgress) -> None:
    pass


def _read_corpus_json(directory: Path) -> dict[str, Any]:
    file = directory / "corpus.json"
    return dict(json.loads(file.read_text("utf-8"))) if file.is_file() else {}


def read_progress(directory: Path) -> CorpusProgress:
    """Return the progress of the corpus in `directory`, which is all zeros if there is none."""
    return CorpusProgress(**_read_corpus_json(directory).get("progress", {}))


def stored_settings(directory: Path) -> dict[str, Any]:
    """Return the fields of `CorpusSettings` that the corpus in `directory` has stored, if there is one."""
    return dict(_read_corpus_json(directory).get("settings", {}))


def stored_digest(directory: Path) -> str:
    """Return the digest of the prompts of the corpus in `directory`. It is empty without a file of prompts."""
    return str(_read_corpus_json(directory).get("prompts", ""))


def stored_taps(directory: Path) -> tuple[int, ...] | None:
    """Return the layers whose taps the corpus in `directory` holds, or None if there is no corpus."""
    stored = _read_corpus_json(directory)
    return tuple(stored["settings"]["tap_layers"]) if stored else None


def check_prompts(directory: Path, scripts: Scripts) -> None:
    """Raise UserError if the corpus in `directory` was begun with other prompts."""
    stored = _read_corpus_json(directory)
    if stored and (digest := stored.get("prompts", "")) != scripts.digest:
        began = "other prompts (the file, --max-prompt or --seed has changed)" if scripts.digest else "--prompts"
        if not digest:
            began = "no --prompts"
        raise UserError(
            f"{directory} was begun with {began}: go on as it began, "
            f"or use another --output with --initial {directory.parent / 'checkpoint'}"
        )


def check_resumable(directory: Path, taps: tuple[int, ...], scripts: Scripts) -> None:
    """Raise UserError if the corpus in `directory` was begun with other tapped layers or other prompts."""
    stored = stored_taps(directory)
    if stored is not None and stored != taps:
        raise UserError(
            f"{directory} holds taps of the layers {list(stored)}, not {list(taps)}: "
            "continue with those, or use another directory"
        )
    check_prompts(directory, scripts)


def _sample(logits: Tensor, greedy: Tensor, temperatures: Sequence[float], uniforms: Sequence[float]) -> list[int]:
    """Sample each row of logits [rows, vocab]: `greedy` at temperature 0, else the inverse CDF at its `uniforms`."""
    tokens = greedy.to(torch.int64, copy=True)
    if rows := [row for row, temperature in enumerate(temperatures) if temperature > 0]:
        row_temperatures, row_uniforms = logits.new_tensor([temperatures, uniforms])[:, rows, None]
        cumulative = torch.softmax(logits[rows] / row_temperatures, dim=-1).cumsum_(dim=-1)
        drawn = torch.searchsorted(cumulative, row_uniforms * cumulative[:, -1:], right=True)
        tokens[rows] = drawn[:, 0].clamp(max=logits.shape[1] - 1).cpu()
    return tokens.tolist()
