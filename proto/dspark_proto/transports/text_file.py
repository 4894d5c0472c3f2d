"""Small text files that people write: keys, workers, lists. One reader, so that all of them forgive the same things.

A byte order mark, the line ends of any system, a missing last one, blank lines and outer spaces do not count, nor do
comments. What is saved in another encoding than UTF-8 is refused with the remedy, never guessed. Invariant: every
message begins with the file, and with the line where there is one; the caller puts its option before it.
"""

from __future__ import annotations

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
_WIDE_CHARACTERS: Final = re.compile(rb"\x00[^\x00]\x00")
"""The zero bytes around an ASCII character, which reveal UTF-16 that has no byte order mark."""
_CONTROLS: Final = re.compile(r"[\x00-\x08\x0e-\x1f\x7f]")


class TextFileError(ValueError):
    """A file that is no text in UTF-8; the text names the file, the line and the remedy."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A line that says something, without its comment. ``where`` names file and line, for messages."""

    where: str
    text: str


def decode(raw: bytes, path: Path, *, verbatim: bool = False) -> str:
    """The text of a file, without a byte order mark. Raises :class:`TextFileError`.

    ``verbatim``: after the beginning, that character is text. Some vocabularies have it as a token.
    """
    if raw.startswith(_UTF_16_MARKS) or _WIDE_CHARACTERS.search(raw):
        raise TextFileError(f"{path}: it is no UTF-8 but looks like UTF-16: save it as UTF-8")
    if (offset := raw.find(b"\0")) >= 0:
        line = len(raw[: offset + 1].splitlines())
        raise TextFileError(f"{path}: line {line}: the file has a NUL byte: remove that, and save it as UTF-8")
    try:
        # Files that were put together have marks inside too, and nobody sees them.
        return raw.decode("utf-8").removeprefix(_MARK) if verbatim else raw.decode("utf-8").replace(_MARK, "")
    except UnicodeDecodeError as error:
        line = len(raw[: error.start + 1].splitlines())  # up to and including the first bad byte
        raise TextFileError(
            f"{path}: line {line}: byte 0x{raw[error.start]:02x} is no UTF-8: save the text file as UTF-8"
        ) from None


def entries(raw: bytes, path: Path, comment: re.Pattern[str] = COMMENT_APART) -> list[Entry]:
    """The lines of a file that say something, in order. Raises :class:`TextFileError`."""
    lines = (comment.sub("", line.strip()).strip() for line in decode(raw, path).splitlines())
    return [Entry(f"{path}: line {number}", line) for number, line in enumerate(lines, 1) if line]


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
