"""Wraps a process's standard streams, so that no control character in its output reaches the terminal.

Output quotes text from files, models, clients and other machines, which must not inject terminal escape sequences. So
`prepare` replaces `sys.stdout` and `sys.stderr` by an `EscapingWriter`, through which every `print`, usage error and
traceback passes. Only code that draws on the terminal bypasses it, through `unescaped`, and must `escape` its own text.
`tests/dspark/process/test_terminal_output.py` lists that code.

The process also keeps working whatever its streams are: closed, never read, or in a legacy encoding.
"""

import codecs
import io
import os
import re
import sys
from collections.abc import Iterable
from typing import Any, Literal, TextIO, cast

_REPLACEMENT_CHARACTER = 0xFFFD
_CONTROL_PICTURES = {code: 0x2400 + code for code in range(0x20)}
"""Unicode's signs for the control characters of ASCII, such as ␛."""
_WITHOUT_PICTURE = dict.fromkeys([*range(0x7F, 0xA0), *range(0xD800, 0xE000)], _REPLACEMENT_CHARACTER)
"""The other control characters, and the surrogates, which cannot be encoded. They become U+FFFD."""
_LINE_LAYOUT = dict.fromkeys([*range(0x2028, 0x202F), *range(0x2066, 0x206A)], _REPLACEMENT_CHARACTER)
"""Unicode's line separators, and the characters that reverse the direction of the text after them."""
_UNDECODED_BYTES = range(0xDC80, 0xDD00)
"""The surrogates that stand for the bytes of a file name that is not UTF-8."""

_LINE_ESCAPES = _CONTROL_PICTURES | _WITHOUT_PICTURE | _LINE_LAYOUT
_TEXT_ESCAPES = _CONTROL_PICTURES | _WITHOUT_PICTURE | str.maketrans("\t\n", "\t\n", "\r")
_PIPE_ESCAPES = _TEXT_ESCAPES | {code: code for code in _UNDECODED_BYTES}
"""A program that reads a path from the pipe needs that path's own bytes."""
_STYLE_SEQUENCE = re.compile(r"\x1b\[[0-9;:]*m")
"""The control sequence that sets a colour or a style such as bold."""


def escape(text: str) -> str:
    """Replace each character that a terminal would interpret, or that cannot be encoded, by a sign such as ␛.

    Tabs and line feeds stay, and carriage returns are dropped.
    """
    return text.translate(_TEXT_ESCAPES)


def escape_line(text: str) -> str:
    """Escape a text with its line breaks, so that a log message or a table cell cannot forge another line."""
    return text.translate(_LINE_ESCAPES)


class EscapingWriter:
    """A text stream that escapes everything which is written to `stream`.

    Colour codes are dropped, since escaped they would clutter a library's message as `␛[32m`. Returning False from
    `isatty` would not prevent them, because some libraries check the file descriptor, and some never check.

    It has no `buffer`, because typer would write to that on Windows and in an ASCII locale.
    """

    def __init__(self, stream: TextIO) -> None:
        self.unescaped_stream = stream
        self._escapes = _TEXT_ESCAPES if stream.isatty() else _PIPE_ESCAPES

    def write(self, text: str) -> int:
        # Bytes must raise TypeError, by which typer tells a text stream from a binary one.
        self.unescaped_stream.write(_STYLE_SEQUENCE.sub("", text).translate(self._escapes))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        self.write("".join(lines))

    def __getattr__(self, name: str) -> Any:
        if name == "buffer":
            raise AttributeError(name)
        return getattr(self.unescaped_stream, name)


def unescaped(stream: TextIO) -> TextIO:
    """Return the stream behind the writer, for code that sends control sequences and escapes its text itself."""
    return getattr(stream, "unescaped_stream", stream)


def prepare() -> None:
    """Install the writer, replace closed streams by the null device, and escape what the output's encoding lacks.

    This changes the whole process, so a program calls it first, and a library never calls it.
    """
    sys.stdin = sys.stdin or _open_null_device("r")
    stdout = unescaped(sys.stdout or _open_null_device("w"))
    stderr = unescaped(sys.stderr or _open_null_device("w"))
    if isinstance(stdout, io.TextIOWrapper):
        encodes_everything = codecs.lookup(stdout.encoding).name == "utf-8" and stdout.errors != "strict"
        if not encodes_everything:
            stdout.reconfigure(errors="backslashreplace")
    sys.stdout = cast(TextIO, EscapingWriter(stdout))
    sys.stderr = cast(TextIO, EscapingWriter(stderr))


def _open_null_device(mode: Literal["r", "w"]) -> TextIO:
    """Open the null device on the lowest free descriptor, which is that of the closed stream.

    Otherwise a socket or a cache file would get that number, and native libraries would print into it.
    """
    descriptor = os.open(os.devnull, os.O_RDWR)
    os.set_inheritable(descriptor, True)
    return os.fdopen(descriptor, mode, encoding="utf-8", errors="backslashreplace")


def write_now(stream: TextIO, text: str) -> None:
    """Escape `text` and write it at once, without holding the stream's lock while a pipe is full.

    The interpreter takes that lock when it exits. A thread that blocked with it would keep the process alive until
    somebody reads the pipe.
    """
    text = text.translate(_PIPE_ESCAPES)
    if unescaped(stream) not in (sys.__stdout__, sys.__stderr__) or stream.isatty():
        stream.write(text)
        stream.flush()
        return
    stream.flush()
    unwritten = text.replace("\n", os.linesep).encode(stream.encoding, "backslashreplace")
    while unwritten:
        unwritten = unwritten[os.write(stream.fileno(), unwritten) :]
