"""Reads a logged request to the Chat Completions, Responses or Anthropic Messages API, with the server's own parser.

Users train and benchmark a drafter on logs of their real traffic. A *record* is one JSON object of such a file.

Where a log does not say to which route a body was sent, its fields decide. What changes no answer, such as the model's
name or the user's id, is dropped. Two requests that ask the same are therefore equal.

Many logs append the answer to its request, so what the assistant says at the end is dropped. It is kept only where the
server is known to continue it: with `continue_final_message`, or where the log names Anthropic's API.
"""

import hashlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from dspark.training.conversations import CONVERSATION_FIELDS
from dspark_spark.chat.conversation import Conversation, chat_conversation
from dspark_spark.http import refusals
from dspark_spark.http.anthropic.request import MessageRequest
from dspark_spark.http.body import validate_fields
from dspark_spark.http.responses.request import ResponseRequest
from dspark_spark.http.unpacking import json_object
from dspark_spark.requests.errors import clip
from dspark_spark.requests.generation_fields import GenerationFields
from dspark_spark.requests.schema import ChatRequest

CHAT = "/v1/chat/completions"
RESPONSES = "/v1/responses"
MESSAGES = "/v1/messages"

_KNOWN_FIELDS = {
    CHAT: {*ChatRequest.model_fields, *refusals.UNSUPPORTED_FEATURES[ChatRequest]},
    RESPONSES: {*ResponseRequest.model_fields, *refusals.UNSUPPORTED_FEATURES[ResponseRequest]},
    MESSAGES: {*MessageRequest.model_fields, *refusals.UNSUPPORTED_FEATURES[MessageRequest]},
}
_DATA_SET_FIELDS = {
    *("messages", "system", "documents", "metadata", "user", "seed"),
    *("reasoning", "thinking", "prediction", "priority"),
}
"""The fields of the APIs that data sets have too, and that therefore do not show a record to be a request."""
_REQUEST_FIELDS = {*ChatRequest.model_fields, *MessageRequest.model_fields} - _DATA_SET_FIELDS
_DROPPED_FIELDS = {
    *("model", "stream", "stream_options", "n", "best_of", "priority", "cache_salt", "dspark_speculate"),
    *("user", "metadata", "store", "service_tier", "safety_identifier", "prompt_cache_key"),
}
_SAMPLING_FIELDS = {
    *("temperature", "top_p", "top_k", "min_p", "seed"),
    *("max_tokens", "max_completion_tokens", "max_output_tokens"),
}
_TEXT_FIELDS = ("messages", "input", "system", "instructions")
_WRAPPER_FIELDS = ("body", "params", "request")
"""The fields under which the batch files of OpenAI and Anthropic, and the logs of proxies, have the request's body."""
_ROUTE_FIELDS = ("url", "path", "endpoint", "route", "uri")
_API_ROUTE = re.compile(r"^/|/v\d+/")
_VERSIONED_ROUTE = re.compile(r"(^| )/v\d+/")
_TOKEN_ID_FIELDS = ("logit_bias", "stop_token_ids", "allowed_token_ids")
_OTHER_API_FIELDS = ("encoding_format", "dimensions", "input_type", "voice", "speed")
"""The fields of embedding and speech requests, which have an `input` as Responses API requests do."""
_OTHER_API_MODEL = re.compile(r"embed(?!ded)|moderation|\btts\b", re.IGNORECASE)
_ANTHROPIC_FIELDS = ("system", "stop_sequences", "output_config", "output_format")
_ANTHROPIC_BLOCKS = ("tool_use", "tool_result")
_UNLIMITED_TOKENS = 2**30


@dataclass(frozen=True, slots=True)
class ApiRequest:
    """A request to the route `path`. Its body is kept as JSON, which takes far less memory than its objects."""

    path: str
    body_json: bytes
    line: int = field(default=0, compare=False)

    @staticmethod
    def of_messages(messages: Sequence[Mapping[str, str]], line: int = 0) -> ApiRequest:
        """Return a Chat Completions request with only these messages. `line` is its line in the user's file."""
        return ApiRequest(CHAT, _encode({"messages": messages}), line)

    def body(self) -> dict[str, Any]:
        """Return the body as the server decodes it. Raises ApiError."""
        return json_object(self.body_json)

    def without_token_ids(self) -> ApiRequest:
        """Return the request without the fields that name tokens by their ids."""
        body = {name: value for name, value in self.body().items() if name not in _TOKEN_ID_FIELDS}
        return ApiRequest(self.path, _encode(body), self.line)

    def question_digest(self) -> bytes:
        """Return a digest of what is asked, however its answer is sampled and however long it may be."""
        question_fields = {name: value for name, value in self.body().items() if name not in _SAMPLING_FIELDS}
        return hashlib.sha256(json.dumps([self.path, question_fields], sort_keys=True).encode()).digest()

    def options_digest(self) -> bytes:
        """Return a digest of the tools, the format and the other options that can constrain the answer."""
        ignored_fields = {*_SAMPLING_FIELDS, *_TEXT_FIELDS}
        options = {name: value for name, value in self.body().items() if name not in ignored_fields}
        return hashlib.sha256(json.dumps([self.path, options], sort_keys=True).encode()).digest()

    def parse(self) -> tuple[GenerationFields, Conversation]:
        """Read the request as a server for text does. Raises ApiError."""
        body = self.body()
        if self.path == RESPONSES:
            response = validate_fields(ResponseRequest, refusals.check_unsupported_fields(body, refusals.RESPONSE))
            response.check_combinations()
            return response, response.as_conversation()
        if self.path == MESSAGES:
            message = validate_fields(MessageRequest, refusals.check_unsupported_fields(body, refusals.MESSAGES))
            message.check_combinations()
            return message, message.as_conversation(parses_reasoning=True)
        chat = validate_fields(ChatRequest, refusals.check_unsupported_fields(body, refusals.CHAT))
        chat.check_combinations()
        return chat, chat_conversation(chat, chat.messages)


def find_request(record: Any, line: int) -> ApiRequest | None:
    """Return the request in a record, or None if the record looks like a data set's conversation. Raises ValueError."""
    if not isinstance(record, dict):
        return None
    wrapper_field = next((name for name in _WRAPPER_FIELDS if isinstance(record.get(name), dict)), None)
    if wrapper_field and not any(record.get(name) for name in (*CONVERSATION_FIELDS, "input")):
        body = record[wrapper_field]
    elif _is_request(record):
        body = record
    else:
        if any(_VERSIONED_ROUTE.search(str(record.get(name))) for name in _ROUTE_FIELDS):
            _stated_path(record, record)  # this raises if the route is no chat API's
        return None

    stated_path = _stated_path(record, body)
    path = stated_path or _guess_path(body)
    kept_fields = {
        name: value for name, value in body.items() if name in _KNOWN_FIELDS[path] and name not in _DROPPED_FIELDS
    }
    history_field = "input" if path == RESPONSES else "messages"
    if isinstance(history := kept_fields.get(history_field), list):
        asks_to_continue = path != RESPONSES and body.get("continue_final_message")
        continues_answer = asks_to_continue or (stated_path == MESSAGES and not _ends_with_call(history))
        kept_fields[history_field] = history if continues_answer else _without_logged_answer(history)
        if path == CHAT and body.get("system"):
            kept_fields["messages"] = [{"role": "system", "content": body["system"]}, *kept_fields["messages"]]
    if path == MESSAGES:
        kept_fields.setdefault("max_tokens", _UNLIMITED_TOKENS)
    return ApiRequest(path, _encode(kept_fields), line)


def _encode(body: Mapping[str, Any]) -> bytes:
    # Halves of surrogate pairs are left for the server's decoder to replace.
    return json.dumps(body, ensure_ascii=False).encode(errors="surrogatepass")


def _is_request(record: Mapping[str, Any]) -> bool:
    if record.get("messages") is None:
        # The Responses API has options under `text`, where a data set has a prompt.
        has_prompt = any(isinstance(record.get(name), str | list) for name in CONVERSATION_FIELDS)
        return record.get("input") is not None and not has_prompt
    if any(record.get(name) is not None for name in _REQUEST_FIELDS):
        return True
    return _has_openai_tools(record) or _has_anthropic_tools(record)


def _stated_path(record: Mapping[str, Any], body: Mapping[str, Any]) -> str | None:
    """Return the route that the log names, or None. Raises ValueError if the route belongs to no chat API."""
    urls = [record[name] for name in _ROUTE_FIELDS if isinstance(record.get(name), str)]
    routes = [route for url in urls if (route := url.partition("?")[0].rstrip("/"))]
    for path in _KNOWN_FIELDS:
        if any(route.endswith(path.removeprefix("/v1")) for route in routes):
            return path
    has_messages = body.get("messages") is not None
    # Beside messages, a URL may also say where a data set has found them.
    if other_routes := [route for route in routes if _API_ROUTE.search(route) or not has_messages]:
        raise ValueError(f"it is a request to {clip(other_routes[0])}: only {', '.join(_KNOWN_FIELDS)} are read")
    is_anthropic_batch = "custom_id" in record and body is record.get("params")
    return MESSAGES if is_anthropic_batch and has_messages and not _has_openai_tools(body) else None


def _guess_path(body: Mapping[str, Any]) -> str:
    """Return the route that the body's fields suggest. Raises ValueError if that is no chat API's."""
    if body.get("messages") is None and "input" in body:
        signs = [f'the field "{name}"' for name in _OTHER_API_FIELDS if body.get(name) is not None]
        if isinstance(model := body.get("model"), str) and _OTHER_API_MODEL.search(model):
            signs.append(f"the model {clip(model)}")
        if signs:
            raise ValueError(f'{signs[0]} shows that it is no chat request: if it is one, add "url": "{RESPONSES}"')
        return RESPONSES
    if _has_openai_tools(body):
        return CHAT
    is_anthropic = _has_anthropic_tools(body) or any(body.get(name) for name in _ANTHROPIC_FIELDS)
    return MESSAGES if is_anthropic else CHAT


def _has_openai_tools(body: Mapping[str, Any]) -> bool:
    has_calls = any(message.get("tool_calls") for message in _dicts_in(body.get("messages")))
    return has_calls or any("function" in tool for tool in _dicts_in(body.get("tools")))


def _has_anthropic_tools(body: Mapping[str, Any]) -> bool:
    blocks = (block for message in _dicts_in(body.get("messages")) for block in _dicts_in(message.get("content")))
    has_calls = any(block.get("type") in _ANTHROPIC_BLOCKS for block in blocks)
    return has_calls or any("input_schema" in tool for tool in _dicts_in(body.get("tools")))


def _dicts_in(items: object) -> Iterator[dict[str, Any]]:
    """Yield the objects of a list. Nothing has been validated yet, so `items` may be anything."""
    return (item for item in (items if isinstance(items, list) else ()) if isinstance(item, dict))


def _ends_with_call(messages: list[Any]) -> bool:
    blocks = (block for message in _dicts_in(messages[-1:]) for block in _dicts_in(message.get("content")))
    return any(block.get("type") == "tool_use" for block in blocks)


def _without_logged_answer(history: list[Any]) -> list[Any]:
    end = len(history)
    while end and _is_from_assistant(history[end - 1]):
        end -= 1
    return history[:end]


def _is_from_assistant(item: Any) -> bool:
    if not isinstance(item, dict):
        return False
    # In the Responses API, reasoning and calls are items without a role.
    kind = str(item.get("type"))
    return item.get("role") == "assistant" or kind in ("reasoning", "thinking") or kind.endswith("_call")
