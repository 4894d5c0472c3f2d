"""Reads the text that is piped into `dspark run` or `dspark chat`, and decodes it and attached text files.

Unicode is recognised silently. Any other encoding is a guess, so a note names it and the option that overrides it.
"""

from __future__ import annotations

import codecs
import locale
import os
import re
import stat
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress

from dspark.app.console import note
from dspark.errors import UserError

MAX_INPUT_BYTES = 16 << 20
"""A bound far above any model's context, so that an endless pipe cannot fill the memory."""
_WAIT_NOTE_AFTER_S = 3.0
_WIDE_ENCODINGS = {
    codecs.BOM_UTF32_LE: "utf-32",  # before UTF-16, whose byte order mark is a prefix of this one
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_WESTERN = "cp1252"
_COMMON_CODE_PAGES = [
    *(_WESTERN, "cp1250", "cp1251", "cp1253", "cp1254", "cp1255", "cp1256", "cp866", "cp874", "koi8_r"),
    *("cp932", "euc_jp", "gb18030", "cp950", "cp949"),
]
_BINARY_SIGNATURES = (b"%PDF-", b"\x89PNG", b"\xff\xd8\xff", b"PK\x03\x04", b"\x1f\x8b")
_NOT_TEXT = "is not text: attach an image with --image or /image, and convert a PDF or Word file to text first"
_HAS_NUL = f"has a NUL byte, so it {_NOT_TEXT}"


def is_redirected() -> bool:
    """Return whether standard input is a pipe or a file with content, without reading it."""
    try:
        status = os.fstat(sys.stdin.fileno())
    except (OSError, ValueError):
        return False
    return stat.S_ISFIFO(status.st_mode) or status.st_size > 0


def read_all(encoding: str | None) -> str:
    """Return all piped text, or nothing at a terminal. Raises UserError."""
    if sys.stdin.isatty():
        return ""
    message = f"waiting for the end of standard input; if there is no text to read, add `< {os.devnull}`"
    reminder = threading.Timer(_WAIT_NOTE_AFTER_S, note, [message])
    reminder.start()
    try:
        raw = sys.stdin.buffer.read(MAX_INPUT_BYTES + 1)
    except OSError as error:  # nohup leaves a standard input that cannot be read
        note(f"warning: standard input cannot be read: {error}")
        return ""
    finally:
        reminder.cancel()
    return decode(raw, encoding)


def read_lines(encoding: str | None) -> Iterator[str]:
    """Yield each piped line as it arrives, since a program may wait for an answer before it writes the next."""
    while raw := sys.stdin.buffer.readline(MAX_INPUT_BYTES + 1):
        if _wide_encoding(raw):  # there, the byte of a line feed need not end a line
            raw += sys.stdin.buffer.read(MAX_INPUT_BYTES)
        yield from decode(raw, encoding).removesuffix("\n").split("\n")


def decode(raw: bytes, encoding: str | None = None, source: str = "standard input") -> str:
    """Return the text with plain line ends and without byte order marks. Raises UserError, which names `source`."""
    if len(raw) > MAX_INPUT_BYTES:
        raise UserError(f"{source} has more than {MAX_INPUT_BYTES >> 20} MiB: send a part of it")
    if raw.startswith(_BINARY_SIGNATURES):
        raise UserError(f"{source} {_NOT_TEXT}")
    encoding = encoding or _wide_encoding(raw) or _narrow_encoding(raw, source)
    try:
        text = raw.decode(encoding)
    except LookupError:
        raise UserError(f"--encoding {encoding}: give a name such as utf-8, utf-16, cp1252 or shift_jis") from None
    except UnicodeDecodeError as error:
        note(f"warning: {source}: bytes that are not valid {encoding} were replaced, the first at offset {error.start}")
        text = raw.decode(encoding, "replace")
    if "\0" in text:
        raise UserError(f"{source} {_HAS_NUL}")
    # The lookbehind keeps the time linear in a long run of carriage returns.
    return re.sub(r"(?<!\r)\r+\n|\r", "\n", text.replace("\ufeff", ""))


def _wide_encoding(raw: bytes) -> str | None:
    """Recognise UTF-16 and UTF-32, which Windows PowerShell's `>` and Excel's "Unicode text" write."""
    for mark, encoding in _WIDE_ENCODINGS.items():
        if raw.startswith(mark):
            return encoding
    # Without a mark, the high byte of each space and Latin letter is zero, while low bytes hardly ever are.
    for encoding, high_bytes, low_bytes in (("utf-16-le", raw[1::2], raw[::2]), ("utf-16-be", raw[::2], raw[1::2])):
        if high_bytes.count(0) > max(len(high_bytes) / 10, 10 * low_bytes.count(0)):
            return encoding
    return None


def _narrow_encoding(raw: bytes, source: str) -> str:
    if b"\0" in raw:
        raise UserError(f"{source} {_HAS_NUL}")
    # UTF-8 may have a few invalid bytes, as in a log, or where `head -c` has cut a character.
    valid_text = raw.decode("utf-8", "ignore")
    invalid_bytes = len(raw) - len(valid_text.encode())
    multibyte_characters = len(valid_text) - len(valid_text.encode("ascii", "ignore"))
    if invalid_bytes <= multibyte_characters:
        return "utf-8"
    encoding = _guess_code_page(raw)
    note(f"{source} is not UTF-8, so it is read as {encoding}; --encoding names another encoding")
    return encoding


def _guess_code_page(raw: bytes) -> str:
    """Return the system's own code page if it has one that fits, and otherwise the likeliest."""
    with suppress(UnicodeDecodeError, LookupError):
        raw.decode(locale.getencoding())
        return locale.getencoding()
    if _looks_western(raw):
        return _WESTERN
    import charset_normalizer

    best = charset_normalizer.from_bytes(raw, cp_isolation=_COMMON_CODE_PAGES).best()
    return best.encoding if best else _WESTERN


def _looks_western(raw: bytes) -> bool:
    """Return whether the text reads as Latin words with a few accents, which are too few for statistical detection."""
    text = raw.decode(_WESTERN, "replace")
    has_symbol_in_word = re.search(r"[A-Za-z][\xa1-\xac\xaf-\xb3\xb8-\xbf][A-Za-z]", text)
    has_other_script = re.search(r"[^\x00-\x7f]{4}|\ufffd", text)
    return not (has_symbol_in_word or has_other_script)
