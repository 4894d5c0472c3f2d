"""Reads the prompts for drafter training from a data set: OpenAI or ShareGPT messages, or records with a prompt.

Only what the system and the user say is read. The target answers every turn itself: a drafter must learn the
target's answers, not the data set's.
"""

import json
from dataclasses import dataclass, field
from typing import Any

from dspark.training.json_records import is_message

type Messages = list[dict[str, str]]

_ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "model", "bot", "ai"), "assistant"),
    **dict.fromkeys(("tool", "function", "function_call", "observation", "ipython"), "tool"),
}
CONVERSATION_FIELDS = (
    "messages",
    "conversations",
    "conversation",
    "prompt",
    "instruction",
    "question",
    "text",
    "turns",
)


@dataclass(frozen=True, slots=True)
class ConversationPrompt:
    """What one conversation of a file asks. With `is_cut`, the turns after a tool message are left out."""

    system: str
    turns: tuple[str, ...]
    line: int = field(default=0, compare=False)
    is_cut: bool = field(default=False, compare=False)

    def opening(self) -> Messages:
        """Return the messages before the first answer: any system prompt, and the user's first turn."""
        return [*([message("system", self.system)] if self.system else []), message("user", self.turns[0])]


def message(role: str, content: str) -> dict[str, str]:
    return {"role": role, "content": content}


def plain_line_ends(text: str) -> str:
    """Convert CRLF and CR line ends to LF."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _find_messages(record: Any) -> tuple[str, list[Any]]:
    """Return a record's top-level system prompt and its list of messages. Raises ValueError."""
    system = ""
    messages = record
    if isinstance(record, dict):
        name = next((name for name in CONVERSATION_FIELDS if record.get(name) is not None), None)
        if name is None:
            if null_fields := [name for name in CONVERSATION_FIELDS if name in record]:
                raise ValueError(f'"{null_fields[0]}" is null: fill it in, or delete this record')
            raise ValueError(f'it has the fields {list(record)[:8]}: give "messages", "input" or "prompt"')
        system = _content_as_text(record.get("system"))
        messages = record[name]
        if name == "instruction":
            messages = f"{_content_as_text(messages)}\n\n{_content_as_text(record.get('input'))}"
        elif name == "turns" and isinstance(messages, list):
            messages = [turn_message for turn in messages for turn_message in _expand_turn(turn)]
    if isinstance(messages, str):
        messages = [message("user", messages)]
    if not isinstance(messages, list):
        raise ValueError(f"{json.dumps(messages)[:40]} is no conversation: give a text or a list of messages")
    return system, messages


def _expand_turn(turn: Any) -> list[Any]:
    """Turn an item of `turns`, DeepSpec's list of user texts, into a user message and an empty answer."""
    return [message("user", turn), message("assistant", "")] if isinstance(turn, str) else [turn]


def read_conversation(record: Any, line: int) -> ConversationPrompt:
    """Extract the system prompt and the user's turns from one record. Raises ValueError."""
    system, messages = _find_messages(record)
    turns: list[str] = []
    is_answered = True
    for item in messages:
        role = _read_role(item)
        if role == "tool":
            # The rest follows a call that the target never made.
            return ConversationPrompt(system, tuple(turns), line, is_cut=True)
        if role == "assistant":
            is_answered = True
            continue
        if "content" not in item and "value" not in item:
            raise ValueError(f'a message of the {role} has no "content" or "value"')
        content = _content_as_text(item.get("content", item.get("value")))
        if role == "system":
            system = f"{system}\n\n{content}".strip()
        elif content:
            turns.append(content if is_answered else f"{turns.pop()}\n\n{content}")  # consecutive messages are one turn
            is_answered = False
    return ConversationPrompt(system, tuple(turns), line)


def _read_role(item: Any) -> str:
    if not is_message(item):
        raise ValueError(f'{json.dumps(item)[:40]} is no message: give "role" and "content", or "from" and "value"')
    name = item.get("role", item.get("from"))
    if (role := _ROLES.get(str(name).strip().lower())) is None:
        raise ValueError(f"the role {str(name)[:40]!r} is unknown: use system, user or assistant")
    return role


def _content_as_text(content: Any) -> str:
    """Return a message's content as plain text. If it has parts, join the text parts."""
    if isinstance(content, list):
        parts = (part.get("text") if isinstance(part, dict) else part for part in content)
        content = "\n".join(part for part in parts if isinstance(part, str))
    if not isinstance(content, str | None):
        raise ValueError(f"{json.dumps(content)[:40]} is no text: put it in quotes")
    # Exports of chats hold halves of surrogate pairs, which no tokenizer takes.
    return plain_line_ends(content or "").encode(errors="replace").decode().strip()
