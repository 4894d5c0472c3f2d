"""`--prompts FILE`: the scripts by which the target answers the requests and conversations of a file."""

from __future__ import annotations

import hashlib
import json
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path
from random import Random

from dspark.errors import UserError
from dspark.models.text.tokenizer import ChatTemplateError, ChatTokenizer
from dspark.sampling.grammar import GrammarError
from dspark.sampling.logit_edits import PolicyError
from dspark.training.api_requests import ApiRequest
from dspark.training.conversations import Prompt, message, read_conversation
from dspark.training.request_file import (
    Entry,
    Findings,
    first_request,
    question_of,
    read_records_as_in_0_8,
    read_request_file,
)
from dspark.training.request_split import choose_held_out
from dspark.training.scripts import HOLD_EVERY, Request, Script, is_held_out
from dspark.training.served_answers import ServedChats
from dspark_spark.requests.errors import ApiError, ContextOverflowError

OPTION = "--prompts"
DIGEST_PREFIX = "requests:"
"""The start of a file's digest. Releases up to 0.8.0 wrote none, and read every record as a conversation."""
_REFUSED = "refused for this target"
_TURN_MARKUP_TOKENS = 64
"""A bound on what a chat template adds to a question and its answer."""
_COMPARED_PROMPTS = 8
"""The number of earlier prompts in which the estimate of a run's time looks for a prompt's prefix."""


class TooFewPromptsError(UserError):
    """A file has fewer than two prompts that the target can answer."""


class PromptFile:
    """The `Scripts` of a file, with the entries whose numbers are in `held_out` held out.

    `report` tells the user what is used and what is not. `prompt_tokens` is the length of each entry's first prompt.
    `shared_tokens` is the mean length of the prefix that a prompt shares with another, such as its system prompt.
    """

    def __init__(
        self,
        path: Path,
        entries: list[Entry],
        prompt_tokens: list[int],
        held_out: set[int],
        digest: str,
        report: list[str],
        shared_tokens: float = 0,
    ) -> None:
        if len(entries) < 2:
            summary, *problems = report
            shortage = f"{OPTION} {path}: {summary}: at least two are needed, since one is held out"
            raise TooFewPromptsError("\n".join([shortage, *problems]))
        self._entries = entries
        self._prompt_tokens = prompt_tokens
        self._held_out = held_out
        self.digest = digest
        self.report = report
        self.mean_tokens = sum(prompt_tokens) / len(entries)
        self.shared_tokens = shared_tokens
        self.distinct: int | None = len(entries)
        self.origin = f"{len(entries):,} prompts of the file {path.name}"

    def is_held_out(self, number: int) -> bool:
        return number in self._held_out

    def script(self, number: int, random: Random) -> Script:
        again, index = divmod(number, len(self._entries))
        if again and self.is_held_out(index):
            return
        entry = self._entries[index]
        if isinstance(entry, ApiRequest):
            yield entry
            return
        messages = entry.opening()[:-1]
        for turn in entry.turns:
            asked = [*messages, message("user", turn)]
            messages = [*asked, message("assistant", (yield Request(asked)))]

    def longest_prompt(self, max_answer: int) -> int:
        """Return a bound on the tokens of any prompt, also at a conversation's last turn."""
        longest = 0
        for entry, first_tokens in zip(self._entries, self._prompt_tokens, strict=True):
            later_turns = entry.turns[1:] if isinstance(entry, Prompt) else ()
            later_tokens = sum(len(turn.encode()) + max_answer + _TURN_MARKUP_TOKENS for turn in later_turns)
            longest = max(longest, first_tokens + later_tokens)
        return longest + _TURN_MARKUP_TOKENS  # a template may write today's date, whose length changes


def read_prompt_file(
    path: Path,
    chats: ServedChats,
    max_prompt: int,
    seed: int,
    report_progress: Callable[[int, int], None] = lambda done, total: None,
) -> PromptFile:
    """Read a file, leave out what the target cannot answer, and shuffle the rest. Raises UserError."""
    file = read_request_file(path, OPTION)
    findings = file.findings
    prompt_tokens: dict[Entry, int] = {}
    long_lines = []
    shared_tokens = 0
    recent: deque[tuple[int, ...]] = deque(maxlen=_COMPARED_PROMPTS)
    held_entries = [_without_foreign_ids(entry, chats, findings) for entry in file.held_out]
    other_entries = [_without_foreign_ids(entry, chats, findings) for entry in file.others]
    everything = [*held_entries, *other_entries]
    prompt_hashes = set()
    for done, entry in enumerate(everything):
        report_progress(done, len(everything))
        if (prompt := _encode(entry, chats, findings)) is None:
            continue
        if len(prompt) > max_prompt:
            long_lines.append(entry.line)
            continue
        prompt_tokens[entry] = len(prompt)
        shared_tokens += max((_common_prefix_length(prompt, earlier) for earlier in recent), default=0)
        recent.append(prompt)
        prompt_hashes.add(hash((prompt, entry.turns[1:] if isinstance(entry, Prompt) else ())))
    if long_lines:
        reason = f"longer than {max_prompt} tokens (--max-prompt; first in line {min(long_lines)})"
        findings.counts[reason] = len(long_lines)
    if len(prompt_tokens) > 1 and len(prompt_hashes) == 1:
        raise TooFewPromptsError(f"{OPTION} {path}: all its requests have the same prompt: at least two are needed")
    _drop_if_all_are_refused(prompt_tokens, chats, findings)
    entries = [entry for entry in other_entries if entry in prompt_tokens]
    held_entries = [entry for entry in held_entries if entry in prompt_tokens]
    if not held_entries and len(entries) >= 2:
        held_entries, entries = _hold_out_others(entries, findings)
    Random(seed).shuffle(entries)
    # Held-out entries come early, so that the held-out set is soon fixed and a run's figures can be compared.
    held_out = set()
    for number, entry in enumerate(held_entries):
        index = min(number * HOLD_EVERY, len(entries))
        entries.insert(index, entry)
        held_out.add(index)
    summary = f"{len(entries):,} of {file.record_count:,} prompts are used{findings.describe_counts()}"
    lengths = [prompt_tokens[entry] for entry in entries]
    report = [summary, *findings.describe_problems()]
    digest = DIGEST_PREFIX + _digest(entries)
    return PromptFile(path, entries, lengths, held_out, digest, report, shared_tokens / max(1, len(entries)))


def _drop_if_all_are_refused(prompt_tokens: dict[Entry, int], chats: ServedChats, findings: Findings) -> None:
    """Remove the entries whose grammars the target refuses, if fewer than two would be left.

    Compiling every grammar would take long, so otherwise each refusal shows when its answer is due.
    """
    refusals: dict[Entry, Exception] = {}
    for checked_count, entry in enumerate(prompt_tokens, 1):
        try:
            chats.begin_answer(first_request(entry), max_tokens=1)
        except (ApiError, GrammarError, PolicyError) as error:
            refusals[entry] = error
        if checked_count - len(refusals) >= 2:
            return
    for entry, refusal in refusals.items():
        del prompt_tokens[entry]
        findings.add(_REFUSED, entry.line, refusal)


def _hold_out_others(entries: list[Entry], findings: Findings) -> tuple[list[Entry], list[Entry]]:
    """Divide the usable entries into held-out ones and the rest, because none of the file's own choice is usable."""
    held_indices, _ = choose_held_out([question_of(entry) for entry in entries])
    findings.warnings.append(
        "none of the file's held-out requests is used, so this run holds out others, "
        "which `dspark bench spec --requests` does not know"
    )
    held_entries = [entry for index, entry in enumerate(entries) if index in held_indices]
    return held_entries, [entry for index, entry in enumerate(entries) if index not in held_indices]


def _common_prefix_length(one: tuple[int, ...], other: tuple[int, ...]) -> int:
    differences = (index for index, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    return next(differences, min(len(one), len(other)))


def _without_foreign_ids(entry: Entry, chats: ServedChats, findings: Findings) -> Entry:
    """Drop a request's token ids if the target refuses it with them. A log may come from another model."""
    if not isinstance(entry, ApiRequest) or (plain := entry.without_token_ids()) == entry:
        return entry
    try:
        chats.encode_prompt(entry)
    except ContextOverflowError:
        return entry
    except ApiError as error:
        findings.add("read without their token ids", entry.line, error)
        return plain
    return entry


def _encode(entry: Entry, chats: ServedChats, findings: Findings) -> tuple[int, ...] | None:
    """Return the entry's first prompt, or None if the server would refuse it."""
    try:
        return chats.encode_prompt(first_request(entry))
    except ContextOverflowError:
        findings.add("longer than the target's context", entry.line, "it is longer than the target's context")
    except ApiError as error:
        findings.add(_REFUSED, entry.line, error)
    return None


def read_conversations_instead(
    path: Path, tokenizer: ChatTokenizer, max_prompt: int, seed: int, shortage: TooFewPromptsError
) -> PromptFile:
    """Read a file whose requests are of no use as plain conversations, or raise its `shortage` if that fails too.

    An export of chats looks like a log, but each of its records would be a single request with a long history.
    """
    try:
        file = read_as_in_0_8(path, tokenizer, max_prompt, seed)
    except UserError:
        raise shortage from None
    file.report += ["too few of them can be answered as requests:", *str(shortage).splitlines()]
    return file


def read_as_in_0_8(path: Path, tokenizer: ChatTokenizer, max_prompt: int, seed: int) -> PromptFile:
    """Read every record as a conversation, as releases up to 0.8.0 did, so that their runs resume. Raises UserError."""
    prompt_tokens: dict[Entry, int] = {}
    for line, record in read_records_as_in_0_8(path, OPTION):
        try:
            prompt = read_conversation(record, line)
            if prompt.turns and len(prompt.system) + len(prompt.turns[0]) <= max_prompt * tokenizer.max_token_bytes:
                prompt_tokens[prompt] = len(tokenizer.encode_chat(prompt.opening()))
        except (ValueError, ChatTemplateError) as error:
            raise UserError(f"{OPTION} {path}: line {line}: {error}") from None
    entries = [entry for entry, tokens in prompt_tokens.items() if tokens <= max_prompt]
    Random(seed).shuffle(entries)
    summary = f"{len(entries):,} prompts are used; this run reads them as plain conversations, without tools or formats"
    lengths = [prompt_tokens[entry] for entry in entries]
    held_out = set(filter(is_held_out, range(len(entries))))
    return PromptFile(path, entries, lengths, held_out, _digest(entries), [summary])


def _digest(entries: Iterable[Entry]) -> str:
    digest = hashlib.sha256()
    for entry in entries:
        digest.update(
            json.dumps([entry.system, entry.turns]).encode() if isinstance(entry, Prompt) else entry.body_json
        )
    return digest.hexdigest()
