"""The child process in which a server renders the chat template for large requests, with a limit on its memory.

The server first calls `load` with the JSON of `ChatRenderer.describe`, and then `render` with that of each chat.
"""

import json
from datetime import datetime

from dspark import system
from dspark.models.text import chat_template
from dspark.models.text.chat_renderer import ChatRenderer, ChatTemplateInput
from dspark.process.calls import child
from dspark.process.calls.messages import CallReply

MAX_MEMORY_BYTES = 256 * 2**20
MAX_REPLY_BYTES = 32 * 2**20
"""Eight times the largest request body. A template that indents a deeply nested value can write gigabytes."""


class _RenderService:
    _renderer: ChatRenderer

    def load(self, payload: bytes) -> CallReply:
        self._renderer = ChatRenderer.from_description(json.loads(payload))
        return CallReply()

    def render(self, payload: bytes, fixed_time: str | None) -> CallReply:
        chat_template.fixed_time.set(datetime.fromisoformat(fixed_time) if fixed_time else None)
        # The text may have lone surrogates (see `control_text.py`), each of which would need an error handler in UTF-8.
        text = self._renderer.render(ChatTemplateInput(*json.loads(payload))).encode("unicode_escape")
        if len(text) > MAX_REPLY_BYTES:
            raise MemoryError
        return CallReply(payload=text)


if __name__ == "__main__":
    system.limit_memory(MAX_MEMORY_BYTES)
    service = _RenderService()
    child.serve(lambda: {"load": service.load, "render": service.render})
