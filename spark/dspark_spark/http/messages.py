"""Chat messages as templates want them: `role` and `content` are strings, the arguments of a call are an object."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from dspark_spark.http.errors import ApiError, bad_request, unsupported_parameter
from dspark_spark.http.schema import Message

PlainMessage = dict[str, Any]

_TEXT_KEYS = {"text": "text", "input_text": "text", "output_text": "text", "refusal": "refusal"}


def plain_messages(messages: Sequence[Message]) -> list[PlainMessage]:
    """Raises ApiError 400 with the path of the offending field."""
    return [_plain(message, f"messages[{index}]") for index, message in enumerate(messages)]


def _plain(message: Message, path: str) -> PlainMessage:
    for name in ("function_call", "audio"):
        if (message.model_extra or {}).get(name):
            raise unsupported_parameter(f"{path}.{name}")
    plain = plain_message(message.role, message.content, f"{path}.content")
    if message.role == "tool":
        plain["tool_call_id"] = present(message.tool_call_id, f"{path}.tool_call_id")
    if message.tool_calls:
        if message.role != "assistant":
            raise bad_request(f"{path}.tool_calls: only assistant messages have calls", f"{path}.tool_calls")
        plain["tool_calls"] = [
            plain_call(call.id, call.function.name, call.function.arguments, f"{path}.tool_calls[{index}].function")
            for index, call in enumerate(message.tool_calls)
        ]
    return plain


def plain_message(role: str, content: object, path: str) -> PlainMessage:
    """`developer` is OpenAI's newer name for `system`; chat templates know only the older one."""
    said_nothing = role in ("assistant", "tool") and content in (None, [])
    return {"role": "system" if role == "developer" else role, "content": "" if said_nothing else _text(content, path)}


def plain_call(call_id: str, name: str, arguments: str | None, path: str) -> dict[str, Any]:
    try:
        values = msgspec.json.decode(arguments or "{}", type=dict)
    except msgspec.DecodeError:
        raise bad_request(f"{path}.arguments: give a whole JSON object in a string", f"{path}.arguments") from None
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": values}}


def present(value: str | None, path: str) -> str:
    """A field that only some kinds of message need."""
    if value is None:
        raise bad_request(f"{path}: missing; give a string", path, "missing_parameter")
    return value


def _text(content: object, path: str) -> str:
    if isinstance(content, str):
        return content
    if isinstance(content, list) and content:
        return "\n".join(_part_text(part, f"{path}[{index}]") for index, part in enumerate(content))
    raise _wrong_content(path)


def _part_text(part: object, path: str) -> str:
    if not isinstance(part, dict):
        raise _wrong_content(path)
    key = _TEXT_KEYS.get(str(part.get("type")))
    if key is None:
        raise unsupported_parameter(f"{path}.type", remedy="only text parts are supported")
    text = part.get(key)
    if not isinstance(text, str):
        raise _wrong_content(f"{path}.{key}")
    return text


def _wrong_content(path: str) -> ApiError:
    return bad_request(f"{path}: give a string or a list of text parts", path)
