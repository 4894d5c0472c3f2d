"""Turns the file of `dspark train --prompts` into the requests that the target answers to make the training corpus.

An *entry* is a logged API request or a data set's conversation. Each becomes a *script*: a generator that yields the
conversation's requests and is sent each answer. When the entries run out, they repeat, except entries held out for
evaluation. A digest of the entries lets a resumed run notice that the file has changed.
"""

import hashlib
import json
from collections.abc import Callable, Iterable
from pathlib import Path
from random import Random

from dspark.errors import UserError
from dspark.models.text.tokenizer import ChatTemplateError, ChatTokenizer
from dspark.training.api_requests import ApiRequest
from dspark.training.conversations import ConversationPrompt, message, read_conversation
from dspark.training.request_file import Entry, read_records_as_in_0_8, read_request_file
from dspark.training.scripts import HOLD_OUT_EVERY, Script, ScriptRequest, is_held_out
from dspark.training.served_answers import ServedChats
from dspark.training.usable_prompts import UsablePrompts

OPTION = "--prompts"
DIGEST_PREFIX = "requests:"
"""The start of a file's digest. Releases up to 0.8.0 wrote none, and read every record as a conversation."""
_TURN_MARKUP_TOKENS = 64
"""A bound on what a chat template adds to a question and its answer."""


class PromptFile:
    """The `Scripts` of a file, with the entries whose numbers are in `held_out` held out.

    `report` tells the user what is used and what is not. `prompt_tokens` is the length of each entry's first prompt.
    `shared_tokens` is the mean length of the prefix that a prompt shares with another, such as its system prompt.
    `holds_out_requests` says that `dspark bench spec --requests` can measure some held-out entry.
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
        holds_out_requests: bool = True,
    ) -> None:
        if len(entries) < 2:
            summary, *problems = report
            shortage = f"{OPTION} {path}: {summary}: at least two are needed, since one is held out"
            raise UserError("\n".join([shortage, *problems]))
        self._entries = entries
        self._prompt_tokens = prompt_tokens
        self._held_out = held_out
        self.digest = digest
        self.report = report
        self.mean_tokens = sum(prompt_tokens) / len(entries)
        self.shared_tokens = shared_tokens
        self.holds_out_requests = holds_out_requests
        self.distinct: int | None = len(entries)
        self.origin = f"{len(entries):,} prompts of the file {path.name}"

    def is_held_out(self, number: int) -> bool:
        return number in self._held_out

    def script(self, number: int, random: Random) -> Script:
        """Yield the requests of the entry at `number`, counted cyclically. A held-out entry is used only once."""
        cycle, index = divmod(number, len(self._entries))
        if cycle and self.is_held_out(index):
            return
        entry = self._entries[index]
        if isinstance(entry, ApiRequest):
            yield entry
            return
        messages = entry.opening()[:-1]
        for turn in entry.turns:
            request_messages = [*messages, message("user", turn)]
            messages = [*request_messages, message("assistant", (yield ScriptRequest(request_messages)))]

    def longest_prompt(self, max_answer: int) -> int:
        """Return a bound on the tokens of any prompt, also at a conversation's last turn."""
        max_tokens = 0
        for entry, first_tokens in zip(self._entries, self._prompt_tokens, strict=True):
            later_turns = entry.turns[1:] if isinstance(entry, ConversationPrompt) else ()
            later_tokens = sum(len(turn.encode()) + max_answer + _TURN_MARKUP_TOKENS for turn in later_turns)
            max_tokens = max(max_tokens, first_tokens + later_tokens)
        return max_tokens + _TURN_MARKUP_TOKENS  # a template may write today's date, whose length changes


def read_prompt_file(
    path: Path,
    chats: ServedChats,
    max_prompt: int,
    seed: int,
    report_progress: Callable[[int, int], None] = lambda done, total: None,
) -> PromptFile:
    """Read a file, leave out what the target cannot answer, and shuffle the rest. Raises UserError."""
    file = read_request_file(path, OPTION)
    usable = UsablePrompts(file, chats, max_prompt, report_progress)
    if usable.are_all_alike:
        raise UserError(f"{OPTION} {path}: all its requests have the same prompt: at least two are needed")
    entries = list(usable.others)
    Random(seed).shuffle(entries)
    # Held-out entries come early, so that the held-out set is soon fixed and a run's figures can be compared.
    held_out = set()
    for number, entry in enumerate(usable.held_out):
        index = min(number * HOLD_OUT_EVERY, len(entries))
        entries.insert(index, entry)
        held_out.add(index)
    summary = f"{len(entries):,} of {file.record_count:,} prompts are used{file.findings.describe_counts()}"
    return PromptFile(
        path,
        entries,
        [usable.prompt_tokens[entry] for entry in entries],
        held_out,
        digest=DIGEST_PREFIX + _digest(entries),
        report=[summary, *file.findings.describe_problems()],
        shared_tokens=usable.shared_tokens / max(1, len(entries)),
        holds_out_requests=usable.holds_out_requests,
    )


def read_as_in_0_8(path: Path, tokenizer: ChatTokenizer, max_prompt: int, seed: int) -> PromptFile:
    """Read a file as releases up to 0.8.0 did, so that their runs resume with the same prompts. Raises UserError."""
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
    summary = (
        f"{len(entries):,} prompts are used; an earlier release began this run, so they are read as plain "
        "conversations, without tools or formats"
    )
    lengths = [prompt_tokens[entry] for entry in entries]
    held_out = set(filter(is_held_out, range(len(entries))))
    return PromptFile(path, entries, lengths, held_out, _digest(entries), [summary])


def _digest(entries: Iterable[Entry]) -> str:
    digest = hashlib.sha256()
    for entry in entries:
        if isinstance(entry, ConversationPrompt):
            digest.update(json.dumps([entry.system, entry.turns]).encode())
        else:
            digest.update(entry.body_json)
    return digest.hexdigest()
