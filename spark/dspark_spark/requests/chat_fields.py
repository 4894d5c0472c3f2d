"""The request fields that only a conversation has: its messages, its tools and the options for reasoning.

In these pydantic models, `optional(text)` declares a field that defaults to None, and whose error message is "give
<text>". `Switch` is an optional boolean and `Text` an optional string. `Absent` is another API's field, which is
refused because ignoring it would change the answer. The classes' docstrings appear in the OpenAPI document.
"""

from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field

from dspark_spark.requests.field_types import (
    MAX_MESSAGE_PARTS,
    MAX_MESSAGES,
    MESSAGES,
    NAME_DESCRIPTION,
    TOOL_LIMIT,
    TOOLS,
    Absent,
    Arguments,
    Content,
    Effort,
    Mode,
    Name,
    ReasoningTokens,
    StrictModel,
    Switch,
    Text,
    ToolType,
    Variables,
    Verbosity,
    as_mode,
    at_most,
    optional,
)

MAX_DOCUMENTS = 4096


class Prediction(StrictModel):
    """Text that much of the answer is expected to be. It changes the speed, and never the answer."""

    type: Annotated[Literal["content"], Field(description='"content"')]
    content: Content


class FunctionName(StrictModel):
    """Names a function."""

    name: Annotated[Name, Field(description=NAME_DESCRIPTION)]


class Function(FunctionName):
    """A function that the model may call. With `strict`, a schema that cannot be enforced whole is refused."""

    description: Text = None
    parameters: dict[str, Any] | None = optional("the JSON schema of an object")
    strict: Switch = None
    input_schema: Absent = optional("null, and send the schema as parameters")


class CustomTool(FunctionName):
    """A tool that takes one free text."""

    description: Text = None
    format: dict[str, Any] | None = optional('an object, for example {"type": "text"}')


class Tool(StrictModel):
    """One entry of `tools`."""

    type: ToolType = "function"
    function: Function | None = optional("an object with name, description and parameters")
    custom: CustomTool | None = optional("an object with name, description and format")
    parameters: Absent = optional("null, and send the schema within function")


class ToolMode(StrictModel):
    """Whether the model must call."""

    type: Annotated[
        Literal[Mode, "function", "custom", "allowed_tools"],
        Field(
            description='"auto", "none", "required", or an object of the type "function", "custom" or "allowed_tools"'
        ),
    ]


class AllowedTools(StrictModel):
    """The prompt lists all tools, and only these may be called."""

    mode: Annotated[Literal["auto", "required"], Field(description='"auto" or "required"')]
    tools: Annotated[list[Tool], TOOL_LIMIT, Field(description=TOOLS)]


class ToolChoice(ToolMode):
    """How the model may use tools. The types "function" and "custom" name the one to call."""

    function: FunctionName | None = optional('{"name": NAME}')
    custom: FunctionName | None = optional('{"name": NAME}')
    allowed_tools: AllowedTools | None = optional("an object with mode and tools")


class CalledFunction(StrictModel):
    """What was called. Any name will do: another server may have let the model make one up."""

    name: Text = None
    arguments: Arguments = None


class CalledCustom(StrictModel):
    """What a custom tool was given."""

    name: Text = None
    input: Arguments = None


class EarlierCall(StrictModel):
    """A call in the history."""

    id: Text = None
    type: Literal["function", "custom"] | None = optional('"function" or "custom"')
    function: CalledFunction | None = optional("an object with name and arguments")
    custom: CalledCustom | None = optional("an object with name and input")


class MessageFields(StrictModel):
    """What a message may have in all three APIs. `images` is Ollama's way to attach them."""

    images: object = optional("a list of images, each in base64 or as a data URL")


_NoPrefill = Annotated[Literal[False] | None, Field(description="false, and send continue_final_message instead")]
"""A flag with which DeepSeek's, Mistral's and Kimi's APIs continue an answer. Only false is accepted."""


class Message(MessageFields):
    """One message of a conversation."""

    role: Annotated[
        Literal["system", "developer", "user", "assistant", "tool"],
        Field(description='"system", "developer", "user", "assistant" or "tool"'),
    ]
    content: Content = None
    name: Text = None
    tool_calls: Annotated[list[EarlierCall], at_most(MAX_MESSAGE_PARTS)] | None = optional(
        f"a list of at most {MAX_MESSAGE_PARTS} calls, each with an id and a function"
    )
    tool_call_id: Text = None
    reasoning: Text = None
    reasoning_content: Text = None
    refusal: Text = None
    prefix: _NoPrefill = None
    partial: _NoPrefill = None


Messages = Annotated[list[Message], at_most(MAX_MESSAGES), Field(min_length=1, description=MESSAGES)]


class ThinkingWish(StrictModel):
    """The reasoning options of DeepSeek, GLM, OpenRouter and Ollama."""

    type: Annotated[str | None, Field(description='"enabled" or "disabled"')] = None
    enabled: Switch = None
    effort: Effort = None
    budget_tokens: ReasoningTokens = None
    max_tokens: ReasoningTokens = None


_SWITCH_WORDS = {
    **dict.fromkeys(("false", "0", "off", "no", "none", "disabled"), False),
    **dict.fromkeys(("true", "1", "on", "yes", "enabled"), True),
    **dict.fromkeys(("", "auto", "default"), None),
}
"""The words that switch reasoning on or off. Any other word is an effort level, and turns it on."""


def _as_reasoning_option(value: object) -> object:
    if isinstance(value, (str, int)) and (word := str(value).lower()) in _SWITCH_WORDS:
        return {"enabled": _SWITCH_WORDS[word]}
    return {"effort": value} if isinstance(value, str) else value


_ReasoningOption = Annotated[
    Annotated[ThinkingWish, BeforeValidator(_as_reasoning_option, json_schema_input_type=bool | str | ThinkingWish)]
    | None,
    Field(description='true, false, an effort such as "low", or an object such as {"type": "disabled"}'),
]


class TemplateFields(StrictModel):
    """What shapes a conversation's prompt, besides its messages."""

    tools: Annotated[list[Tool], TOOL_LIMIT] | None = optional(TOOLS)
    tool_choice: Annotated[ToolChoice, BeforeValidator(as_mode, json_schema_input_type=Mode | ToolChoice)] | None = (
        optional('"auto", "none", "required" or {"type": "function", "function": {"name": NAME}}')
    )
    parallel_tool_calls: Switch = None
    documents: Annotated[list[dict[str, Any]], at_most(MAX_DOCUMENTS)] | None = optional(
        f'a list of at most {MAX_DOCUMENTS} objects, such as {{"title": "...", "text": "..."}}'
    )
    add_generation_prompt: Switch = None
    continue_final_message: Switch = None
    add_special_tokens: Switch = None
    chat_template_kwargs: Variables = None
    reasoning_effort: Effort = None
    enable_thinking: _ReasoningOption = None
    thinking: _ReasoningOption = None
    reasoning: _ReasoningOption = None
    think: _ReasoningOption = None
    verbosity: Verbosity = None

    def reasoning_options(self) -> dict[str, ThinkingWish]:
        """Return the reasoning options that the request has set, by the name of their field."""
        options_by_name = {name: getattr(self, name) for name in ("enable_thinking", "thinking", "reasoning", "think")}
        return {name: option for name, option in options_by_name.items() if option is not None}

    def requested_reasoning(self) -> tuple[bool | None, tuple[str, str | None]]:
        """Return whether to reason, and the reasoning effort as (field path, value). Any option that says no wins."""
        options = self.reasoning_options()
        efforts = [("reasoning_effort", self.reasoning_effort)]
        efforts += [(name, option.effort) for name, option in options.items()]
        given_efforts = [(path, effort) for path, effort in efforts if effort is not None]
        votes = [option.enabled for option in options.values()]
        votes += [_SWITCH_WORDS.get(option.type, True) for option in options.values() if option.type is not None]
        votes += [effort != "none" for _, effort in given_efforts]
        enable_reasoning = min((vote for vote in votes if vote is not None), default=None)
        return enable_reasoning, given_efforts[0] if given_efforts else efforts[0]
