"""The body of POST /v1/responses, and the conversation that it means."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field

from dspark_spark.http import schema
from dspark_spark.http.conversation import Conversation
from dspark_spark.http.messages import PlainMessage, plain_call, plain_message, present
from dspark_spark.http.schema import StrictModel, optional
from dspark_spark.http.tools.offer import tool_offer

_LOGPROBS = "message.output_text.logprobs"


class InputItem(StrictModel):
    """A message (role, content), a call (call_id, name, arguments) or its result (call_id, output)."""

    type: Literal["message", "function_call", "function_call_output"] | None = optional(
        '"message", "function_call" or "function_call_output"; nothing is stored, so send earlier items whole'
    )
    role: Literal["system", "developer", "user", "assistant"] | None = optional(
        '"system", "developer", "user" or "assistant"'
    )
    content: schema.Content = None
    call_id: schema.Text = None
    name: schema.Text = None
    arguments: schema.Text = None
    output: schema.Content = None
    id: object = None
    status: object = None


class ResponseTool(schema.Function):
    """A function; the server runs no tools of its own."""

    type: schema.FunctionType


class ResponseToolChoice(schema.ToolMode):
    """With the type "function", the one to call."""

    name: schema.Text = None


class TextFormat(schema.NamedSchema):
    """What the answer's text must be."""

    type: schema.FormatType


class TextOptions(StrictModel):
    """About the answer's text."""

    format: TextFormat | None = optional('an object, for example {"type": "json_object"}')
    verbosity: Literal["medium"] | None = optional('"medium"')


def _as_items(value: object) -> object:
    return [{"role": "user", "content": value}] if isinstance(value, str) else value


_Items = Annotated[list[InputItem], Field(min_length=1, max_length=schema.MAX_MESSAGES)]
_Choice = Annotated[
    ResponseToolChoice, BeforeValidator(schema.as_mode, json_schema_input_type=schema.Mode | ResponseToolChoice)
]


class ResponseRequest(schema.GenerationFields):
    """Body of POST /v1/responses."""

    input: Annotated[
        _Items,
        BeforeValidator(_as_items, json_schema_input_type=str | _Items),
        Field(description=f"a string, or a list of 1 to {schema.MAX_MESSAGES} messages, calls and results"),
    ]
    instructions: schema.Text = None
    max_output_tokens: schema.TokenBudget | None = optional(schema.BUDGET)
    tools: Annotated[list[ResponseTool], Field(max_length=schema.MAX_TOOLS)] | None = optional(schema.TOOLS)
    tool_choice: _Choice | None = optional('"auto", "none", "required" or {"type": "function", "name": NAME}')
    parallel_tool_calls: schema.Switch = None
    text: TextOptions | None = optional('an object, for example {"format": {"type": "json_object"}}')
    top_logprobs: schema.TopCount = None
    include: list[str] | None = optional(f'a list of strings; "{_LOGPROBS}" adds logprobs')
    chat_template_kwargs: schema.Variables = None

    def asked_tokens(self) -> int | None:
        return self.max_output_tokens or super().asked_tokens()

    def top_count(self) -> int | None:
        return (self.top_logprobs or 0) if self.top_logprobs or _LOGPROBS in (self.include or ()) else None

    def answer_format(self) -> tuple[str, str, dict[str, Any] | None]:
        if self.text is None or self.text.format is None:
            return super().answer_format()
        return "text.format.schema", self.text.format.type, self.text.format.json_schema

    def as_conversation(self) -> Conversation:
        """Raises ApiError 400."""
        messages = [plain_message("system", self.instructions, "instructions")] if self.instructions else []
        for index, item in enumerate(self.input):
            _add(messages, item, f"input[{index}]")
        choice = self.tool_choice or ResponseToolChoice(type="auto")
        functions: dict[str, schema.Function] = {f"tools[{i}]": tool for i, tool in enumerate(self.tools or ())}
        offer = tool_offer(functions, choice.type, choice.name, self.parallel_tool_calls)
        return Conversation(messages, offer, self.chat_template_kwargs or {}, "input")


def _add(messages: list[PlainMessage], item: InputItem, path: str) -> None:
    """Calls are items of their own here; for a template they belong to the assistant's message before them."""
    if item.type in (None, "message"):
        messages.append(plain_message(present(item.role, f"{path}.role"), item.content, f"{path}.content"))
        return
    call_id = present(item.call_id, f"{path}.call_id")
    if item.type == "function_call_output":
        messages.append(plain_message("tool", item.output, f"{path}.output") | {"tool_call_id": call_id})
        return
    if not messages or messages[-1]["role"] != "assistant":
        messages.append({"role": "assistant", "content": ""})
    call = plain_call(call_id, present(item.name, f"{path}.name"), item.arguments, path)
    messages[-1].setdefault("tool_calls", []).append(call)
