"""Reads from a request what the scheduler needs: its size, its priority and its conversation.

The result is the request's *ticket*. The scheduler sends all turns of a conversation to the same replica, which has
their prefix cached.

The APIs carry no conversation id. So a conversation is recognised by what every turn repeats: the API key, and the text
of the user's messages before the first answer. Confusing two conversations can cost a cache miss, and nothing else.

Nothing is validated here. A field of the wrong type is ignored, and the replica refuses it.
"""

import hashlib
from collections.abc import Iterator, Mapping

from starlette.datastructures import Headers

from dspark.app.router.scheduler import RoutingTicket
from dspark_spark.http.rerank.request import DOCUMENT_FIELDS, QUERY_FIELDS

SESSION_HEADER = "x-session-id"
_BYTES_PER_TOKEN = 4
_MAX_OPENING_ITEMS = 16
"""The number of a request's messages that are read, and of the content parts of each."""


def read_ticket(headers: Headers, fields: Mapping[str, object], body_bytes: int, model_name: str = "") -> RoutingTicket:
    """Return the ticket of a request that runs the model, and whose JSON has these `fields`.

    `model_name` keeps apart the conversations of a router's several models.
    """
    if session := headers.get(SESSION_HEADER):
        opening_texts = [session]
        is_later_turn = True
    else:
        opening_texts, is_later_turn = _read_opening(fields.get("messages") or fields.get("input"))
    api_keys = [headers.get("authorization", ""), headers.get("x-api-key", "")]
    text = model_name + "\0".join([*api_keys, *opening_texts])
    digest = hashlib.blake2b(text.encode(errors="replace"), digest_size=8).digest()
    return RoutingTicket(
        sequences=_count_sequences(fields),
        priority=_read_integer(fields.get("priority")),
        conversation=int.from_bytes(digest) if opening_texts else None,
        is_later_turn=is_later_turn,
        prompt_tokens=body_bytes // _BYTES_PER_TOKEN,
    )


def _count_sequences(fields: Mapping[str, object]) -> int:
    scored_texts = fields.get("questions")
    if any(name in fields for name in ("query", *QUERY_FIELDS)):
        scored_texts = next(filter(None, map(fields.get, ("texts", *DOCUMENT_FIELDS))), None)
    if isinstance(scored_texts, list | dict):  # reranking and decisions run a prompt for each
        return max(1, len(scored_texts))
    prompt = fields.get("prompt")
    prompt_count = len(prompt) if isinstance(prompt, list) and prompt and isinstance(prompt[0], str | list) else 1
    return prompt_count * max(1, _read_integer(fields.get("n")))


def _read_integer(value: object) -> int:
    """Return the value of a field, or 0 if it is no number. Replicas take 2.0 as 2."""
    return int(value) if isinstance(value, int | float) else 0


def _read_opening(messages: object) -> tuple[list[str], bool]:
    """Return the user's texts before the first answer, and whether there is an answer."""
    if isinstance(messages, str):  # the Responses API takes a first turn as a bare string
        return [messages], False
    texts: list[str] = []
    for message in _list_objects(messages):
        role_or_type = message.get("role") or message.get("type")  # Responses API items may have no role
        is_tool_call = isinstance(role_or_type, str) and role_or_type.endswith("_call")
        if role_or_type == "user":
            texts += _read_texts(message.get("content"))
        elif role_or_type in ("assistant", "reasoning") or is_tool_call:
            return texts, True
    return texts, False


def _read_texts(content: object) -> list[str]:
    """Return only the text of a message, since clients move markers such as `cache_control` from turn to turn."""
    if isinstance(content, str):
        return [content]
    return [text for part in _list_objects(content) if isinstance(text := part.get("text"), str)]


def _list_objects(value: object) -> Iterator[dict[str, object]]:
    if isinstance(value, list):
        yield from (item for item in value[:_MAX_OPENING_ITEMS] if isinstance(item, dict))
