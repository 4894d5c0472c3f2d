"""Keeps a status line at the bottom of a terminal, which is rewritten in place below all that the process prints."""

import os
import shutil
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout, suppress
from typing import Any, TextIO, cast

from dspark import system
from dspark.process.output import logs, streams

PERIOD_S = 1.0
_DEFAULT_COLUMNS = 80


class StatusLine:
    """The status line. It is redrawn with only a carriage return, which every terminal supports."""

    def __init__(self, terminal: TextIO) -> None:
        self._terminal = terminal
        self._lock = threading.RLock()
        self._visible_text = ""
        self._at_line_start = True  # no other line is half written

    def draw(self, text: str) -> None:
        """Show `text`, truncated to the terminal's width because a wrapped line could not be redrawn."""
        text = streams.escape_line(text).encode("ascii", "replace").decode()  # other characters may take two columns
        text = text[: self._count_columns() - 1]
        with self._lock, suppress(OSError, ValueError):  # the terminal has closed
            # A job in the background would write over what the user is typing.
            if text != self._visible_text and self._at_line_start and system.is_in_foreground(self._terminal.fileno()):
                self._terminal.write(f"\r{' ' * len(self._visible_text)}\r{text}")
                self._terminal.flush()
                self._visible_text = text

    def write_above(self, stream: TextIO, text: str) -> int:
        """Write `text` above the status line, to a `stream` that goes to the same terminal."""
        with self._lock:
            status_text = self._visible_text
            self.draw("")
            written_chars = stream.write(text)
            stream.flush()
            self._visible_text = ""
            if text:
                self._at_line_start = text.endswith("\n")
            self.draw(status_text)
            return written_chars

    def _count_columns(self) -> int:
        """Return the terminal's width. `shutil` asks only standard output, which may be a pipe."""
        columns = 0
        with suppress(OSError, ValueError):  # the terminal has closed
            columns = os.get_terminal_size(self._terminal.fileno()).columns
        return shutil.get_terminal_size((columns or _DEFAULT_COLUMNS, 0)).columns


class _StreamAboveStatusLine:
    """A replacement for stdout or stderr that writes above the status line."""

    def __init__(self, stream: TextIO, line: StatusLine) -> None:
        self._stream = stream
        self._line = line

    def write(self, text: str) -> int:
        return self._line.write_above(self._stream, text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def _writer_above(stream: TextIO, line: StatusLine) -> streams.EscapingWriter:
    """Return an escaping stream that writes above the status line. Progress bars, unescaped, go above it too."""
    return streams.EscapingWriter(cast(TextIO, _StreamAboveStatusLine(streams.unescaped(stream), line)))


@contextmanager
def call_every_second(action: Callable[[], object]) -> Iterator[None]:
    """Call `action` once a second for the block's duration, in a thread of its own."""
    block_ended = threading.Event()

    def run() -> None:
        while not block_ended.wait(PERIOD_S):
            action()

    thread = threading.Thread(target=run, name="dspark-line", daemon=True)
    thread.start()
    try:
        yield
    finally:
        block_ended.set()
        thread.join(logs.FLUSH_S)  # it may wait for a terminal that is held with Ctrl-S


@contextmanager
def show(text: Callable[[], str]) -> Iterator[None]:
    """Keep `text()` on the screen for the block's duration, if standard output is a terminal and the log is text."""
    if not sys.stdout.isatty() or logs.is_json():
        yield
        return
    line = StatusLine(streams.unescaped(sys.stdout))
    with ExitStack() as stack:
        stack.enter_context(redirect_stdout(_writer_above(sys.stdout, line)))
        if sys.stderr.isatty():
            stack.enter_context(redirect_stderr(_writer_above(sys.stderr, line)))
        stack.callback(line.draw, "")
        stack.enter_context(call_every_second(lambda: line.draw(text())))
        yield


@contextmanager
def show_on_stderr(text: Callable[[], str]) -> Iterator[None]:
    """Keep `text()` on standard error, which must be a terminal, during a block that prints nothing itself."""
    line = StatusLine(streams.unescaped(sys.stderr))
    try:
        with call_every_second(lambda: line.draw(text())):
            yield
    finally:
        line.draw("")
