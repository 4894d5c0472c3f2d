"""Normalizes chat messages for templates: `role` and `content` become strings, and tool call arguments an object.

Clients resend the history in every turn, so rejecting it would end the conversation. Whatever a model, a tool or
another server may have put there is therefore accepted, and rendered as well as possible.
"""

from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import suppress
from itertools import count, groupby
from typing import Any

from pydantic_core import from_json

from dspark.models.text.inline_reasoning import join_answers
from dspark_spark.chat.image_parts import join_parts
from dspark_spark.chat.media import MediaReader, find_new_messages, newest_index
from dspark_spark.chat.speakers import write_speakers
from dspark_spark.chat.tools.selection import CUSTOM_INPUT
from dspark_spark.requests import preparation
from dspark_spark.requests.chat_fields import EarlierCall, Message
from dspark_spark.requests.errors import ApiError, bad_request, unsupported_parameter
from dspark_spark.requests.field_types import as_text
from dspark_spark.requests.json_size import charge_embedded_json
from dspark_spark.requests.surrogates import replace_lone_surrogates

PlainMessage = dict[str, Any]

REASONING_KEY = "reasoning_content"
"""The key under which templates look for the reasoning of an earlier answer."""

_REASONING_PARTS = ("thinking", "reasoning", "redacted_thinking")
_TEXT_KEYS = {
    "text": "text",
    "input_text": "text",
    "output_text": "text",
    "reasoning_text": "text",
    "refusal": "refusal",
}


def plain_messages(messages: Sequence[Message], media: MediaReader, *, continues: bool = False) -> list[PlainMessage]:
    """Normalize `messages`. Raises ApiError 400.

    `media` reads their parts that are not text. `continues` says that the answer continues the last message.
    """
    roles = [message.role for message in messages]
    newest = newest_index(roles)
    new_indices = find_new_messages(roles, continues=continues)
    normalized = []
    for index, message in enumerate(messages):
        reader = media.for_message(is_new=index in new_indices and message.role != "tool")
        normalized.append(_normalize_message(message, f"messages[{index}]", reader, is_strict=index >= newest))
    return write_speakers(normalized, [message.name for message in messages])


def _normalize_message(message: Message, path: str, media: MediaReader, is_strict: bool) -> PlainMessage:
    extra_fields = message.model_extra or {}
    if extra_fields.get("function_call"):
        raise unsupported_parameter(f"{path}.function_call")
    attachments = media.read_attachments(message, path, message.role)
    if message.role == "tool":
        normalized = plain_result(message.tool_call_id, message.content, f"{path}.content", media)
    else:
        content = message.refusal if message.content is None else message.content
        is_strict = is_strict and not attachments
        normalized = plain_message(message.role, content, f"{path}.content", media, is_strict=is_strict)
    normalized["content"] = attachments + normalized["content"]
    if message.tool_calls:
        if message.role != "assistant":
            raise bad_request(f"{path}.tool_calls: only assistant messages have calls", f"{path}.tool_calls")
        normalized["tool_calls"] = [
            _normalize_call(call, f"{path}.tool_calls[{i}]") for i, call in enumerate(message.tool_calls)
        ]
    # Clients may send the same reasoning under several field names, so duplicates are removed.
    reasoning_texts = dict.fromkeys([message.reasoning, message.reasoning_content, normalized.get(REASONING_KEY)])
    if reasoning := join_lines(reasoning_texts):
        normalized[REASONING_KEY] = reasoning
    return normalized


def merge_adjacent(messages: Iterable[PlainMessage], roles: Container[str]) -> list[PlainMessage]:
    """Merge adjacent messages of the same role, if it is among `roles`, with their content, reasoning and calls."""
    turns: list[PlainMessage] = []
    for role, group in groupby(messages, lambda message: message["role"]):
        run = list(group)
        if role not in roles:
            turns += run
            continue
        texts = [message["content"] for message in run]
        content = join_answers(texts) if role == "assistant" else join_lines(texts)
        turn: PlainMessage = {"role": role, "content": content}
        if calls := [call for message in run for call in message.get("tool_calls", ())]:
            turn["tool_calls"] = calls
        if reasoning := join_lines(message.get(REASONING_KEY) for message in run):
            turn[REASONING_KEY] = reasoning
        turns.append(turn)
    return turns


def join_lines(texts: Iterable[str | None]) -> str:
    return "\n".join(filter(None, texts))


def _normalize_call(call: EarlierCall, path: str) -> dict[str, Any]:
    if call.type == "custom":
        custom = require_field(call.custom, f"{path}.custom", "an object with name and input")
        return plain_call(call.id, custom.name, {CUSTOM_INPUT: custom.input or ""})
    function = require_field(call.function, f"{path}.function", "an object with name and arguments")
    return plain_call(call.id, function.name, parse_arguments(function.arguments))


def plain_message(role: str, content: object, path: str, media: MediaReader, *, is_strict: bool) -> PlainMessage:
    """Build a normalized message. The role `developer` becomes `system`, the older name that chat templates know.

    `is_strict` refuses content that is missing, and parts that are malformed. That is for the newest message only.
    """
    may_have_reasoning = role == "assistant"
    if (
        may_have_reasoning
        and isinstance(content, list)
        and (reasoning_parts := list(filter(_is_reasoning_part, content)))
    ):
        texts = (part.get(key) for part in reasoning_parts for key in ("thinking", "reasoning", "text"))
        contents = (
            _part_text(part, f"{path}[{i}]", role, media, is_strict)
            for i, part in enumerate(content)
            if not _is_reasoning_part(part)
        )
        reasoning = "\n".join(text for text in texts if isinstance(text, str))
        return {"role": role, "content": "\n".join(contents)} | ({REASONING_KEY: reasoning} if reasoning else {})
    is_empty = (role == "assistant" or not is_strict) and content in (None, [])
    text = "" if is_empty else _content_text(content, path, role, media, is_strict)
    return {"role": "system" if role == "developer" else role, "content": text}


def plain_result(call_id: str | None, content: object, path: str, media: MediaReader) -> PlainMessage:
    """Build a normalized tool result. Content that is neither text nor a list of parts is rendered as JSON.

    The user does not control what a tool returns, so no part is refused, as in the history.
    """
    if isinstance(content, list) and (not content or any(map(_is_part, content))):
        content = _content_text(content or "", path, "tool", media.for_message(is_new=False), is_strict=False)
    return {"role": "tool", "content": as_text(content) or "", "tool_call_id": call_id or ""}


def only_text(content: object, path: str) -> str:
    """Return the text of a string or a list of text parts. Raises ApiError 400 for anything else."""
    media = MediaReader(image_refusal="this field holds only text", is_new=True)
    return _content_text(content, path, "user", media, is_strict=True)


def _is_part(part: object) -> bool:
    return isinstance(part, dict) and "type" in part


def _is_reasoning_part(part: object) -> bool:
    return isinstance(part, dict) and part.get("type") in _REASONING_PARTS


def plain_call(call_id: str | None, name: str | None, arguments: dict[str, Any]) -> dict[str, Any]:
    """Build a normalized tool call. A missing name becomes "unknown", because some templates require one."""
    return {"id": call_id or "", "type": "function", "function": {"name": name or "unknown", "arguments": arguments}}


def parse_arguments(text: str | None) -> dict[str, Any]:
    """Parse the arguments of an earlier tool call. This accepts any text, since clients resend the call in every turn.

    Truncated JSON is parsed as far as it goes. Any other text that is not an object is kept as a string.
    """
    with suppress(ValueError):
        json_bytes = replace_lone_surrogates((text or "").strip().encode() or b"{}")
        charge_embedded_json(json_bytes)
        values = from_json(json_bytes, allow_inf_nan=False, allow_partial="trailing-strings")
        if isinstance(values, dict):
            return values
    return {"arguments": text}


def custom_input(arguments: str) -> str:
    """Return the input text from the JSON arguments of a custom tool's call."""
    return str(parse_arguments(arguments).get(CUSTOM_INPUT, ""))


def require_field[Value](value: Value | None, path: str, allowed: str = "a string") -> Value:
    """Return `value`, or raise ApiError 400 if it is missing. Only some kinds of message or tool need such a field."""
    if value is None:
        raise bad_request(f"{path}: missing; give {allowed}", path, "missing_parameter")
    return value


def _content_text(content: object, path: str, role: str, media: MediaReader, is_strict: bool) -> str:
    if isinstance(content, str):
        return content
    if isinstance(content, list) and content:
        return join_parts(_part_text(part, f"{path}[{i}]", role, media, is_strict) for i, part in enumerate(content))
    raise _wrong_content(path)


def _part_text(part: object, path: str, role: str, media: MediaReader, is_strict: bool) -> str:
    preparation.count_parts()
    if role == "user" and isinstance(part, dict) and "image_url" in part:
        part = {"type": "image_url", **part}  # vLLM lets an image part leave out its type
    if not is_strict and not _is_part(part):
        return as_text(part) or ""
    if not isinstance(part, dict):
        raise _wrong_content(path)
    key = _TEXT_KEYS.get(str(part.get("type")))
    if key is None:
        return media.read(part, path, role)
    text = part.get(key)
    if not isinstance(text, str):
        raise _wrong_content(f"{path}.{key}")
    return text


def _wrong_content(path: str) -> ApiError:
    return bad_request(f"{path}: give a string or a list of content parts", path)


def with_call_ids(messages: list[PlainMessage], new_id: Callable[[PlainMessage, int], str]) -> list[PlainMessage]:
    """Replace the ids in calls and their results. `new_id` gets a call and its number in the conversation."""
    rewritten = []
    numbers = count()
    # An old id maps to a list, since some clients repeat an id, in later turns or even within one turn.
    new_ids_by_old: dict[str, list[str]] = {}
    for message in messages:
        changes: PlainMessage = {}
        if "tool_calls" in message:
            new_ids_by_old |= {call["id"]: [] for call in message["tool_calls"]}
            changes["tool_calls"] = [call | {"id": new_id(call, next(numbers))} for call in message["tool_calls"]]
            for old, new in zip(message["tool_calls"], changes["tool_calls"], strict=True):
                new_ids_by_old[old["id"]].append(new["id"])
        elif ids := new_ids_by_old.get(message.get("tool_call_id", "")):
            changes["tool_call_id"] = ids.pop(0) if len(ids) > 1 else ids[0]
        rewritten.append(message | changes)
    return rewritten
