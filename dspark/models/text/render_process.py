"""The child process in which a server renders the chats of large requests. The payloads of its calls are JSON."""

import json
from datetime import datetime

from dspark import system
from dspark.models.text import chat_template
from dspark.models.text.chat_renderer import ChatRenderer, ChatTemplateInput
from dspark.process.calls import child
from dspark.process.calls.messages import CallReply

MAX_MEMORY_BYTES = 256 * 2**20
MAX_REPLY_BYTES = 32 * 2**20
"""Eight times the largest body. A template that indents a deeply nested value can write gigabytes."""


class _Functions:
    _renderer: ChatRenderer

    def load(self, payload: bytes) -> CallReply:
        self._renderer = ChatRenderer.from_description(json.loads(payload))
        return CallReply()

    def render(self, payload: bytes, fixed_time: str | None) -> CallReply:
        chat_template.fixed_time.set(datetime.fromisoformat(fixed_time) if fixed_time else None)
        # Covers are lone surrogates, for each of which UTF-8's decoder would call an error handler.
        text = self._renderer.render(ChatTemplateInput(*json.loads(payload))).encode("unicode_escape")
        if len(text) > MAX_REPLY_BYTES:
            raise MemoryError
        return CallReply(payload=text)


if __name__ == "__main__":
    system.limit_memory(MAX_MEMORY_BYTES)
    functions = _Functions()
    child.serve(lambda: {"load": functions.load, "render": functions.render})
