"""The JSON objects of OpenAI's Responses API (POST /v1/responses), as msgspec structs.

*Open Responses* is the vendor-neutral specification of that API. A field that is UNSET is left out.
"""

from typing import Any

from msgspec import UNSET, Struct, UnsetType, field

from dspark_spark.http.chunks import RequestMetrics, Speculation, TokenEntry


class OutputText(Struct, tag="output_text"):
    """The one part of a message."""

    text: str = ""
    annotations: list[Any] = field(default_factory=list)
    logprobs: list[TokenEntry] = field(default_factory=list)


class OutputMessage(Struct, tag="message"):
    """The assistant's text."""

    id: str
    status: str = "in_progress"
    role: str = "assistant"
    content: list[OutputText] = field(default_factory=list)


class OutputCall(Struct, tag="function_call"):
    """A call for the client to make; its result names `call_id`."""

    id: str
    call_id: str
    name: str
    arguments: str = ""
    status: str = "in_progress"
    namespace: str | UnsetType = UNSET


class OutputCustomCall(Struct, tag="custom_tool_call"):
    """A call of a tool that takes one free text."""

    id: str
    call_id: str
    name: str
    input: str = ""
    status: str = "in_progress"
    namespace: str | UnsetType = UNSET


class ReasoningText(Struct, tag="reasoning_text"):
    """The text of a reasoning item."""

    text: str = ""


class OutputReasoning(Struct, tag="reasoning"):
    """The model's complete reasoning, without a summary."""

    id: str
    status: str = "in_progress"
    summary: list[Any] = field(default_factory=list)
    content: list[ReasoningText] = field(default_factory=list)


OutputItem = OutputReasoning | OutputMessage | OutputCall | OutputCustomCall


class ResponseUsage(Struct, kw_only=True):
    """Token counts."""

    input_tokens: int
    input_tokens_details: dict[str, int]
    output_tokens: int
    output_tokens_details: dict[str, int]
    total_tokens: int


class ResponseObject(Struct, kw_only=True):
    """The answer, with the request's settings repeated. It has every field that Open Responses requires."""

    id: str
    object: str = "response"
    created_at: int
    completed_at: int | None = None
    model: str
    status: str = "in_progress"
    output: list[OutputItem] = field(default_factory=list)
    error: dict[str, str] | None = None
    incomplete_details: dict[str, str] | None = None
    usage: ResponseUsage | None = None
    instructions: str | None
    max_output_tokens: int | None
    temperature: float
    top_p: float
    presence_penalty: float
    frequency_penalty: float
    top_logprobs: int
    reasoning: dict[str, str | None] | None
    text: dict[str, Any]
    tools: list[dict[str, Any]]
    tool_choice: str | dict[str, Any]
    parallel_tool_calls: bool
    metadata: Any
    safety_identifier: str | None
    prompt_cache_key: str | None
    store: bool = False
    background: bool = False
    service_tier: str = "default"
    max_tool_calls: None = None
    previous_response_id: None = None
    truncation: str = "disabled"
    speculation: Speculation | UnsetType = UNSET
    metrics: RequestMetrics | UnsetType = UNSET
