"""Builds the first state of a /v1/responses answer, which echoes the request's settings.

Open Responses, the vendor-neutral specification of that API, requires many keys in a response that a request may leave
out. Those get their defaults here.
"""

from typing import Any

from dspark_spark.engine.api import SamplingParams
from dspark_spark.http.reply import ReplyHead
from dspark_spark.http.responses.objects import ResponseObject
from dspark_spark.http.responses.request import ResponseRequest

_DEFAULTS_BY_TYPE: dict[str, dict[str, Any]] = {
    "function": {"description": None, "parameters": None, "strict": False},
    "allowed_tools": {"mode": "auto"},
    "json_schema": {"name": "response", "description": None, "schema": None, "strict": False},
}
_STANDARD_EFFORTS = ("none", "low", "medium", "high", "xhigh")
_NEAREST_EFFORTS = {"minimal": "low", "max": "xhigh"}


def begin_response(head: ReplyHead, fields: ResponseRequest, params: SamplingParams) -> ResponseObject:
    """Build a response that has the request's settings, and no output yet."""
    request_settings = fields.model_dump(include={"text", "tools", "tool_choice"}, by_alias=True, exclude_none=True)
    text = request_settings.get("text", {})
    return ResponseObject(
        id=head.id,
        created_at=head.created,
        model=head.model,
        instructions=fields.instructions,
        max_output_tokens=fields.requested_max_tokens(),
        temperature=params.temperature,
        top_p=params.top_p,
        presence_penalty=params.presence_penalty,
        frequency_penalty=params.frequency_penalty,
        top_logprobs=fields.top_logprobs or 0,
        reasoning={"effort": _standard_effort(fields.reasoning.effort), "summary": None} if fields.reasoning else None,
        text=text | {"format": _with_defaults(text.get("format", {"type": "text"}))},
        tools=[_with_defaults(tool) for tool in request_settings.get("tools", [])],
        tool_choice=_tool_choice(request_settings.get("tool_choice", {"type": "auto"})),
        parallel_tool_calls=fields.parallel_tool_calls is not False,
        metadata=fields.metadata or {},
        safety_identifier=_string_or_none(fields.safety_identifier),
        prompt_cache_key=_string_or_none(fields.prompt_cache_key),
        truncation=fields.truncation or "disabled",
    )


def _standard_effort(effort: str | None) -> str | None:
    """Return the nearest effort that Open Responses has, or None if there is none. A request may name any."""
    return effort if effort in _STANDARD_EFFORTS else _NEAREST_EFFORTS.get(effort or "")


def _with_defaults(setting: dict[str, Any]) -> dict[str, Any]:
    return _DEFAULTS_BY_TYPE.get(setting["type"], {}) | setting


def _tool_choice(tool_choice: dict[str, Any]) -> str | dict[str, Any]:
    choice_type: str = tool_choice["type"]
    if choice_type in ("auto", "none", "required"):
        return choice_type
    return _with_defaults(tool_choice) if choice_type == "allowed_tools" else tool_choice


def _string_or_none(value: object) -> str | None:
    """Return `value` if it is a string. A request may have any value in a field that has no effect."""
    return value if isinstance(value, str) else None
