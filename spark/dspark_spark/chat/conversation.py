"""A conversation with its tools, from the request's fields to prompt token ids."""

from __future__ import annotations

import json
import re
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from dspark_spark.chat.messages import PlainMessage, joined, plain_messages, present
from dspark_spark.chat.tools.dialect import ToolDialect
from dspark_spark.chat.tools.offer import Toolbox, ToolOffer
from dspark_spark.engine.api import SamplingParams
from dspark_spark.requests.errors import ContextOverflowError, bad_request, clip
from dspark_spark.requests.prompts import Ids, check_size, most_bytes, not_empty, text_end
from dspark_spark.requests.sampling_parameters import prompt_room
from dspark_spark.requests.schema import Message, TemplateFields, ToolChoice
from dspark_spark.requests.tokenizer import APPENDED, ChatTokenizer

OWN_VARIABLES = {"self", "messages", "tools", "add_generation_prompt", "continue_final_message", "add_special"}
_BESIDE_CONTENT = ("tool_calls", "tool_responses", APPENDED)
"""What else of a message the prompt has, and what therefore counts towards its size."""
_ATTRIBUTION = re.compile(r"x-anthropic-billing-header:(?: ?[\w-]++=[^;\s]*+;?)++\s*")
"""Claude Code begins its system text with this, also through proxies. Its values change, and would spoil the cache."""


@dataclass(frozen=True, slots=True)
class Conversation:
    """variables: the client's, for the template. param: the field that the messages came from.

    thinks: whether a thinking model should, if the request says. answer_schema: of an answer that is JSON.
    drops_oldest: to fit the context. passed_over: the paths of wishes that have no effect. effort: the path and
    the value of the wish for a degree of thinking.
    """

    messages: list[PlainMessage]
    offer: ToolOffer | None
    variables: Mapping[str, Any] = field(default_factory=dict)
    param: str = "messages"
    add_generation_prompt: bool = True
    continues: bool = False
    add_special: bool = False
    thinks: bool | None = None
    answer_schema: Mapping[str, Any] | None = None
    drops_oldest: bool = False
    passed_over: Sequence[str] = ()
    effort: tuple[str, str | None] = ("", None)

    def ignored(self, dialect: ToolDialect) -> list[str]:
        """`passed_over`, without the effort where this model takes it."""
        path, effort = self.effort
        return [one for one in self.passed_over if not (one == path and effort in dialect.switches.efforts)]

    def latest(
        self, tokenizer: ChatTokenizer, dialect: ToolDialect, max_context: int, params: SamplingParams
    ) -> Conversation:
        """Without enough of its oldest messages to leave room for an answer, or without all that can go.

        System messages stay, a result goes with its call, and what is left begins with a question. Up to a third of the
        history's room stays empty, so that the next turns are cut at the same message and find their prefix cached.
        """
        messages = self.messages

        def since(start: int) -> Conversation:
            earlier = messages[:start]
            asked = messages[start]["role"] == "user"
            question = [] if asked else [one for one in earlier if one["role"] == "user"][-1:]
            system = [one for one in earlier if one["role"] == "system"]
            return replace(self, messages=[*system, *question, *messages[start:]])

        def length(start: int) -> int:
            try:
                return len(since(start).prompt(tokenizer, dialect, max_context))
            except ContextOverflowError:
                return max_context

        starts = [index for index, one in enumerate(messages) if one["role"] in ("user", "assistant")]
        if not starts or (whole := length(0)) <= prompt_room(params, max_context):
            return self
        room = prompt_room(params, max_context, fixed := length(starts[-1]))
        if whole <= room:
            return self
        first = bisect_left(starts, True, hi=len(starts) - 1, key=lambda start: length(start) <= room)
        end = bisect_left(starts, True, lo=first + 1, key=lambda start: length(start) < room - (room - fixed) // 3)
        # The number that 2 divides most often stays the same while this range moves on by half its length or more.
        return since(starts[max(range(first, end), key=lambda number: number & -number or len(starts))])

    def prompt(self, tokenizer: ChatTokenizer, dialect: ToolDialect, max_context: int, truncated: bool = False) -> Ids:
        """truncated: only the end will be used, so that a text of any length will do. Raises ApiError 400."""
        for name in OWN_VARIABLES & self.variables.keys():
            raise bad_request(f"chat_template_kwargs: the server sets {name}; remove it", "chat_template_kwargs")
        shown, may_answer = (self.offer.shown, not self.offer.required) if self.offer else ((), True)
        messages = _without_attribution(self.messages)
        messages, variables = dialect.for_template(messages, shown, self.answer_schema if may_answer else None)
        variables |= dialect.switches.variables(self.thinks, self.effort[1], self.variables)
        others = [*variables.values(), *(one[key] for one in messages for key in _BESIDE_CONTENT if key in one)]
        texts = [json.dumps(value, ensure_ascii=False) for value in others]
        if truncated:
            messages = _last_bytes(messages, most_bytes(tokenizer, max_context))
        else:
            texts += [message["content"] for message in messages]
        check_size(tokenizer, texts, max_context, self.param)
        if self.continues:
            variables["continue_final_message"] = True
        try:
            ids = tokenizer.encode_chat(
                messages, add_generation_prompt=self.add_generation_prompt, add_special=self.add_special, **variables
            )
        except ValueError as error:
            raise bad_request(f"{self.param}: the chat template refuses them: {clip(str(error))}", self.param) from None
        return not_empty(ids, self.param)


def chat_conversation(fields: TemplateFields, messages: Sequence[Message]) -> Conversation:
    """Of a chat or /tokenize request. Special tokens are not added by default: templates write their own BOS."""
    continues = bool(fields.continue_final_message)
    choice = fields.tool_choice
    if continues and fields.add_generation_prompt:
        message = "continue_final_message: add_generation_prompt would begin a new message; keep one of them"
        raise bad_request(message, "continue_final_message")
    box = Toolbox()
    for index, tool in enumerate(fields.tools or ()):
        path = f"tools[{index}].{tool.type}"
        if tool.type == "function":
            box.add_function(path, present(tool.function, path, "an object with name, description and parameters"))
        elif tool.type == "custom":
            box.add_custom(path, present(tool.custom, path, "an object with name, description and format"))
        else:
            box.passed_over.append(f"tools[{index}]")
    thinks, effort = fields.thinking_wish()
    return Conversation(
        joined(plain_messages(messages, box.passed_over), ("assistant",)),
        box.offer(*_chosen(choice), fields.parallel_tool_calls),
        fields.chat_template_kwargs or {},
        add_generation_prompt=fields.add_generation_prompt is not False and not continues,
        continues=continues,
        add_special=bool(fields.add_special_tokens),
        thinks=thinks,
        passed_over=box.passed_over + unheard(effort, ("verbosity", fields.verbosity)),
        effort=effort,
    )


def unheard(effort: tuple[str, str | None], verbosity: tuple[str, str | None]) -> list[str]:
    """The paths of those of the two that ask for a degree."""
    return [path for (path, value), usual in ((effort, "none"), (verbosity, "medium")) if value not in (None, usual)]


def _chosen(choice: ToolChoice | None) -> tuple[str, list[str | None] | None]:
    """The mode and the names, for `Toolbox.offer`."""
    if choice is None or choice.type in ("auto", "none", "required"):
        return choice.type if choice else "auto", None
    if choice.type != "allowed_tools":
        named = choice.function or choice.custom
        return choice.type, [named.name if named else None]
    allowed = present(choice.allowed_tools, "tool_choice.allowed_tools", "an object with mode and tools")
    return allowed.mode, [named.name for tool in allowed.tools if (named := tool.function or tool.custom)]


def _without_attribution(messages: list[PlainMessage]) -> list[PlainMessage]:
    first, *rest = messages
    if first["role"] != "system" or not (found := _ATTRIBUTION.match(first["content"])):
        return messages
    text = first["content"][found.end() :]
    return [first | {"content": text}, *rest] if text or not rest else rest


def _last_bytes(messages: list[PlainMessage], room: int) -> list[PlainMessage]:
    """All turns, since templates count them, with no more text than the last `room` bytes."""
    kept = []
    for message in reversed(messages):
        kept.append({**message, "content": text_end(message["content"], room)})
        room -= len(kept[-1]["content"].encode())
    return kept[::-1]
