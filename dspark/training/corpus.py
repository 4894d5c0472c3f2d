"""Write the training corpus: the target answers the requests of many scripts in lock step.

While it writes, its taps and its likeliest tokens are kept: that is everything that training needs, and the target is
never run again. A corpus is a directory of numbered shards, and `corpus.json`, which says how far it has come. A script
depends on its number and the seed alone, so those that an interruption caught under way are simply begun again.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Container, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from random import Random
from typing import Any

import torch
from torch import Tensor

from dspark.errors import UserError
from dspark.models.config import DecoderConfig
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment
from dspark.models.text.tokenizer import ChatTemplateError, ChatTokenizer
from dspark.training.scripts import Request, Script, Scripts, is_held_out, whole_sentences
from dspark.training.shards import Answered, Best, likeliest, shard_path, write_shard
from dspark.training.whole_files import replace_text
from dspark.training.writing_targets import PackedWriting, TorchWriting

_PLACEHOLDER = "\u2603mark\u2603"
_MAX_UNANSWERED_SCRIPTS = 1000
"""The number of consecutive scripts without an answer, beyond those of a prompt file, after which writing gives up."""
SAVE_EVERY_S = 60.0
"""Finished work reaches the disk at least this often."""


@dataclass(frozen=True, slots=True)
class CorpusSettings:
    """How the corpus is written. Lengths and counts in tokens; `answer_temperatures` are (temperature, weight).

    `rows` is the batch size. `max_instruction` limits what the target adds to an instruction, and `max_prompt` limits
    everything before an answer.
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

    def longest_prompt(self, target: DecoderConfig) -> int:
        """Return the maximum length of a prompt. Raises UserError if the target's context is too short for one."""
        available = target.max_context - self.max_answer
        if available < self.max_instruction + 32:
            raise UserError(
                f"a prompt and an answer of {self.max_answer} tokens do not fit the target's context of "
                f"{target.max_context}: use a target with a longer one"
            )
        return min(self.max_prompt, available)


@dataclass
class CorpusProgress:
    """What has been written so far; `answer_tokens` are the ones that train, and a sequence is one answer.

    `begun` counts scripts, and `under_way` lists the unfinished ones. `too_long` and `excluded` count early ends.
    """

    tokens: int = 0
    answer_tokens: int = 0
    sequences: int = 0
    shards: int = 0
    begun: int = 0
    under_way: list[int] = field(default_factory=list)
    too_long: int = 0
    excluded: int = 0
    cpu_seconds: float = 0.0


@dataclass(slots=True)
class _Job:
    """A script under way, and the answers that it has had."""

    number: int
    script: Script
    random: Random
    temperature: float
    answers: list[Answered] = field(default_factory=list)


@dataclass(slots=True)
class _Sequence:
    """A request in a slot of the batch. The last of `tokens` is fed next; the others have their `taps`."""

    job: _Job
    is_answer: bool
    tokens: list[int]
    taps: list[Tensor]
    start: int
    best: list[Best] = field(default_factory=list)


def template_parts(tokenizer: ChatTokenizer) -> tuple[list[int], list[int]]:
    """Token ids in front of the user's text, and between it and the assistant's answer.

    Raises UserError when there are none: the target could neither begin nor end an instruction.
    """
    text = tokenizer.apply_chat_template([{"role": "user", "content": _PLACEHOLDER}], add_generation_prompt=True)
    before, mark, after = text.partition(_PLACEHOLDER)
    prefix = tokenizer.encode(before)
    turn = tokenizer.encode(after)
    if not (mark and prefix and turn):
        raise UserError(
            "the chat template must put something before and after the user's text: the target cannot write "
            "conversations with this one, use an instruction-tuned model"
        )
    return prefix, turn


class CorpusWriter:
    """Writes shards into `directory`. A script ends where its user would say something that is in `excluded`.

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
    ) -> None:
        check_resumable(directory, settings.tap_layers, scripts)
        self._tokenizer = tokenizer
        self._settings = settings
        self._directory = directory
        self._scripts = scripts
        self._excluded = excluded
        self._hidden_size = model.config.hidden_size
        self._ends = {template_parts(tokenizer)[1][0], *tokenizer.eos_ids}
        self._longest = settings.longest_prompt(model.config)
        sizes = (settings.rows, self._longest + settings.max_answer, settings.tap_layers)
        self._target = PackedWriting(model, *sizes) if isinstance(model, PackedTarget) else TorchWriting(model, *sizes)
        self._recurrent = model.config.delta_net is not None
        self.progress = read_progress(directory)
        self._interrupted = list(self.progress.under_way)
        self._sequences: dict[int, _Sequence] = {}
        self._finished: list[Answered] = []

    def run(self, answer_tokens: int, report: Callable[[CorpusProgress], None]) -> None:
        """Write until the corpus holds `answer_tokens`. Conversations under way go on at the next call."""
        self._directory.mkdir(parents=True, exist_ok=True)
        saved_at = time.monotonic()
        while self.progress.answer_tokens < answer_tokens:
            started = time.process_time()
            self._step()
            self.progress.cpu_seconds += time.process_time() - started
            if len(self._finished) >= self._settings.sequences_per_shard or time.monotonic() - saved_at > SAVE_EVERY_S:
                self.save()
                saved_at = time.monotonic()
            report(self.progress)
        self.save()

    def save(self) -> None:
        """Put the finished conversations on disk. A shard counts once `corpus.json` does."""
        if not self._finished:
            return
        write_shard(shard_path(self._directory, self.progress.shards), self._finished, self._hidden_size)
        self._finished = []
        self.progress.shards += 1
        state = {"progress": asdict(self.progress), "settings": asdict(self._settings), "prompts": self._scripts.digest}
        replace_text(self._directory / "corpus.json", json.dumps(state, indent=1))

    @torch.inference_mode()
    def _step(self) -> None:
        """One more token in every slot."""
        for slot in range(len(self._sequences), self._settings.rows):
            self._begin_script(slot)
        rows = list(self._sequences.values())
        s = self._settings
        taps, logits = self._target.step([row.tokens[-1] for row in rows], [len(row.taps) for row in rows])
        best = likeliest(torch.softmax(logits, dim=-1))
        temperatures = [row.job.temperature if row.is_answer else s.instruction_temperature for row in rows]
        sampled = _sample(logits, best.ids[:, 0], temperatures, [row.job.random.random() for row in rows])
        for slot, (row, token) in enumerate(zip(rows, sampled, strict=True)):
            row.tokens.append(token)
            row.taps.append(taps[slot].clone())  # a view would keep the taps of all slots alive
            row.best.append(Best(best.ids[slot], best.probabilities[slot]))
            if token in self._ends or len(row.best) > (s.max_answer if row.is_answer else s.max_instruction):
                self._end_request(slot, row)

    def _end_request(self, slot: int, row: _Sequence) -> None:
        job = row.job
        if row.is_answer:
            best = Best(*(torch.stack(part) for part in zip(*row.best, strict=True)))
            held_out = is_held_out(job.number) and not self._is_repeat(job.number)
            job.answers.append(Answered(row.tokens, torch.stack(row.taps), best, job.temperature, held_out))
        text = self._tokenizer.decode(row.tokens[row.start : -1])
        if not self._next_request(slot, job, text if row.tokens[-1] in self._ends else whole_sentences(text)):
            self._begin_script(slot)

    def _is_repeat(self, number: int) -> bool:
        return self._scripts.distinct is not None and number >= self._scripts.distinct

    def _begin_script(self, slot: int) -> None:
        temperatures, weights = zip(*self._settings.answer_temperatures, strict=True)
        for _ in range(_MAX_UNANSWERED_SCRIPTS + (self._scripts.distinct or 0)):
            if self._interrupted:
                number = self._interrupted.pop(0)
            else:
                number = self.progress.begun
                self.progress.begun += 1
                self.progress.under_way.append(number)
            random = Random(f"{self._settings.seed} {number}")
            # A greedy answer to a prompt that comes again would be the same answer.
            temperature = 1.0 if self._is_repeat(number) else random.choices(temperatures, weights)[0]
            if self._next_request(slot, _Job(number, self._scripts.script(number, random), random, temperature), None):
                return
        raise UserError(
            f"no prompt is left to answer: each is held out, a benchmark's, or longer than {self._longest} tokens: "
            "give more --prompts, or a larger --max-prompt"
        )

    def _next_request(self, slot: int, job: _Job, reply: str | None) -> bool:
        """Put the job's next request into the slot; or finish the job, and return False."""
        try:
            request = next(job.script) if reply is None else job.script.send(reply)
        except StopIteration:
            pass
        else:
            if prompt := self._prompt(request, counted=not self._is_repeat(job.number)):
                self._sequences[slot] = _Sequence(
                    job, not request.finish_instruction, prompt, self._prefill(slot, prompt), len(prompt)
                )
                return True
        self._finished += job.answers
        self.progress.under_way.remove(job.number)
        self.progress.tokens += sum(len(answer.taps) for answer in job.answers)
        self.progress.answer_tokens += sum(len(answer.best.ids) for answer in job.answers)
        self.progress.sequences += len(job.answers)
        return False

    def _prompt(self, request: Request, *, counted: bool) -> list[int] | None:
        """Encode a request, or return None to skip it. A skip shows in the progress only if it is `counted`."""
        unfinished = request.finish_instruction
        try:
            more: dict[str, Any] = {"continue_final_message": True} if unfinished else {}
            prompt = self._tokenizer.encode_chat(request.messages, **more)
        except ChatTemplateError:  # some know no system message, or no second turn
            return None
        reserved = self._settings.max_instruction if unfinished else 0
        if len(prompt) + reserved > self._longest:
            if counted:
                self.progress.too_long += 1
        elif not unfinished and request.messages[-1]["content"] in self._excluded:
            if counted:
                self.progress.excluded += 1
        else:
            return prompt
        return None

    def _prefill(self, slot: int, prompt: list[int]) -> list[Tensor]:
        """Prefill all but the prompt's last token, and return their taps.

        A prefix that it shares with the slot's last text is reused, unless the model has a recurrent state.
        """
        taps: list[Tensor] = []
        if (last := self._sequences.get(slot)) and not self._recurrent:
            for new, old, row in zip(prompt[:-1], last.tokens, last.taps, strict=False):
                if new != old:
                    break
                taps.append(row)
        if rest := prompt[len(taps) : -1]:
            taps += self._target.read(Segment(slot, len(taps), rest)).unbind()
        return taps


def _stored(directory: Path) -> dict[str, Any]:
    file = directory / "corpus.json"
    return dict(json.loads(file.read_text("utf-8"))) if file.is_file() else {}


def read_progress(directory: Path) -> CorpusProgress:
    """Progress of the shards in `directory` (zeros when there are none)."""
    return CorpusProgress(**_stored(directory).get("progress", {}))


def stored_taps(directory: Path) -> tuple[int, ...] | None:
    """The layers whose taps the shards in `directory` hold; None when there are no shards."""
    stored = _stored(directory)
    return tuple(stored["settings"]["tap_layers"]) if stored else None


def check_prompts(directory: Path, scripts: Scripts) -> None:
    """Raise UserError if the corpus in `directory` was begun with other prompts."""
    stored = _stored(directory)
    if stored and (digest := stored.get("prompts", "")) != scripts.digest:
        changed = "other prompts (the file, --max-prompt or --seed has changed)"
        began = "no --prompts" if not digest else changed if scripts.digest else "--prompts"
        raise UserError(
            f"{directory} was begun with {began}: go on as it began, "
            f"or use another --output with --initial {directory.parent / 'checkpoint'}"
        )


def check_resumable(directory: Path, taps: tuple[int, ...], scripts: Scripts) -> None:
    stored = stored_taps(directory)
    if stored is not None and stored != taps:
        raise UserError(
            f"{directory} holds taps of the layers {list(stored)}, not {list(taps)}: "
            "continue with those, or use another directory"
        )
    check_prompts(directory, scripts)


def _sample(logits: Tensor, greedy: Tensor, temperatures: Sequence[float], points: Sequence[float]) -> list[int]:
    """One token per row of logits [rows, vocab]: `greedy` at temperature 0, else the inverse CDF at its point."""
    tokens = greedy.to(torch.int64, copy=True)
    if rows := [row for row, temperature in enumerate(temperatures) if temperature > 0]:
        heat, point = logits.new_tensor([temperatures, points])[:, rows, None]
        cumulative = torch.softmax(logits[rows] / heat, dim=-1).cumsum_(dim=-1)
        drawn = torch.searchsorted(cumulative, point * cumulative[:, -1:], right=True)
        tokens[rows] = drawn[:, 0].clamp(max=logits.shape[1] - 1).cpu()
    return tokens.tolist()
