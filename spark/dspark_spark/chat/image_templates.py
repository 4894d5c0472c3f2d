"""Gives images as content parts to the chat templates that take them.

Such a template decides where an image stands and what surrounds it. It writes a marker, such as `<image>`, which is
then replaced by the image's tokens. Any other template gets an `ImagePlaceholder` within the message's text.
"""

import re
from collections.abc import Callable, Iterable

from msgspec import Struct

from dspark.models.text.control_text import any_of
from dspark_spark.chat.message_order import SAMPLE_FUNCTION
from dspark_spark.chat.messages import PlainMessage, plain_call
from dspark_spark.requests.tokenizer import APPENDED

_BEFORE = "sample0before"
_AFTER = "sample0after"
_SAMPLE_PARTS = [{"type": "text", "text": _BEFORE}, {"type": "image"}, {"type": "text", "text": _AFTER}]
_MARKER_IN_SAMPLE = re.compile(rf"{_BEFORE}\s*([<\[]\S+[>\]])\s*{_AFTER}")


class ImageSupport(Struct, frozen=True):
    """The `marker` that a template writes for an image part, and the `roles` in whose messages it does."""

    marker: str
    roles: tuple[str, ...]

    def split_into_parts(
        self, messages: Iterable[PlainMessage], placeholders: Iterable[str]
    ) -> tuple[list[PlainMessage], list[str]]:
        """Return the messages with image parts where the template takes them, and the placeholder of each such part."""
        pattern = re.compile(f"({any_of(placeholders)})")
        converted_messages = []
        replaced_placeholders = []
        for message in messages:
            if message["role"] not in self.roles or APPENDED in message or not pattern.search(message["content"]):
                converted_messages.append(message)
                continue
            parts = []
            for piece in filter(None, pattern.split(message["content"])):
                if pattern.fullmatch(piece):
                    parts.append({"type": "image"})
                    replaced_placeholders.append(piece)
                else:
                    parts.append({"type": "text", "text": piece})
            converted_messages.append(message | {"content": parts})
        return converted_messages, replaced_placeholders


def probe_image_support(render: Callable[..., str]) -> ImageSupport | None:
    """Return how the template writes image parts, or None if it does not.

    `render` takes messages, and returns their prompt, or an empty string if the template refuses them.
    """
    try:
        return _probe(render)
    except Exception:  # a template that expects a string may fail in any way on a list
        return None


def _probe(render: Callable[..., str]) -> ImageSupport | None:
    marker_match = _MARKER_IN_SAMPLE.search(render({"role": "user", "content": _SAMPLE_PARTS}))
    if marker_match is None:
        return None
    marker = marker_match[1]
    call = plain_call("a" * 9, SAMPLE_FUNCTION, {"x": 1})
    prompt_with_result = render(
        {"role": "user", "content": "hello"},
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "content": _SAMPLE_PARTS, "tool_call_id": call["id"]},
    )
    # Gemma 4's earlier templates accept content parts in a tool result, but leave its images out.
    keeps_result = all(prompt_with_result.count(text) == 1 for text in (_BEFORE, marker, _AFTER))
    return ImageSupport(marker, ("user", "tool") if keeps_result else ("user",))
