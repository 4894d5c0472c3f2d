"""Reads the text that is piped into `dspark run` or `dspark chat`, and decodes it and attached text files.

A text is UTF-8, unless its byte order mark or `--encoding` names another encoding. Nothing is guessed, since every
detector misreads some short texts.
"""

import codecs
import errno
import os
import queue
import re
import stat
import sys
import threading
from collections.abc import Iterator

from dspark.app.console import note
from dspark.errors import UserError

MAX_INPUT_BYTES = 16 << 20
"""A bound far above any model's context, so that an endless pipe cannot fill the memory."""
_WAIT_NOTE_AFTER_S = 3.0
_END_OF_PIPE_TIMEOUT_S = 1.0
_ENCODING_BY_MARK = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32",  # it begins like the mark of UTF-16, and so comes first
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_UTF_16_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_NOT_TEXT = "is not text: attach an image with --image or /image, and convert a PDF or Word file to text first"


def may_have_text() -> bool:
    """Return whether standard input has text, or is a pipe that may still bring some. This consumes up to one byte."""
    try:
        descriptor = sys.stdin.fileno()
        is_socket = stat.S_ISSOCK(os.fstat(descriptor).st_mode)
    except OSError, ValueError:
        return False
    if os.isatty(descriptor):
        return False
    first_byte: queue.SimpleQueue[bytes] = queue.SimpleQueue()

    def read_first_byte() -> None:
        try:
            first_byte.put(os.read(descriptor, 1))
        except OSError:  # nohup leaves a standard input that cannot be read
            first_byte.put(b"")

    # Windows cannot poll a pipe, so a thread waits for it.
    threading.Thread(target=read_first_byte, daemon=True).start()
    try:
        return bool(first_byte.get(timeout=_END_OF_PIPE_TIMEOUT_S))
    except queue.Empty:
        return not is_socket  # Node gives each child a socket that stays open, while a shell's `|` makes a pipe


def read_all(encoding: str | None) -> str:
    """Return all piped text, or nothing at a terminal. Raises UserError."""
    if sys.stdin.isatty():
        return ""
    message = f"waiting for the end of standard input; if there is no text to read, add `< {os.devnull}`"
    reminder = threading.Timer(_WAIT_NOTE_AFTER_S, note, [message])
    reminder.start()
    try:
        raw = sys.stdin.buffer.read(MAX_INPUT_BYTES + 1)
    except OSError as error:
        if error.errno == errno.EBADF:  # nohup leaves a standard input that is not open for reading
            return ""
        raise UserError(f"standard input cannot be read: {error.strerror}") from None
    finally:
        reminder.cancel()
    return decode(raw, encoding)


def read_lines(encoding: str | None) -> Iterator[str]:
    """Yield each piped line as it arrives, since a program may wait for an answer before it writes the next."""
    while raw := sys.stdin.buffer.readline(MAX_INPUT_BYTES + 1):
        encoding = _find_marked_encoding(raw) or encoding  # the lines after the first have no mark
        if raw.startswith(_UTF_16_MARKS) or b"\0" in raw:  # in UTF-16, the byte of a line feed need not end a line
            raw += sys.stdin.buffer.read(MAX_INPUT_BYTES)
        yield from decode(raw, encoding).removesuffix("\n").split("\n")


def decode(raw: bytes, encoding: str | None = None, source: str = "standard input") -> str:
    """Return the text with plain line ends and without byte order marks. Raises UserError, which names `source`."""
    if len(raw) > MAX_INPUT_BYTES:
        raise UserError(f"{source} has more than {MAX_INPUT_BYTES >> 20} MiB: send a part of it")
    if raw.startswith(b"%PDF-"):  # it may be valid UTF-8
        raise UserError(f"{source} {_NOT_TEXT}")
    encoding = _find_marked_encoding(raw) or encoding or "utf-8"
    try:
        text = raw.decode(encoding)
    except LookupError:
        raise UserError(f"--encoding {encoding}: give a name such as utf-8, utf-16, cp1252 or shift_jis") from None
    except UnicodeDecodeError as error:
        raise _refuse(raw, encoding, f"{source} is not valid {encoding} at byte {error.start}") from None
    if "\0" in text:
        raise _refuse(raw, encoding, f"{source} has a NUL byte")
    # The lookbehind keeps the time linear in a long run of carriage returns.
    return re.sub(r"(?<!\r)\r+\n|\r", "\n", text.replace("\ufeff", ""))


def _find_marked_encoding(raw: bytes) -> str | None:
    """Return the encoding that a byte order mark at the start names."""
    return next((encoding for mark, encoding in _ENCODING_BY_MARK.items() if raw.startswith(mark)), None)


def _refuse(raw: bytes, encoding: str, cause: str) -> UserError:
    """Return the error for bytes that are no text in `encoding`. It suggests their likeliest encoding."""
    import chardet  # a valid text need not wait for this import

    likely_encoding = chardet.detect(raw, prefer_superset=True, max_bytes=len(raw))["encoding"]
    if likely_encoding is None:
        return UserError(f"{cause}, so it {_NOT_TEXT}")
    if codecs.lookup(likely_encoding).name == codecs.lookup(encoding).name:
        return UserError(f"{cause}: it seems to be cut or damaged, so remove such bytes, as `iconv -c` does")
    return UserError(f"{cause}: save it as UTF-8, or name its encoding, such as --encoding {likely_encoding}")
