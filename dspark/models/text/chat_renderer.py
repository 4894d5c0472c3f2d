"""Turns a conversation into the text of its prompt. This needs no vocabulary, so a light child process can do it.

A client must not be able to inject control tokens, such as `<|im_start|>`, by spelling them in a message. So
`ControlText` *covers* them with placeholder characters before the template runs, and the tokenizer later encodes the
covered text as plain text.
"""

from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple

from msgspec import Struct

from dspark.models.text.chat_template import ChatTemplate, ChatTemplateError
from dspark.models.text.control_text import ControlText, reveal_tags

NO_TEMPLATE = "this model has no chat template: use /v1/completions"


class ChatTemplateInput(NamedTuple):
    """What a request gives the chat template."""

    messages: Sequence[Mapping[str, Any]]
    add_generation_prompt: bool
    variables: Mapping[str, Any]


class ChatRenderer(Struct, frozen=True):
    """A model's chat template with its control tokens."""

    template: ChatTemplate | None
    control: ControlText
    special_texts: Mapping[int, str]  # the spelling of each special token, by its id

    def describe(self) -> dict[str, Any]:
        """Return the JSON values from which `from_description` builds an equal renderer."""
        return {
            "template": self.template and [self.template.source, self.template.special_tokens],
            "special_texts": list(self.special_texts.items()),
            "markers": self.control.flagless,
        }

    @classmethod
    def from_description(cls, description: Mapping[str, Any]) -> ChatRenderer:
        special_texts = dict(description["special_texts"])
        control = ControlText(special_texts.values(), description["markers"])
        if description["template"] is None:
            return cls(None, control, special_texts)
        source, named_tokens = description["template"]
        return cls(ChatTemplate(source, named_tokens, control.uncover), control, special_texts)

    def render(self, chat: ChatTemplateInput) -> str:
        """Render the template, and cover the control tokens that clients have spelled out. Raises ChatTemplateError."""
        if self.template is None:
            raise ChatTemplateError(NO_TEMPLATE)
        covered_messages = [self.control.cover_message(message) for message in chat.messages]
        for message in covered_messages:  # `ChatTokenizer.encode_chat` describes these two keys
            for part in message.pop("appended", ()):
                message["content"] += self.special_texts[part] if isinstance(part, int) else part
            if message.pop("has_null_content", False):
                message["content"] = None
        variables = {name: self.control.cover(value) for name, value in chat.variables.items()}
        try:
            return reveal_tags(self.template.render(covered_messages, chat.add_generation_prompt, **variables))
        except ChatTemplateError as error:
            raise ChatTemplateError(self.control.uncover(str(error))) from None


RenderHook = Callable[[ChatRenderer, ChatTemplateInput, Callable[[str], list[int]]], str]
"""A function that replaces `ChatRenderer.render`. Its last argument tokenizes any piece of a rendered text."""

render_hook: ContextVar[RenderHook | None] = ContextVar("render_hook", default=None)
"""The hook by which a server chooses where a request's chats are rendered, and limits the text that is tokenized."""
