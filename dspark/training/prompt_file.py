"""`--prompts FILE`: lines of text, or JSON and JSON Lines with messages as OpenAI or ShareGPT write them.

Only what the system and the user say is read. The target answers every turn itself: a drafter must learn its words.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

from dspark.errors import UserError
from dspark.models.text.tokenizer import ChatTemplateError, ChatTokenizer
from dspark.training.scripts import Messages, Request, Script, is_held_out, message
from dspark_proto.transports.text_file import TextFileError, decode

_ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "model", "bot", "ai"), "assistant"),
    **dict.fromkeys(("tool", "function", "function_call", "observation", "ipython"), "tool"),
}
_CONVERSATION_FIELDS = ("messages", "conversations", "conversation", "prompt", "instruction", "question", "text")
_JSON_FILES = (".json", ".jsonl", ".ndjson")
_OTHER_FILES = (".csv", ".tsv", ".xlsx", ".parquet", ".arrow", ".gz", ".zst", ".zip")
_JSON_START = re.compile(r'\s*(\{\s*"|\[\s*[{\["])')
_SPACE = re.compile(r"\s*")


@dataclass(frozen=True, slots=True)
class Prompt:
    """What one conversation of the file asks."""

    system: str
    turns: tuple[str, ...]
    line: int = field(default=0, compare=False)

    def opening(self) -> Messages:
        return [*([message("system", self.system)] if self.system else []), message("user", self.turns[0])]


class PromptFile:
    """The `Scripts` of a file's prompts. They are shuffled, since files are often sorted by subject.

    `longest` is the maximum number of tokens in a first turn. Raises UserError, which names the file and the line.
    """

    def __init__(self, path: Path, tokenizer: ChatTokenizer, longest: int, seed: int) -> None:
        found = read_prompts(path)
        asking = [prompt for prompt in found if prompt.turns]
        distinct = list(dict.fromkeys(asking))
        long = {prompt: prompt.line for prompt in distinct if _too_long(prompt, tokenizer, longest, path)}
        self._prompts = [prompt for prompt in distinct if prompt not in long]
        left_out = {
            f"longer than {longest} tokens (--max-prompt; first in line {min(long.values(), default=0)})": len(long),
            "without a user's text": len(found) - len(asking),
            "repeated": len(asking) - len(distinct),
        }
        self.summary = f"{len(self._prompts):,} of {len(found):,} prompts are used" + "".join(
            f"; {count:,} {why}" for why, count in left_out.items() if count
        )
        if len(self._prompts) < 2:
            raise UserError(f"--prompts {path}: {self.summary}: at least two are needed, since one is held out")
        Random(seed).shuffle(self._prompts)
        digest = hashlib.sha256()
        for prompt in self._prompts:
            digest.update(json.dumps([prompt.system, prompt.turns]).encode())
        self.digest = digest.hexdigest()
        self.distinct: int | None = len(self._prompts)
        self.origin = f"{len(self._prompts):,} prompts of the file {path.name}"

    def script(self, number: int, random: Random) -> Script:
        again, index = divmod(number, len(self._prompts))
        if again and is_held_out(index):
            return
        prompt = self._prompts[index]
        messages = prompt.opening()[:-1]
        for turn in prompt.turns:
            asked = [*messages, message("user", turn)]
            messages = [*asked, message("assistant", (yield Request(asked)))]


def _too_long(prompt: Prompt, tokenizer: ChatTokenizer, longest: int, path: Path) -> bool:
    if len(prompt.system) + len(prompt.turns[0]) > longest * tokenizer.max_token_bytes:
        return True
    try:
        return len(tokenizer.encode_chat(prompt.opening())) > longest
    except ChatTemplateError as error:
        raise UserError(f"--prompts {path}: line {prompt.line}: the chat template refuses it: {error}") from None


def read_prompts(path: Path) -> list[Prompt]:
    """Every conversation of the file, in order. Raises UserError."""
    if path.suffix.lower() in _OTHER_FILES:
        raise UserError(f"--prompts {path}: {path.suffix} is not read: save it as lines of text, JSON or JSON Lines")
    try:
        text = _plain_line_ends(decode(path.read_bytes(), path))
    except OSError as error:
        raise UserError(f"--prompts {path}: {error.strerror}") from None
    except TextFileError as error:
        raise UserError(f"--prompts {error}") from None
    if path.suffix.lower() not in _JSON_FILES and not _JSON_START.match(text):
        return [Prompt("", (line.strip(),), n) for n, line in enumerate(text.split("\n"), 1) if line.strip()]
    prompts = []
    line = 1
    counted = 0
    try:
        for start, record in _records(text):
            line += text.count("\n", counted, start)
            counted = start
            prompts.append(_prompt(record, line))
    except json.JSONDecodeError as error:
        raise UserError(f"--prompts {path}: line {error.lineno}: no valid JSON: {error.msg}") from None
    except ValueError as error:
        raise UserError(f"--prompts {path}: line {line}: {error}") from None
    return prompts


def _plain_line_ends(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _records(text: str) -> Iterator[tuple[int, Any]]:
    """Where each conversation starts, and its value. Lists are walked here, because `json` tells no positions."""
    at = _skip(text, 0)
    while at < len(text):
        if text[at] == "[" and not _is_message(_value(text, first := _skip(text, at + 1), or_end=True)[0]):
            at = first
            while not text.startswith("]", at):
                record, after = _value(text, at)
                yield at, record
                if not text.startswith((",", "]"), after):
                    raise json.JSONDecodeError("Expecting ',' or ']'", text, after)
                at = _skip(text, after + 1 if text[after] == "," else after)
            at = _skip(text, at + 1)
        else:
            record, after = _value(text, at)
            yield at, record
            at = after


def _skip(text: str, at: int) -> int:
    space = _SPACE.match(text, at)
    return space.end() if space else at


def _value(text: str, at: int, *, or_end: bool = False) -> tuple[Any, int]:
    """The value at `at`, and where the next thing starts."""
    if or_end and text.startswith("]", at):
        return None, at
    try:
        value, end = json.JSONDecoder().raw_decode(text, at)
    except RecursionError:
        raise json.JSONDecodeError("Nested too deeply", text, at) from None
    except json.JSONDecodeError as error:
        # A line of JSON Lines that was cut shows only at the start of the next one.
        stop = text.find("\n", at)
        cut = stop - at > 1 and error.pos == _skip(text, stop) and text[error.pos - 1] == "\n"
        raise json.JSONDecodeError(error.msg, text, at if cut else error.pos) from None
    return value, _skip(text, end)


def _is_message(value: Any) -> bool:
    return isinstance(value, dict) and ("role" in value or "from" in value)


def _conversation(record: Any) -> tuple[str, list[Any]]:
    """Return a record's top-level system prompt and its list of messages. Raises ValueError."""
    system = ""
    messages = record
    if isinstance(record, dict):
        name = next((name for name in _CONVERSATION_FIELDS if record.get(name) is not None), None)
        if name is None:
            if null_fields := [name for name in _CONVERSATION_FIELDS if name in record]:
                raise ValueError(f'"{null_fields[0]}" is null: fill it in, or delete this record')
            raise ValueError(f'it has the fields {list(record)[:8]}: give "messages", "conversations" or "prompt"')
        system = _text(record.get("system"))
        messages = record[name]
        if name == "instruction":
            messages = f"{_text(messages)}\n\n{_text(record.get('input'))}"
    if isinstance(messages, str):
        messages = [message("user", messages)]
    if not isinstance(messages, list):
        raise ValueError(f"{json.dumps(messages)[:40]} is no conversation: give a text or a list of messages")
    return system, messages


def _prompt(record: Any, line: int) -> Prompt:
    """Extract the system prompt and the user's turns from one record. Raises ValueError."""
    system, messages = _conversation(record)
    turns: list[str] = []
    answered = True
    for item in messages:
        role = _role(item)
        if role == "tool":
            break  # what follows rests on a call that the target has not made
        if role == "assistant":
            answered = True
            continue
        if "content" not in item and "value" not in item:
            raise ValueError(f'a message of the {role} has no "content" or "value"')
        content = _text(item.get("content", item.get("value")))
        if role == "system":
            system = f"{system}\n\n{content}".strip()
        elif content:
            turns.append(content if answered else f"{turns.pop()}\n\n{content}")
            answered = False
    return Prompt(system, tuple(turns), line)


def _role(item: Any) -> str:
    if not _is_message(item):
        raise ValueError(f'{json.dumps(item)[:40]} is no message: give "role" and "content", or "from" and "value"')
    name = item.get("role", item.get("from"))
    if (role := _ROLES.get(str(name).strip().lower())) is None:
        raise ValueError(f"the role {str(name)[:40]!r} is unknown: use system, user or assistant")
    return role


def _text(content: Any) -> str:
    """Return a message's content as plain text. If it has parts, join those that are text."""
    if isinstance(content, list):
        parts = (part.get("text") if isinstance(part, dict) else part for part in content)
        content = "\n".join(part for part in parts if isinstance(part, str))
    if not isinstance(content, str | None):
        raise ValueError(f"{json.dumps(content)[:40]} is no text: put it in quotes")
    # Exports of chats hold halves of surrogate pairs, which no tokenizer takes.
    return _plain_line_ends(content or "").encode(errors="replace").decode().strip()
