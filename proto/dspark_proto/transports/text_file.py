"""Reads the small text files that people write, such as keys and lists of workers, all with the same leniency.

Byte order marks, any system's line ends, blank lines, outer spaces and comments are ignored. Another encoding than
UTF-8 is refused with the remedy, and never guessed. Every error message begins with the file and the line, so that the
caller can put the option's name before it.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

COMMENT_APART: Final = re.compile(r"(?:^|\s)#.*")
"""The default comment syntax: ``#`` at the start of a line or after white space. Elsewhere it is part of the value."""

COMMENT_ANYWHERE: Final = re.compile(r"#.*")
"""The comment syntax for files whose values cannot contain ``#``."""

_BYTE_ORDER_MARK: Final = "\ufeff"
_UTF_16_MARKS: Final = (b"\xff\xfe", b"\xfe\xff")
_CONTROL_CHARACTERS: Final = re.compile(r"[\x00-\x08\x0e-\x1f\x7f]")


class TextFileError(ValueError):
    """A file is not UTF-8 text. The message names the file, the line and the remedy."""


@dataclass(frozen=True, slots=True)
class SettingsLine:
    """A non-empty line without its comment. ``where`` names its file and line number, for messages."""

    where: str
    text: str


def decode(raw: bytes, path: Path, *, verbatim: bool = False) -> str:
    """Decode a file, and remove its byte order marks. Raises :class:`TextFileError`.

    ``verbatim`` removes only a mark at the beginning, since some vocabularies have that character as a token.
    """
    if b"\0" in raw:  # valid UTF-8, but a sign of UTF-16 or a binary file
        line = len(raw[: raw.index(b"\0") + 1].splitlines())
        raise TextFileError(f"{path}: line {line}: the file has a NUL byte, as in UTF-16: save it as UTF-8")
    try:
        text = raw.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        until_bad_byte = error.object[: error.start + 1]
        line = len(until_bad_byte.splitlines())
        raise TextFileError(
            f"{path}: line {line}: byte 0x{until_bad_byte[-1]:02x} is no UTF-8: save the text file as UTF-8"
        ) from None
    # Concatenated files have invisible marks inside too.
    return text if verbatim else text.replace(_BYTE_ORDER_MARK, "")


def entries(raw: bytes, path: Path, comment: re.Pattern[str] = COMMENT_APART) -> list[SettingsLine]:
    """Return the lines that are not empty or comments, in order. Raises :class:`TextFileError`."""
    lines = (comment.sub("", line.strip()).strip() for line in decode(raw, path).splitlines())
    return [SettingsLine(f"{path}: line {number}", line) for number, line in enumerate(lines, 1) if line]


def plain_bytes(raw: bytes) -> bytes:
    """Normalise a secret that is text to UTF-8 with LF line ends. A binary secret is returned unchanged.

    Both ends must get the same bytes, whatever editor or shell wrote each file. Random bytes may begin like a byte
    order mark, so a secret counts as text only if all of it decodes.
    """
    is_utf16 = raw.startswith(_UTF_16_MARKS)
    try:
        text = raw.decode("utf-16" if is_utf16 else "utf-8-sig")
    except UnicodeDecodeError:
        return raw
    if _CONTROL_CHARACTERS.search(text) or (is_utf16 and not text.isascii()):
        return raw
    return text.replace("\r\n", "\n").replace("\r", "\n").encode("utf-8")
