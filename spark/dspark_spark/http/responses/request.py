"""The body of OpenAI's POST /v1/responses, and its conversion to a `Conversation`, the form that all chat APIs share.

In the pydantic models, `optional(text)` declares a field that defaults to None, and whose error message is "give
<text>". `Switch` is an optional boolean. `Absent` is another API's field, which is refused because ignoring it would
change the answer.
"""

from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field, model_validator

from dspark_spark.chat.conversation import Conversation, non_default_fields
from dspark_spark.chat.media import ONLY_TEXT_MODEL, MediaReader, find_new_messages, newest_index
from dspark_spark.chat.messages import (
    REASONING_KEY,
    PlainMessage,
    join_lines,
    merge_adjacent,
    parse_arguments,
    plain_call,
    plain_message,
    plain_result,
    require_field,
)
from dspark_spark.chat.speakers import write_speakers
from dspark_spark.chat.tools.selection import CUSTOM_INPUT, Toolbox, full_name
from dspark_spark.requests import chat_fields, field_types, generation_fields, preparation
from dspark_spark.requests.errors import unsupported_parameter
from dspark_spark.requests.field_types import StrictModel, at_most, optional

_INCLUDE_LOGPROBS = "message.output_text.logprobs"
_MAX_INCLUDES = 256
_REPEATED_CHARS_PER_PART = 256
"""A namespace's description is copied into each of its tools. This many characters count as one of `MAX_PARTS`."""
_MESSAGE_TYPES = (None, "message")
_CALL_TYPES = ("function_call", "custom_tool_call")
_RESULT_TYPES = ("function_call_output", "custom_tool_call_output")
_TOOL_LIST_TYPES = ("additional_tools", "tool_search_output")
_HOSTED_TOOL_TYPES = (
    *("web_search_call", "file_search_call", "code_interpreter_call", "image_generation_call"),
    *("tool_search_call", "mcp_list_tools", "mcp_call"),
)
"""The item types that record another server's hosted tools. Their outcome is in the following message."""


class InnerTool(StrictModel):
    """A function or a custom tool. The server runs no tools of its own: one of another type is ignored."""

    type: field_types.ToolType
    name: field_types.Name | None = optional(field_types.NAME_DESCRIPTION)
    description: field_types.Text = None
    parameters: dict[str, Any] | None = optional("the JSON schema of an object")
    strict: field_types.Switch = None
    format: dict[str, Any] | None = optional('an object, for example {"type": "text"}')
    input_schema: field_types.Absent = optional("null, and send the schema as parameters")


class ResponseTool(InnerTool):
    """A function, a custom tool or, with the type "namespace", a group of them."""

    tools: Annotated[list[InnerTool], field_types.TOOL_LIMIT] | None = optional(field_types.TOOLS)


class InputItem(chat_fields.MessageFields):
    """An item of the input.

    It is a message (role, content), reasoning (content), a call (call_id, name, arguments or input), a call's
    `output`, or further `tools`.
    """

    type: field_types.Text = None
    role: Literal["system", "developer", "user", "assistant"] | None = optional(
        '"system", "developer", "user" or "assistant"'
    )
    content: field_types.Content = None
    call_id: field_types.Text = None
    name: field_types.Text = None
    arguments: field_types.Arguments = None
    input: field_types.Arguments = None
    namespace: field_types.Text = None
    output: field_types.Content = None
    tools: Annotated[list[ResponseTool], field_types.TOOL_LIMIT] | None = optional(field_types.TOOLS)
    tool_calls: field_types.Absent = optional("null, and send each call as an item of the type function_call")
    summary: object = None
    id: object = None
    status: object = None

    @model_validator(mode="before")
    @classmethod
    def _strip_hosted_tool_item(cls, item: object) -> object:
        """Reduce the record of a hosted tool to its type, since its `arguments` or `tools` would not validate."""
        return {"type": item["type"]} if isinstance(item, dict) and item.get("type") in _HOSTED_TOOL_TYPES else item


class NamedTool(StrictModel):
    """One of the request's tools, or a namespace."""

    type: field_types.ToolType
    name: field_types.Text = None
    namespace: field_types.Text = None


class ResponseToolChoice(chat_fields.ToolMode):
    """The tool to call (type "function" or "custom"), or those that may be called (type "allowed_tools")."""

    name: field_types.Text = None
    namespace: field_types.Text = None
    mode: Literal["auto", "required"] | None = optional('"auto" or "required"')
    tools: Annotated[list[NamedTool], field_types.TOOL_LIMIT] | None = optional(field_types.TOOLS)

    def chosen(self) -> tuple[str, list[str | None] | None]:
        """Return the tool choice's mode and the names of the allowed tools, as `Toolbox.select` takes them."""
        if self.type == "allowed_tools":
            tools = require_field(self.tools, "tool_choice.tools", field_types.TOOLS)
            supported = [tool for tool in tools if tool.type in ("function", "custom", "namespace")]
            return self.mode or "auto", [tool.name and full_name(tool.namespace, tool.name) for tool in supported]
        if self.type in ("function", "custom"):
            return self.type, [self.name and full_name(self.namespace, self.name)]
        return self.type, None


class ReasoningOptions(StrictModel):
    """The reasoning effort. No summary is made."""

    effort: field_types.Effort = None
    enabled: field_types.Absent = optional('null, and send an effort such as "none" or "low"')
    max_tokens: field_types.Absent = optional("null, and send thinking_token_budget")


class TextFormat(generation_fields.NamedSchema):
    """What the answer's text must be."""

    type: field_types.FormatType


class TextOptions(StrictModel):
    """About the answer's text."""

    format: TextFormat | None = optional('an object, for example {"type": "json_object"}')
    verbosity: field_types.Verbosity = None


def _as_items(value: object) -> object:
    return [{"role": "user", "content": value}] if isinstance(value, str) else value


_Items = Annotated[list[InputItem], at_most(field_types.MAX_MESSAGES), Field(min_length=1)]
_Choice = Annotated[
    ResponseToolChoice,
    BeforeValidator(field_types.as_mode, json_schema_input_type=field_types.Mode | ResponseToolChoice),
]


class ResponseRequest(generation_fields.GenerationFields):
    """Body of POST /v1/responses."""

    input: Annotated[
        _Items,
        BeforeValidator(_as_items, json_schema_input_type=str | _Items),
        Field(description=f"a string, or a list of 1 to {field_types.MAX_MESSAGES} messages, calls and results"),
    ]
    instructions: field_types.Text = None
    max_output_tokens: field_types.TokenBudget | None = optional(field_types.BUDGET)
    tools: Annotated[list[ResponseTool], field_types.TOOL_LIMIT] | None = optional(field_types.TOOLS)
    tool_choice: _Choice | None = optional('"auto", "none", "required" or {"type": "function", "name": NAME}')
    parallel_tool_calls: field_types.Switch = None
    text: TextOptions | None = optional('an object, for example {"format": {"type": "json_object"}}')
    top_logprobs: field_types.TopCount = None
    include: Annotated[list[str], at_most(_MAX_INCLUDES)] | None = optional(
        f'a list of at most {_MAX_INCLUDES} strings; "{_INCLUDE_LOGPROBS}" adds logprobs'
    )
    reasoning: ReasoningOptions | None = optional('an object, for example {"effort": "none"}')
    truncation: Literal["auto", "disabled"] | None = optional('"auto" or "disabled"')
    chat_template_kwargs: field_types.Variables = None

    def requested_max_tokens(self) -> int | None:
        return self.max_output_tokens or super().requested_max_tokens()

    def top_count(self) -> int | None:
        return (self.top_logprobs or 0) if self.top_logprobs or _INCLUDE_LOGPROBS in (self.include or ()) else None

    def answer_formats(self) -> list[generation_fields.AnswerFormat]:
        formats = super().answer_formats()
        if self.text and (text_format := self.text.format):
            path = "text.format.schema"
            strict = bool(text_format.strict)
            formats.append(generation_fields.AnswerFormat(path, text_format.type, text_format.json_schema, strict))
        return formats

    def as_conversation(self, image_refusal: str | None = ONLY_TEXT_MODEL) -> Conversation:
        """Convert the request's items and tools to a conversation. Raises ApiError 400.

        `image_refusal` says why the server takes no images, and is None if it does.
        """
        messages: list[PlainMessage] = [{"role": "system", "content": self.instructions}] if self.instructions else []
        speakers: list[str | None] = [None] * len(messages)
        toolbox = Toolbox()
        media = MediaReader(toolbox.ignored_fields, image_refusal)
        item_toolbox = Toolbox()
        for index, tool in enumerate(self.tools or ()):
            _add_tool(toolbox, tool, f"tools[{index}]")
        newest_item_index = newest_index([item.role for item in self.input])
        # Like instructions, a list of tools after a question leaves that question the newest message.
        roles = ["system" if item.type == "additional_tools" else item.role for item in self.input]
        new_indices = find_new_messages(roles)
        for index, item in enumerate(self.input):
            path = f"input[{index}]"
            reader = media.for_message(is_new=index in new_indices and item.type in _MESSAGE_TYPES)
            if item.type in _HOSTED_TOOL_TYPES:
                toolbox.ignored_fields.append(path)
            elif item.type in _TOOL_LIST_TYPES:
                for number, tool in enumerate(require_field(item.tools, f"{path}.tools", field_types.TOOLS)):
                    _add_tool(item_toolbox, tool, f"{path}.tools[{number}]")
            elif message := _normalize_item(item, path, reader, is_strict=index >= newest_item_index):
                messages.append(message)
                speakers.append(item.name if item.type in _MESSAGE_TYPES else None)
        toolbox.update(item_toolbox)
        require_field(messages or None, "input", "at least one message")
        effort = self.reasoning.effort if self.reasoning else None
        verbosity = self.text.verbosity if self.text else None
        unused_fields = non_default_fields(("reasoning.effort", effort), ("text.verbosity", verbosity))
        return Conversation(
            # Reasoning and calls are items of their own here; for a template they belong to the assistant's message.
            merge_adjacent(write_speakers(messages, speakers), ("assistant",)),
            toolbox.select(*(self.tool_choice or ResponseToolChoice(type="auto")).chosen(), self.parallel_tool_calls),
            self.chat_template_kwargs or {},
            param="input",
            enable_reasoning=None if effort is None else effort != "none",
            drops_oldest=self.truncation == "auto",
            ignored_fields=toolbox.ignored_fields + unused_fields,
            effort=("reasoning.effort", effort),
            image_parts=media.images,
        )


def _add_tool(toolbox: Toolbox, tool: InnerTool, path: str, group: InnerTool | None = None) -> None:
    is_group = tool.type == "namespace" and group is None
    if not is_group and tool.type not in ("function", "custom"):
        toolbox.omit(path)
        return
    name = require_field(tool.name, f"{path}.name", field_types.NAME_DESCRIPTION)
    namespace = group.name if group else None
    shared_text = group.description if group else None
    preparation.count_parts(len(shared_text or "") // _REPEATED_CHARS_PER_PART)  # the body has it only once
    text = join_lines([shared_text, tool.description])
    if is_group and isinstance(tool, ResponseTool):
        for index, inner in enumerate(require_field(tool.tools, f"{path}.tools", field_types.TOOLS)):
            _add_tool(toolbox, inner, f"{path}.tools[{index}]", tool)
    elif tool.type == "custom":
        toolbox.add_custom(path, chat_fields.CustomTool(name=name, description=text, format=tool.format), namespace)
    else:
        function = chat_fields.Function(name=name, description=text, parameters=tool.parameters, strict=tool.strict)
        toolbox.add_function(path, function, namespace)


def _normalize_item(item: InputItem, path: str, media: MediaReader, is_strict: bool) -> PlainMessage | None:
    """Convert an item to a message, or return None if it has nothing to show, such as encrypted reasoning."""
    if item.type in _MESSAGE_TYPES:
        role = require_field(item.role, f"{path}.role")
        attachments = media.read_attachments(item, path, role)
        message = plain_message(role, item.content, f"{path}.content", media, is_strict=is_strict and not attachments)
        return message | {"content": attachments + message["content"]}
    if item.images:
        media.ignored_fields.append(f"{path}.images")
    if item.type in ("reasoning", "thinking"):
        parts = plain_message("assistant", item.content, f"{path}.content", media, is_strict=False)
        reasoning = join_lines([parts.get(REASONING_KEY), parts["content"]])
        return {"role": "assistant", "content": "", REASONING_KEY: reasoning} if reasoning else None
    if item.type in _RESULT_TYPES:
        # A result need not follow a call: it may report a task that ran in the background.
        return plain_result(item.call_id, item.output, f"{path}.output", media)
    if item.type in _CALL_TYPES:
        name = item.name and full_name(item.namespace, item.name)
        values = parse_arguments(item.arguments) if item.type == "function_call" else {CUSTOM_INPUT: item.input or ""}
        call = plain_call(item.call_id, name, values)
        return {"role": "assistant", "content": "", "tool_calls": [call]}
    # The history may hold calls of a tool that only another server offers.
    if not is_strict and str(item.type).endswith(("_call", "_call_output")):
        media.ignored_fields.append(path)
        return None
    remedy = "send messages, reasoning, calls and their outputs, each whole: nothing is stored"
    raise unsupported_parameter(f"{path}.type", remedy=remedy)
