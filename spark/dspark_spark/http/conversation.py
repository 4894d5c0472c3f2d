"""A conversation with its tools, from the request's fields to prompt token ids."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from dspark_spark.http.errors import bad_request, clip
from dspark_spark.http.messages import PlainMessage, plain_messages
from dspark_spark.http.prompts import Ids, check_size, most_bytes, not_empty, text_end
from dspark_spark.http.schema import Message, TemplateFields
from dspark_spark.http.tokenizer import ChatTokenizer
from dspark_spark.http.tools.dialect import ToolDialect
from dspark_spark.http.tools.offer import ToolOffer, tool_offer

_OWN_VARIABLES = {"self", "messages", "tools", "add_generation_prompt", "continue_final_message", "add_special"}


@dataclass(frozen=True, slots=True)
class Conversation:
    """variables: the client's, for the template. param: the field that the messages came from."""

    messages: list[PlainMessage]
    offer: ToolOffer | None
    variables: Mapping[str, Any] = field(default_factory=dict)
    param: str = "messages"
    add_generation_prompt: bool = True
    continues: bool = False
    add_special: bool = False

    def prompt(self, tokenizer: ChatTokenizer, dialect: ToolDialect, max_context: int, truncated: bool = False) -> Ids:
        """truncated: only the end will be used, so that a text of any length will do. Raises ApiError 400."""
        for name in _OWN_VARIABLES & self.variables.keys():
            raise bad_request(f"chat_template_kwargs: the server sets {name}; remove it", "chat_template_kwargs")
        messages, variables = dialect.for_template(self.messages, self.offer.shown if self.offer else ())
        variables |= self.variables
        others = [*variables.values(), *(message["tool_calls"] for message in messages if "tool_calls" in message)]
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
    continues, choice = bool(fields.continue_final_message), fields.tool_choice
    if continues and fields.add_generation_prompt:
        message = "continue_final_message: add_generation_prompt would begin a new message; keep one of them"
        raise bad_request(message, "continue_final_message")
    offer = tool_offer(
        {f"tools[{index}].function": tool.function for index, tool in enumerate(fields.tools or ())},
        choice.type if choice else "auto",
        choice.function.name if choice and choice.function else None,
        fields.parallel_tool_calls,
    )
    return Conversation(
        plain_messages(messages),
        offer,
        fields.chat_template_kwargs or {},
        add_generation_prompt=fields.add_generation_prompt is not False and not continues,
        continues=continues,
        add_special=bool(fields.add_special_tokens),
    )


def _last_bytes(messages: list[PlainMessage], room: int) -> list[PlainMessage]:
    """All turns, since templates count them, with no more text than the last `room` bytes."""
    kept = []
    for message in reversed(messages):
        kept.append({**message, "content": text_end(message["content"], room)})
        room -= len(kept[-1]["content"].encode())
    return kept[::-1]
