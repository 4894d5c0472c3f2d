"""Small text files that people write: keys, workers, lists. One reader, so that all of them forgive the same things.

A byte order mark, the line ends of any system, a missing last one, blank lines and outer spaces do not count, nor do
comments. What is saved in another encoding than UTF-8 is refused with the remedy, never guessed. Invariant: every
message begins with the file, and with the line where there is one; the caller puts its option before it.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

COMMENT_APART: Final = re.compile(r"(?:^|\s)#.*")
"""``#`` begins a comment where a line begins or after white space; elsewhere it is part of the value."""

COMMENT_ANYWHERE: Final = re.compile(r"#.*")
"""The comment syntax for files whose values cannot contain ``#``."""

_MARK: Final = "\ufeff"
_UTF_16_MARKS: Final = (b"\xff\xfe", b"\xfe\xff")
_CONTROLS: Final = re.compile(r"[\x00-\x08\x0e-\x1f\x7f]")


class TextFileError(ValueError):
    """A file that is no text in UTF-8; the text names the file, the line and the remedy."""


@dataclass(frozen=True, slots=True)
class SettingsLine:
    """A line that says something, without its comment. ``where`` names file and line, for messages."""

    where: str
    text: str


def decode(raw: bytes, path: Path, *, verbatim: bool = False) -> str:
    """The text of a file, without a byte order mark. Raises :class:`TextFileError`.

    ``verbatim``: after the beginning, that character is text. Some vocabularies have it as a token.
    """
    if b"\0" in raw:  # valid UTF-8, but no part of a text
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
    # Concatenated files have marks inside too, and nobody sees them.
    return text if verbatim else text.replace(_MARK, "")


def entries(raw: bytes, path: Path, comment: re.Pattern[str] = COMMENT_APART) -> list[SettingsLine]:
    """The lines of a file that say something, in order. Raises :class:`TextFileError`."""
    lines = (comment.sub("", line.strip()).strip() for line in decode(raw, path).splitlines())
    return [SettingsLine(f"{path}: line {number}", line) for number, line in enumerate(lines, 1) if line]


def plain_bytes(raw: bytes) -> bytes:
    """A secret as if it had been saved as UTF-8 with plain line ends; bytes that are no text stay as they are.

    Both ends must get the same bytes from the same secret, whatever editor or shell wrote each file. A secret of random
    bytes may begin like a text with a mark, so only what is text to the end is taken for one.
    """
    wide = raw.startswith(_UTF_16_MARKS)
    try:
        text = raw.decode("utf-16" if wide else "utf-8-sig")
    except UnicodeDecodeError:
        return raw
    if _CONTROLS.search(text) or (wide and not text.isascii()):
        return raw
    return text.replace("\r\n", "\n").replace("\r", "\n").encode("utf-8")
