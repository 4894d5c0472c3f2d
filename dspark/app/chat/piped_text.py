"""Reads the text that is piped into `dspark run` or `dspark chat`, and decodes it and attached text files.

chardet detects any encoding other than UTF-8. For a legacy code page, a note names its guess.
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
from functools import partial

from dspark.app.console import note
from dspark.errors import UserError

MAX_INPUT_BYTES = 16 << 20
"""A bound far above any model's context, so that an endless pipe cannot fill the memory."""
_WAIT_NOTE_AFTER_S = 3.0
_END_OF_PIPE_TIMEOUT_S = 1.0
_SURE_CONFIDENCE = 0.15
"""The confidence from which chardet's guess is trusted. A few sentences reach it, and a list of prices does not."""
_MIXED_WORD = re.compile("[A-Za-z][\u0370-\u06ff]|[\u0370-\u06ff][A-Za-z]")
"""A Latin letter beside a Greek, Cyrillic, Hebrew or Arabic one, as when `Müller` is read in a Russian code page."""
_NON_LATIN_WORD = re.compile("[\u0370-\u06ff\u3040-\ud7af]+")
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
        if raw.startswith(_UTF_16_MARKS) or b"\0" in raw:  # in UTF-16, the byte of a line feed need not end a line
            raw += sys.stdin.buffer.read(MAX_INPUT_BYTES)
        yield from decode(raw, encoding).removesuffix("\n").split("\n")


def decode(raw: bytes, encoding: str | None = None, source: str = "standard input") -> str:
    """Return the text with plain line ends and without byte order marks. Raises UserError, which names `source`."""
    if len(raw) > MAX_INPUT_BYTES:
        raise UserError(f"{source} has more than {MAX_INPUT_BYTES >> 20} MiB: send a part of it")
    if raw.startswith(b"%PDF-"):  # it may be valid UTF-8
        raise UserError(f"{source} {_NOT_TEXT}")
    is_encoding_given = encoding is not None
    encoding = encoding or ("utf-8" if _is_utf8(raw) else _detect_encoding(raw, source))
    try:
        text = raw.decode(encoding)
    except LookupError:
        raise UserError(f"--encoding {encoding}: give a name such as utf-8, utf-16, cp1252 or shift_jis") from None
    except UnicodeDecodeError as error:
        if is_encoding_given:
            raise UserError(f"{source} is not valid {encoding} at byte {error.start}: correct --encoding") from None
        note(f"warning: {source}: bytes that are not valid {encoding} were replaced, the first at offset {error.start}")
        text = raw.decode(encoding, "replace")
    if "\0" in text:
        raise UserError(f"{source} has a NUL byte, so it {_NOT_TEXT}")
    # The lookbehind keeps the time linear in a long run of carriage returns.
    return re.sub(r"(?<!\r)\r+\n|\r", "\n", text.replace("\ufeff", ""))


def _is_utf8(raw: bytes) -> bool:
    """Return whether the bytes are UTF-8, perhaps with a few invalid ones, which would mislead chardet.

    A log may have invalid bytes, and `head -c` may cut a character. NUL bytes reveal UTF-16 or a binary file.
    """
    valid_text = raw.decode("utf-8", "ignore")
    invalid_bytes = len(raw) - len(valid_text.encode())
    multibyte_characters = len(valid_text) - len(valid_text.encode("ascii", "ignore"))
    return invalid_bytes <= multibyte_characters and b"\0" not in raw


def _detect_encoding(raw: bytes, source: str) -> str:
    """Return the encoding that chardet finds. Raises UserError for a binary file, or an ambiguous encoding."""
    import chardet  # UTF-8 need not wait for this import

    # ASCII lines, as in source code, would outweigh the few lines that show the code page. UTF-16 must stay whole.
    sample = raw if b"\0" in raw else b"\n".join(line for line in raw.splitlines() if not line.isascii())
    detect = partial(chardet.detect, sample, prefer_superset=True, max_bytes=len(sample))
    detection = detect(encoding_era=chardet.EncodingEra.ALL)
    encoding = detection["encoding"]
    if encoding is None:
        raise UserError(f"{source} {_NOT_TEXT}")
    alternative_encoding = encoding
    if detection["confidence"] < _SURE_CONFIDENCE:
        # Get a second opinion from the web's encodings. Neither set is enough: all encodings take a lone £ for a
        # Greek letter of DOS, and the web's misread all DOS text. If the two disagree, the user must choose.
        alternative_encoding = detect(encoding_era=chardet.EncodingEra.MODERN_WEB)["encoding"] or encoding
        if _MIXED_WORD.search(sample.decode(alternative_encoding, "replace")):
            alternative_encoding = "Windows-1252"
    text = sample.decode(encoding, "replace")
    # chardet takes a lone `à` for a Russian word, and `°C` for a Korean syllable. Real texts have longer words too.
    if b"\0" not in raw and _has_only_lone_non_latin_letters(text):
        alternative_encoding = "Windows-1252"
    if sample.decode(alternative_encoding, "replace") != text:
        raise UserError(
            f"{source} may be in {alternative_encoding} or {encoding}: name which with --encoding, or save it as UTF-8"
        )
    if not encoding.lower().startswith("utf") and b"\0" not in raw:  # with a NUL, `decode` refuses it
        note(f"{source} is not UTF-8, so it is read as {encoding}; --encoding names another encoding")
    return encoding


def _has_only_lone_non_latin_letters(text: str) -> bool:
    """Return whether the text has letters of another script than Latin, but never two in a row."""
    return {len(word[0]) for word in _NON_LATIN_WORD.finditer(text)} == {1}
