"""Defines `Conversation`, the form to which all chat APIs convert a request, and renders it to prompt token ids.

Rendering applies the model's chat template through a `TemplateAdapter`, which rewrites messages and tools into the
shapes that this template supports. It also drops old messages if the request allows that, and inserts images.
"""

import json
import re
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import replace
from typing import Any

from msgspec import Struct

from dspark.images.interface import PreparedImage
from dspark.models.text.chat_template import IN_REASONING
from dspark.models.text.control_text import any_of
from dspark_spark.chat.documents import Document, template_shows_documents, write_documents
from dspark_spark.chat.image_parts import ImagePart
from dspark_spark.chat.image_templates import ImageSupport
from dspark_spark.chat.media import ONLY_TEXT_MODEL, MediaReader
from dspark_spark.chat.messages import REASONING_KEY, PlainMessage, merge_adjacent, plain_messages, require_field
from dspark_spark.chat.order_check import adapt_to_order
from dspark_spark.chat.rendering import rendering_within
from dspark_spark.chat.tools.selection import Toolbox, ToolDefinition, ToolSelection
from dspark_spark.chat.tools.template_adapter import TemplateAdapter, simplify_tools
from dspark_spark.engine.api import SamplingParams
from dspark_spark.requests.chat_fields import Message, TemplateFields, ToolChoice
from dspark_spark.requests.errors import ContextOverflowError, bad_request, clip
from dspark_spark.requests.prompts import (
    Ids,
    TokenizedPrompt,
    check_size,
    require_tokens,
    splice_images,
)
from dspark_spark.requests.sampling_parameters import max_prompt_tokens
from dspark_spark.requests.text_limit import TextLimit
from dspark_spark.requests.tokenizer import APPENDED, ServingTokenizer

RESERVED_VARIABLES = {"self", "messages", "tools", "add_generation_prompt", "continue_final_message", "add_special"}
"""The template variables that the server sets, and that requests therefore may not."""
_OTHER_PROMPT_KEYS = ("tool_calls", "tool_responses", APPENDED)
"""The message keys besides `content` that reach the prompt, and so count towards its size."""
_BILLING_HEADER = re.compile(r"x-anthropic-billing-header:(?: ?[\w-]++=[^;\s]*+;?)++\s*")
"""The header that opens Claude Code's system prompt. It is removed, since its changing values defeat prefix caching."""


class _TemplateRefusedError(Exception):
    """The chat template has raised an error."""


class Conversation(Struct, frozen=True):
    """The messages, tools and template options of a request, in the form that all chat APIs are converted to.

    A message's content has a placeholder for each of the `image_parts`. `with_images` fills in `images`, which has the
    preprocessed image for each placeholder.
    """

    messages: list[PlainMessage]
    selection: ToolSelection | None
    variables: Mapping[str, Any] = {}  # the client's `chat_template_kwargs`
    param: str = "messages"  # the request field that error messages name
    add_generation_prompt: bool = True
    continues: bool = False  # whether the answer continues the last message
    add_special: bool = False  # whether the tokenizer adds special tokens such as BOS
    enable_reasoning: bool | None = None  # None if the request does not say
    answer_schema: Mapping[str, Any] | None = None  # the schema of a JSON answer
    drops_oldest: bool = False  # whether old messages may be dropped to fit the context
    ignored_fields: Sequence[str] = ()  # the paths of the request fields that have no effect
    effort: tuple[str, str | None] = ("", None)  # the requested reasoning effort, as (field path, value)
    documents: Sequence[Document] = ()  # texts that the client has retrieved for the model
    image_parts: Sequence[ImagePart] = ()
    images: Mapping[str, PreparedImage] = {}
    begun_reasoning: PlainMessage | None = None
    """A message with unfinished reasoning and the markup that opens it. Both follow the generation prompt."""

    def continues_reasoning(self, adapter: TemplateAdapter) -> bool:
        """Return whether the answer continues the reasoning of the last message, which has no content or calls."""
        parser = adapter.reasoning_parser
        if not (self.continues and parser and parser.reasoning_opening and len(self.messages) > 1):
            return False
        last = self.messages[-1]
        if last["role"] != "assistant" or REASONING_KEY not in last or last["content"] or "tool_calls" in last:
            return False
        return adapter.switches.is_enabled(self.enable_reasoning, self.variables) is not False

    def with_images(
        self, images: Mapping[str, PreparedImage], omitted: Sequence[tuple[ImagePart, str]]
    ) -> Conversation:
        """Return the conversation with its `images`, and with a note that gives the reason for each `omitted` one."""
        messages = self.messages
        if omitted:
            notes = {str(part.placeholder): f"[An image was left out: {reason}.]" for part, reason in omitted}
            placeholders = re.compile(any_of(notes))
            messages = [
                message | {"content": placeholders.sub(lambda found: notes[found[0]], message["content"])}
                for message in messages
            ]
        ignored_fields = [*self.ignored_fields, *(part.path for part, _ in omitted)]
        return replace(self, messages=messages, ignored_fields=ignored_fields, image_parts=(), images=images)

    def ignored(self, adapter: TemplateAdapter) -> list[str]:
        """Return the fields that have no effect. The reasoning effort is not among them if this model supports it."""
        effort_path, effort = self.effort
        return [
            field_path
            for field_path in self.ignored_fields
            if not (field_path == effort_path and effort in adapter.switches.efforts)
        ]

    def truncate_history(
        self, tokenizer: ServingTokenizer, adapter: TemplateAdapter, max_context: int, params: SamplingParams
    ) -> Conversation:
        """Drop the oldest messages until an answer fits into the context, or until none is left to drop.

        System messages stay, a tool result is dropped with its call, and the remainder begins with a user message. Up
        to a third of the history's budget stays unused, so that the next turns are cut at the same message and hit the
        prefix cache.
        """
        messages = self.messages

        def messages_from(start: int) -> Conversation:
            earlier = messages[:start]
            starts_with_user = messages[start]["role"] == "user"
            question = [] if starts_with_user else [message for message in earlier if message["role"] == "user"][-1:]
            system = [message for message in earlier if message["role"] == "system"]
            return replace(self, messages=[*system, *question, *messages[start:]])

        def token_count(start: int) -> int:
            try:
                return len(messages_from(start).render(tokenizer, adapter, TextLimit(max_context, self.param)).ids)
            except ContextOverflowError:
                return max_context

        cut_indices = [index for index, message in enumerate(messages) if message["role"] in ("user", "assistant")]
        if not cut_indices or (full_tokens := token_count(0)) <= max_prompt_tokens(params, max_context):
            return self
        min_tokens = token_count(cut_indices[-1])
        budget_tokens = max_prompt_tokens(params, max_context, min_tokens)
        if full_tokens <= budget_tokens:
            return self
        # The candidates are the cuts that keep at most `budget_tokens` and at least `min_kept_tokens`.
        first = bisect_left(cut_indices, True, hi=len(cut_indices) - 1, key=lambda i: token_count(i) <= budget_tokens)
        min_kept_tokens = budget_tokens - (budget_tokens - min_tokens) // 3
        end = bisect_left(cut_indices, True, lo=first + 1, key=lambda i: token_count(i) < min_kept_tokens)
        # Take the candidate with the most trailing zero bits (`n & -n` is the lowest set bit, and 0 always wins).
        # That choice is stable while the range moves on by half its length or more.
        roundest = max(range(first, end), key=lambda number: number & -number or len(cut_indices))
        return messages_from(cut_indices[roundest])

    def prompt(self, tokenizer: ServingTokenizer, adapter: TemplateAdapter, max_context: int) -> Ids:
        """Return the token ids of the whole prompt, also if they exceed the context somewhat. Raises ApiError 400."""
        return self.render(tokenizer, adapter, TextLimit(max_context, self.param, counts_only=True)).ids

    def render(self, tokenizer: ServingTokenizer, adapter: TemplateAdapter, limit: TextLimit) -> TokenizedPrompt:
        """Apply the chat template, and return the prompt's token ids with its images. Raises ApiError 400."""
        # Some renderings below only probe the template. They are limited in size, but never truncated, which would
        # falsify the probe.
        with rendering_within(TextLimit(limit.max_context, self.param, counts_only=True)):
            if self.documents:
                return self._place_documents(tokenizer, adapter).render(tokenizer, adapter, limit)
            if self.continues_reasoning(adapter):
                return self._with_begun_reasoning(tokenizer, adapter, limit).render(tokenizer, adapter, limit)
            # Render first, which refuses a prompt that is too large for the check of the message order.
            prompt = self._render(tokenizer, adapter, limit)
            adapted = self._adapt_to_order(tokenizer, adapter)
            return prompt if adapted is adapter else self._render(tokenizer, adapted, limit)

    def _with_begun_reasoning(
        self, tokenizer: ServingTokenizer, adapter: TemplateAdapter, limit: TextLimit
    ) -> Conversation:
        """Return the conversation with the last message moved to `begun_reasoning`, after the generation prompt.

        If it stayed in the history, the template would close its reasoning, trim it or leave it out.
        """
        assert adapter.reasoning_parser is not None
        *earlier, last = self.messages
        without_last = replace(
            self, messages=earlier, add_generation_prompt=True, continues=False, enable_reasoning=True
        )
        opening = adapter.reasoning_parser.opening_after(without_last.render(tokenizer, adapter, limit).ids)
        return replace(without_last, begun_reasoning=last | {APPENDED: opening})

    def _place_documents(self, tokenizer: ServingTokenizer, adapter: TemplateAdapter) -> Conversation:
        """Return the conversation with its `documents` among the template's variables, or else in a message."""
        has_tools = bool(self.selection and self.selection.listed)
        variables = adapter.switches.variables(self.enable_reasoning, self.effort[1], self.variables)
        if template_shows_documents(tokenizer, adapter, self.documents, self.messages, has_tools, variables):
            return replace(self, documents=(), variables={**self.variables, "documents": self.documents})
        return replace(self, documents=(), messages=write_documents(self.messages, self.documents))

    def _adapt_to_order(self, tokenizer: ServingTokenizer, adapter: TemplateAdapter) -> TemplateAdapter:
        arguments = {
            "add_generation_prompt": self.add_generation_prompt,
            "add_special": False,
            **adapter.switches.variables(self.enable_reasoning, self.effort[1], self.variables),
        }
        has_tools = bool(self.selection and self.selection.listed)
        return adapt_to_order(tokenizer, adapter, self._messages_for(tokenizer), has_tools, arguments)

    def _messages_for(self, tokenizer: ServingTokenizer) -> list[PlainMessage]:
        """Return the messages that the model sees. As in Ollama, a leading system message replaces the model's."""
        messages = _without_billing_header(self.messages)
        if tokenizer.default_system_prompt and messages[0]["role"] != "system":
            return [{"role": "system", "content": tokenizer.default_system_prompt}, *messages]
        return messages

    def _render(self, tokenizer: ServingTokenizer, adapter: TemplateAdapter, limit: TextLimit) -> TokenizedPrompt:
        for name in RESERVED_VARIABLES & self.variables.keys():
            raise bad_request(f"chat_template_kwargs: the server sets {name}; remove it", "chat_template_kwargs")
        listed_tools = self.selection.listed if self.selection else ()
        try:
            return self._render_with_tools(listed_tools, tokenizer, adapter, limit)
        except _TemplateRefusedError as error:
            refusal = str(error)
        if adapter.lists_tools and (tools := simplify_tools(tokenizer, adapter, listed_tools)) != list(listed_tools):
            with suppress(_TemplateRefusedError):
                return self._render_with_tools(tools, tokenizer, adapter, limit)
        raise bad_request(f"{self.param}: the chat template refuses them: {clip(refusal)}", self.param)

    def _render_with_tools(
        self,
        listed_tools: Sequence[ToolDefinition],
        tokenizer: ServingTokenizer,
        adapter: TemplateAdapter,
        limit: TextLimit,
    ) -> TokenizedPrompt:
        may_answer = not (self.selection and self.selection.required)
        messages = self._messages_for(tokenizer)
        messages, variables = adapter.for_template(messages, listed_tools, self.answer_schema if may_answer else None)
        variables |= adapter.switches.variables(self.enable_reasoning, self.effort[1], self.variables)
        messages = [*messages, self.begun_reasoning] if self.begun_reasoning else messages
        other_prompt_values = [
            *variables.values(),
            *(message[key] for message in messages for key in _OTHER_PROMPT_KEYS if key in message),
        ]
        texts = [json.dumps(value, ensure_ascii=False) for value in other_prompt_values]
        if not limit.truncated_side:
            texts += [message["content"] for message in messages]
        check_size(tokenizer, texts, limit.max_context, self.param)
        if self.continues or self.begun_reasoning:
            variables["continue_final_message"] = IN_REASONING if self.begun_reasoning else True
        image_markers = [*self.images]
        if self.images and adapter.image_support:
            image_markers.append(adapter.image_support.marker)
        try:
            with rendering_within(limit, image_markers):
                prompt = self._encode(tokenizer, adapter, messages, variables)
        except (ValueError, RecursionError) as error:  # Hermes's template recurses for ever on a list of types
            raise _TemplateRefusedError(error) from None
        require_tokens(prompt.ids, self.param)
        return prompt

    def _encode(
        self,
        tokenizer: ServingTokenizer,
        adapter: TemplateAdapter,
        messages: list[PlainMessage],
        variables: Mapping[str, Any],
    ) -> TokenizedPrompt:
        arguments = {"add_generation_prompt": self.add_generation_prompt, "add_special": self.add_special, **variables}
        if not self.images:
            return TokenizedPrompt(tuple(tokenizer.encode_chat(messages, **arguments)))
        # Negative ids stand for the images, since no token has such an id.
        id_by_placeholder = {placeholder: -number for number, placeholder in enumerate(self.images, 1)}
        ids = None
        if adapter.image_support is not None:
            ids = self._encode_image_parts(tokenizer, adapter.image_support, id_by_placeholder, messages, arguments)
        if ids is None:
            ids = tokenizer.encode_chat_with_placeholders(id_by_placeholder, messages, **arguments)
        return splice_images(ids, {id_by_placeholder[placeholder]: image for placeholder, image in self.images.items()})

    def _encode_image_parts(
        self,
        tokenizer: ServingTokenizer,
        support: ImageSupport,
        id_by_placeholder: dict[str, int],
        messages: list[PlainMessage],
        arguments: Mapping[str, Any],
    ) -> list[int] | None:
        """Encode the messages with their images as content parts, and give each marker the id of its image.

        Return None if the template refuses the parts, or if the prompt does not have exactly one marker for each.
        """
        # A message can be continued only if its content is a string.
        finished_count = len(messages) - 1 if self.continues or self.begun_reasoning else len(messages)
        finished, placeholders = support.split_into_parts(messages[:finished_count], id_by_placeholder)
        marker_id = min(id_by_placeholder.values()) - 1
        id_by_text = id_by_placeholder | {support.marker: marker_id}
        try:
            ids = tokenizer.encode_chat_with_placeholders(id_by_text, finished + messages[finished_count:], **arguments)
        except ValueError:
            return None
        if ids.count(marker_id) != len(placeholders):
            return None
        image_ids = (id_by_placeholder[placeholder] for placeholder in placeholders)
        return [next(image_ids) if token_id == marker_id else token_id for token_id in ids]


def chat_conversation(
    fields: TemplateFields, messages: Sequence[Message], image_refusal: str | None = ONLY_TEXT_MODEL
) -> Conversation:
    """Convert a chat or /tokenize request. Special tokens are not added by default: templates write their own BOS.

    `image_refusal` says why the server takes no images, and is None if it does.
    """
    continues = bool(fields.continue_final_message)
    choice = fields.tool_choice
    if continues and fields.add_generation_prompt:
        message = "continue_final_message: add_generation_prompt would begin a new message; keep one of them"
        raise bad_request(message, "continue_final_message")
    toolbox = Toolbox()
    for index, tool in enumerate(fields.tools or ()):
        path = f"tools[{index}].{tool.type}"
        if tool.type == "function":
            function = require_field(tool.function, path, "an object with name, description and parameters")
            toolbox.add_function(path, function)
        elif tool.type == "custom":
            toolbox.add_custom(path, require_field(tool.custom, path, "an object with name, description and format"))
        else:
            toolbox.omit(f"tools[{index}]")
    enable_reasoning, effort = fields.requested_reasoning()
    media = MediaReader(toolbox.ignored_fields, image_refusal)
    return Conversation(
        merge_adjacent(plain_messages(messages, media, continues=continues), ("assistant",)),
        toolbox.select(*_parse_tool_choice(choice), fields.parallel_tool_calls),
        fields.chat_template_kwargs or {},
        add_generation_prompt=fields.add_generation_prompt is not False and not continues,
        continues=continues,
        add_special=bool(fields.add_special_tokens),
        enable_reasoning=enable_reasoning,
        ignored_fields=toolbox.ignored_fields + non_default_fields(effort, ("verbosity", fields.verbosity)),
        effort=effort,
        documents=fields.documents or (),
        image_parts=media.images,
    )


def non_default_fields(effort: tuple[str, str | None], verbosity: tuple[str, str | None]) -> list[str]:
    """Return the field paths of `effort` and `verbosity`, each only if it asks for more than the neutral value."""
    return [path for (path, value), usual in ((effort, "none"), (verbosity, "medium")) if value not in (None, usual)]


def _parse_tool_choice(choice: ToolChoice | None) -> tuple[str, list[str | None] | None]:
    """Return the mode and the tool names of `choice`, as `Toolbox.select` takes them."""
    if choice is None or choice.type in ("auto", "none", "required"):
        return choice.type if choice else "auto", None
    if choice.type != "allowed_tools":
        tool_reference = choice.function or choice.custom
        return choice.type, [tool_reference.name if tool_reference else None]
    allowed = require_field(choice.allowed_tools, "tool_choice.allowed_tools", "an object with mode and tools")
    return allowed.mode, [reference.name for tool in allowed.tools if (reference := tool.function or tool.custom)]


def _without_billing_header(messages: list[PlainMessage]) -> list[PlainMessage]:
    first, *rest = messages
    if first["role"] != "system" or not (header_match := _BILLING_HEADER.match(first["content"])):
        return messages
    text = first["content"][header_match.end() :]
    return [first | {"content": text}, *rest] if text or not rest else rest
