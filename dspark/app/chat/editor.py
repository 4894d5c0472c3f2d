"""The line editor of `dspark chat`, on prompt_toolkit. A pasted block of several lines is one question.

So Enter first inserts a line feed, and sends the question only if no more text follows within `PASTE_GAP_S`.
"""

import asyncio
import sys

from prompt_toolkit import PromptSession
from prompt_toolkit.buffer import Buffer
from prompt_toolkit.document import Document
from prompt_toolkit.filters import is_searching
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent
from prompt_toolkit.layout.processors import TabsProcessor
from prompt_toolkit.output import create_output

from dspark.app import interrupts
from dspark.process.output import streams

PASTE_GAP_S = 0.05
"""An Enter is part of a paste if more text follows within this time. Not every terminal has bracketed paste."""


def read_question(line_editor: PromptSession[str]) -> str:
    """Return the user's next input. Raises EOFError for Ctrl-D, and KeyboardInterrupt for Ctrl-C on an empty line."""
    # The running editor reads Ctrl-C as a key. While it starts or ends, the signal would leave it in a broken state.
    with interrupts.ignored():
        return line_editor.prompt(handle_sigint=False)


def editor() -> PromptSession[str]:
    """Return a line editor whose history is kept in memory only. Ctrl-C clears a half-typed line."""
    keys = KeyBindings()
    pending_sends: list[asyncio.Task[None]] = []

    async def send(buffer: Buffer, question_before_enter: Document, text_after_enter: str) -> None:
        await asyncio.sleep(PASTE_GAP_S)
        if buffer.text == text_after_enter:
            buffer.document = question_before_enter
            buffer.validate_and_handle()

    @keys.add("enter", filter=~is_searching)
    def enter(event: KeyPressEvent) -> None:
        buffer = event.current_buffer
        question_before_enter = event.current_buffer.document
        buffer.insert_text("\n")
        if pending_sends:
            pending_sends.pop().cancel()
        pending_sends.append(event.app.create_background_task(send(buffer, question_before_enter, buffer.text)))

    @keys.add("c-c", filter=~is_searching)
    def clear_or_interrupt(event: KeyPressEvent) -> None:
        if event.current_buffer.text:
            event.current_buffer.reset()
        else:
            event.app.exit(exception=KeyboardInterrupt)

    keys.add("escape", "enter")(lambda event: event.current_buffer.insert_text("\n"))
    keys.add("tab")(lambda event: event.current_buffer.insert_text("\t"))
    return PromptSession(
        "> ",
        output=create_output(streams.unescaped(sys.stdout)),
        multiline=True,
        key_bindings=keys,
        enable_suspend=True,
        input_processors=[TabsProcessor(char1=" ", char2=" ")],
    )
