"""The child process in which a server renders the chats of large requests. The payloads are its parent's pickles."""

from __future__ import annotations

import pickle

from dspark import system
from dspark.models.text import chat_template
from dspark.models.text.chat_renderer import ChatRenderer
from dspark.process.calls import child
from dspark.process.calls.messages import Reply

MAX_MEMORY_BYTES = 256 * 2**20
MAX_TEXT_CHARS = 2**24
"""Four times the text of the largest body. A template that indents a deeply nested value can write gigabytes."""


class _Functions:
    _renderer: ChatRenderer

    def load(self, payload: bytes) -> Reply:
        self._renderer = pickle.loads(payload)
        return Reply()

    def render(self, payload: bytes) -> Reply:
        chat, fixed_time = pickle.loads(payload)
        chat_template.fixed_time.set(fixed_time)
        text = self._renderer.render(chat)
        if len(text) > MAX_TEXT_CHARS:
            raise MemoryError
        return Reply(payload=text.encode("utf-8", "surrogatepass"))  # covers are lone surrogates


if __name__ == "__main__":
    system.limit_memory(MAX_MEMORY_BYTES)
    functions = _Functions()
    child.serve(lambda: {"load": functions.load, "render": functions.render})
