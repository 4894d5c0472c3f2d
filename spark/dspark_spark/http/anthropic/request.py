"""The bodies of Anthropic's POST /v1/messages and /v1/messages/count_tokens, and their conversion to a `Conversation`.

`Conversation` is the form that all chat APIs share. In the pydantic models, `optional(text)` declares a field that
defaults to None, and whose error message is "give <text>". `Switch` is an optional boolean. `Absent` is another API's
field, which is refused because ignoring it would change the answer.
"""

from collections.abc import Sequence
from itertools import groupby
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field

from dspark_spark.chat.conversation import Conversation
from dspark_spark.chat.image_parts import join_parts
from dspark_spark.chat.media import ONLY_TEXT_MODEL, MediaReader, find_new_messages
from dspark_spark.chat.messages import (
    REASONING_KEY,
    PlainMessage,
    join_lines,
    merge_adjacent,
    parse_arguments,
    plain_call,
    plain_result,
    require_field,
)
from dspark_spark.chat.tools.selection import Toolbox, ToolDefinition
from dspark_spark.requests import chat_fields, field_types, generation_fields
from dspark_spark.requests.errors import bad_request
from dspark_spark.requests.field_types import StrictModel, at_most, optional

_TOOL_CHOICE_MODES = {"auto": "auto", "none": "none", "any": "required", "tool": "function"}
_BLOCK_TYPES = ("text", "tool_use", "tool_result", "thinking", "redacted_thinking")
_HOSTED_TOOL_SUFFIXES = ("server_tool_use", "mcp_tool_use", "_tool_result", "mcp_tool_listing")
"""The suffixes of block types that record another server's hosted tools. Their outcome is in the following text."""
_TOOL_CHANGES = ("tool_addition", "tool_removal")


class MessageTool(StrictModel):
    """A function. One of another `type`, whose schema only Anthropic knows, is ignored."""

    type: field_types.Text = None
    name: field_types.Name | None = optional(field_types.NAME_DESCRIPTION)
    description: field_types.Text = None
    input_schema: dict[str, Any] | None = optional("the JSON schema of an object")
    input_examples: Annotated[list[dict[str, Any]], field_types.TOOL_LIMIT] | None = optional("a list of objects")
    strict: field_types.Switch = None
    parameters: field_types.Absent = optional("null, and send the schema as input_schema")
    cache_control: object = None


class ChangedTool(StrictModel):
    """A tool that is added or withdrawn within the conversation. A new one has a `definition`."""

    type: field_types.Text = None
    name: field_types.Text = None
    definition: MessageTool | None = optional("an object like those in tools")


class Block(StrictModel):
    """A text, an image (source), a call (id, name, input), its result (tool_use_id, content), reasoning or a `tool`."""

    type: Annotated[str, Field(description='"text", "image", "tool_use", "tool_result" or "thinking"')]
    text: field_types.Text = None
    source: object = None
    title: object = None
    context: object = None
    data: object = None
    base64: object = None
    id: field_types.Text = None
    name: field_types.Text = None
    input: field_types.Arguments = None
    tool_use_id: field_types.Text = None
    content: field_types.Content = None
    is_error: field_types.Switch = None
    thinking: field_types.Text = None
    tool: ChangedTool | None = optional("an object with a type and a definition")
    signature: object = None
    cache_control: object = None


def _as_blocks(value: object) -> object:
    return [{"type": "text", "text": value}] if isinstance(value, str) else value


_BlockList = Annotated[list[Block], at_most(field_types.MAX_MESSAGE_PARTS)]
_Blocks = Annotated[_BlockList, BeforeValidator(_as_blocks, json_schema_input_type=str | _BlockList)]
_BLOCKS_DESCRIPTION = f"a string or a list of at most {field_types.MAX_MESSAGE_PARTS} blocks"


class TurnConfig(StrictModel):
    """The settings that a system message changes."""

    effort: field_types.Text = None


class Turn(chat_fields.MessageFields):
    """One message. That of the system may have settings alone, and no content."""

    role: Annotated[Literal["user", "assistant", "system"], Field(description='"user", "assistant" or "system"')]
    content: _Blocks | None = optional(_BLOCKS_DESCRIPTION)
    clear_at: Literal["never", "next_user_message"] | None = optional('"never" or "next_user_message"')
    output_config: TurnConfig | None = optional("an object with an effort")
    name: field_types.Absent = optional("null, and write the name into the text")
    tool_calls: field_types.Absent = optional("null, and send each call as a block of the type tool_use")


class MessageToolChoice(StrictModel):
    """How the model may use tools. With the type "tool", `name` is the one to call."""

    type: Annotated[Literal["auto", "any", "tool", "none"], Field(description='"auto", "any", "tool" or "none"')]
    name: field_types.Text = None
    disable_parallel_tool_use: field_types.Switch = None


class ThinkingSwitch(StrictModel):
    """Whether a reasoning model reasons, and its token budget."""

    type: Annotated[
        Literal["enabled", "adaptive", "between_tools", "disabled"],
        Field(description='"enabled", "adaptive", "between_tools" or "disabled"'),
    ]
    budget_tokens: field_types.ReasoningTokens = None


class OutputFormat(StrictModel):
    """What the answer's text must be."""

    type: Annotated[Literal["json_schema"], Field(description='"json_schema"')]
    json_schema: dict[str, Any] = Field(alias="schema", description="a JSON schema")


class OutputConfig(StrictModel):
    """The answer's format and the reasoning effort."""

    format: OutputFormat | None = optional('an object such as {"type": "json_schema", "schema": {...}}')
    effort: field_types.Text = None


class CountRequest(StrictModel):
    """Body of POST /v1/messages/count_tokens: what makes the prompt."""

    model: field_types.ModelName | None = optional(field_types.MODEL)
    messages: Annotated[
        list[Turn], at_most(field_types.MAX_MESSAGES), Field(min_length=1, description=field_types.MESSAGES)
    ]
    system: _Blocks | None = optional(_BLOCKS_DESCRIPTION)
    tools: Annotated[list[MessageTool], field_types.TOOL_LIMIT] | None = optional(field_types.TOOLS)
    tool_choice: MessageToolChoice | None = optional('an object, for example {"type": "auto"}')
    thinking: ThinkingSwitch | None = optional('an object, for example {"type": "disabled"}')
    output_config: OutputConfig | None = optional("an object with a format or an effort")
    output_format: OutputFormat | None = optional("the older name of output_config.format")
    chat_template_kwargs: field_types.Variables = None
    cache_salt: field_types.CacheSalt = None
    cache_control: object = None

    def requested_format(self) -> tuple[str, OutputFormat | None]:
        """Return the path of the answer's schema in the request, and the answer's format, if there is one."""
        if self.output_config is not None and self.output_config.format is not None:
            return "output_config.format.schema", self.output_config.format
        return "output_format.schema", self.output_format

    def as_conversation(self, parses_reasoning: bool, image_refusal: str | None = ONLY_TEXT_MODEL) -> Conversation:
        """Convert the request, continuing a final assistant message. Raises ApiError 400.

        `image_refusal` says why the server takes no images, and is None if it does.
        """
        toolbox = Toolbox()
        toolbox_of_messages = Toolbox()
        media = MediaReader(toolbox_of_messages.ignored_fields, image_refusal, is_new=True)
        for index, tool in enumerate(self.tools or ()):
            _add_tool(toolbox, tool, f"tools[{index}]")
        messages = _normalize_blocks("system", self.system, "system", toolbox_of_messages, media) if self.system else []
        new_indices = self._find_new_turns()
        # Messages of one role that follow each other are one turn in this API.
        for _, same_role_turns in groupby(enumerate(self._clear_expired_text()), lambda numbered: numbered[1].role):
            parts = []
            for index, turn in same_role_turns:
                parts += _normalize_turn(
                    turn, index, toolbox_of_messages, media.for_message(is_new=index in new_indices)
                )
            messages += sorted(parts, key=lambda part: part["role"] != "tool")
        messages = require_field(messages or None, "messages", "a message with text")
        messages = merge_adjacent(messages, ("system", "user", "assistant"))
        toolbox.update(toolbox_of_messages)
        withdrawn_names = self._find_withdrawn_tools()
        toolbox.tools = [tool for tool in toolbox.tools if tool.name not in withdrawn_names]
        choice = self.tool_choice or MessageToolChoice(type="auto")
        parallel = None if choice.disable_parallel_tool_use is None else not choice.disable_parallel_tool_use
        enable_reasoning = None if self.thinking is None else self.thinking.type != "disabled"
        continues = messages[-1]["role"] == "assistant" and "tool_calls" not in messages[-1]
        answer_format = self.requested_format()[1]
        effort_path, effort = self._find_effort()
        may_be_ignored = {"thinking": enable_reasoning and not parses_reasoning, effort_path: effort}
        return Conversation(
            messages,
            toolbox.select(_TOOL_CHOICE_MODES[choice.type], [choice.name] if choice.type == "tool" else None, parallel),
            self.chat_template_kwargs or {},
            add_generation_prompt=not continues,
            continues=continues,
            enable_reasoning=enable_reasoning,
            answer_schema=answer_format.json_schema if answer_format else None,
            ignored_fields=[*toolbox.ignored_fields, *(path for path, value in may_be_ignored.items() if value)],
            effort=(effort_path, effort),
            image_parts=media.images,
        )

    def _clear_expired_text(self) -> list[Turn]:
        """Return the turns, without the text of system turns that a later user message has expired (`clear_at`)."""
        turns = list(self.messages)
        newest_user_index = max((index for index, turn in enumerate(turns) if turn.role == "user"), default=0)
        for index, turn in enumerate(turns[:newest_user_index]):
            if turn.role == "system" and turn.clear_at == "next_user_message":
                blocks = [block for block in turn.content or () if block.type != "text"]
                turns[index] = turn.model_copy(update={"content": blocks})
        return turns

    def _find_effort(self) -> tuple[str, str | None]:
        """Return the path and the value of the reasoning effort. The last one in a message overrides the request's."""
        for index, turn in reversed(list(enumerate(self.messages))):
            if turn.output_config and turn.output_config.effort:
                return f"messages[{index}].output_config.effort", turn.output_config.effort
        return "output_config.effort", self.output_config.effort if self.output_config else None

    def _find_withdrawn_tools(self) -> set[str | None]:
        """Return the names of the tools whose last change in the conversation is a `tool_removal`."""
        last_changes = {
            block.tool.definition.name if block.tool.definition else block.tool.name: block.type
            for turn in self.messages
            for block in turn.content or ()
            if block.type in _TOOL_CHANGES and block.tool
        }
        return {name for name, change in last_changes.items() if change == "tool_removal"}

    def _find_new_turns(self) -> set[int]:
        """Return the indices of the turns in which a part that the model cannot take is an error, and not a note.

        There are none after the first answer. Clients of this API merge a refused message with the next one, so such a
        part would stay in the newest message and fail every later request.
        """
        roles = [turn.role for turn in self.messages]
        indices = find_new_messages(roles, continues=True)
        has_answer = any(role == "assistant" and index not in indices for index, role in enumerate(roles))
        has_call = any(block.type == "tool_use" for turn in self.messages for block in turn.content or ())
        return set() if has_answer or has_call else {index for index in indices if roles[index] != "assistant"}


class MessageRequest(CountRequest, generation_fields.GenerationFields):
    """Body of POST /v1/messages."""

    max_tokens: Annotated[
        field_types.BudgetOrZero, Field(description=f"{field_types.BUDGET}, or 0 to cache the prompt")
    ]
    stop_sequences: field_types.Stops | None = optional(field_types.STOPS)

    def stops(self) -> Sequence[str]:
        return [*(self.stop_sequences or ()), *super().stops()]

    def reasoning_token_limit(self) -> int | None:
        common_limit = super().reasoning_token_limit()
        return self.thinking.budget_tokens if common_limit is None and self.thinking else common_limit

    def answer_formats(self) -> list[generation_fields.AnswerFormat]:
        formats = super().answer_formats()
        path, output_format = self.requested_format()
        if output_format:
            formats.append(generation_fields.AnswerFormat(path, output_format.type, output_format.json_schema))
        return formats


def _add_tool(toolbox: Toolbox, tool: MessageTool, path: str) -> None:
    if tool.type in (None, "custom"):
        name = require_field(tool.name, f"{path}.name")
        examples = [f"Example input: {field_types.as_text(example)}" for example in tool.input_examples or ()]
        text = join_lines([tool.description, *examples])
        toolbox.tools.append(ToolDefinition(name, text, tool.input_schema, bool(tool.strict), path, "input_schema"))
    elif tool.type == "function":
        raise bad_request(f"{path}.type: remove it, and give the tool as name and input_schema", f"{path}.type")
    else:
        toolbox.omit(path)


def _normalize_turn(turn: Turn, index: int, toolbox: Toolbox, media: MediaReader) -> list[PlainMessage]:
    path = f"messages[{index}].content"
    attachments = media.read_attachments(turn, f"messages[{index}]", turn.role)
    if turn.role == "system":
        messages = _normalize_blocks(turn.role, turn.content or (), path, toolbox, media)
        return [message for message in messages if message["content"]]
    blocks = require_field(turn.content, path, _BLOCKS_DESCRIPTION)
    messages = _normalize_blocks(turn.role, blocks, path, toolbox, media)
    messages[-1]["content"] = attachments + messages[-1]["content"]
    return messages


def _normalize_blocks(
    role: str, blocks: Sequence[Block], path: str, toolbox: Toolbox, media: MediaReader
) -> list[PlainMessage]:
    """Convert content blocks to messages. Tool results become separate messages, before the user's text.

    `toolbox` receives the tools that the blocks define, and the paths of ignored blocks.
    """
    results = []
    texts = []
    reasoning_parts = []
    calls = []
    # Agents put a file that a tool has read, such as a PDF, beside its result. The user cannot correct that part.
    if any(block.type == "tool_result" for block in blocks):
        media = media.for_message(is_new=False)
    for index, block in enumerate(blocks):
        block_path = f"{path}[{index}]"
        if block.type in _TOOL_CHANGES or block.type.endswith(_HOSTED_TOOL_SUFFIXES):
            _add_tool_or_ignore(toolbox, block, block_path)
        elif block.type not in _BLOCK_TYPES:
            texts.append(media.read(dict(block), block_path, role))
        elif block.type == "text":
            texts.append(require_field(block.text, f"{block_path}.text"))
        elif role != ("user" if block.type == "tool_result" else "assistant"):
            type_path = f"{block_path}.type"
            raise bad_request(f"{type_path}: a {block.type} block does not belong to the role {role}", type_path)
        elif block.type == "tool_result":
            result = plain_result(block.tool_use_id, block.content, f"{block_path}.content", media)
            result["content"] = f"Error: {result['content']}" if block.is_error else result["content"]
            results.append(result)
        elif block.type == "tool_use":
            calls.append(plain_call(block.id, block.name, parse_arguments(block.input)))
        elif block.thinking:
            reasoning_parts.append(block.thinking)
    message: PlainMessage = {"role": role, "content": join_parts(texts)}
    message |= {"tool_calls": calls} if calls else {}
    message |= {REASONING_KEY: "\n".join(reasoning_parts)} if reasoning_parts else {}
    return results if results and not texts else [*results, message]


def _add_tool_or_ignore(toolbox: Toolbox, block: Block, path: str) -> None:
    if block.type == "tool_addition" and block.tool and block.tool.definition:
        _add_tool(toolbox, block.tool.definition, f"{path}.tool.definition")
    elif block.type not in _TOOL_CHANGES:
        toolbox.ignored_fields.append(path)
