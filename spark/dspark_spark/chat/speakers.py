"""Writes the `name` of a message's author into its text.

Hardly any chat template shows a name, and the fixes of `message_order` merge messages. In the text, it survives both.
"""

from collections.abc import Sequence
from typing import Any

from dspark.models.text.inline_reasoning import split_reasoning


def write_speakers(messages: Sequence[dict[str, Any]], names: Sequence[str | None]) -> list[dict[str, Any]]:
    """Return the normalized `messages`, each text beginning with `NAME: `. `names` has an entry for each message.

    A name is left out if it tells the model nothing: if it repeats the role, is on a tool result, or belongs to the
    only assistant. The model would also copy that assistant's name into its answer.
    """
    named = list(zip(messages, names, strict=True))
    assistant_names = {name for message, name in named if name and message["role"] == "assistant"}
    unnamed_roles = ("tool",) if len(assistant_names) > 1 else ("tool", "assistant")
    return [
        _with_speaker(message, name)
        if name and name.casefold() != message["role"] and message["role"] not in unnamed_roles
        else message
        for message, name in named
    ]


def _with_speaker(message: dict[str, Any], name: str) -> dict[str, Any]:
    text = message["content"]
    # Templates recognise inline reasoning only at the start of an answer.
    reasoning, words = split_reasoning(text) if message["role"] == "assistant" else ("", text)
    return message | {"content": f"{reasoning}{name}: {words}"} if words else message
