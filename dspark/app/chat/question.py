"""Builds one question from the words of a command line and from piped text."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence

from dspark.app.chat import piped_text
from dspark.errors import UserError

_MODEL_NAME = re.compile(r"[\w.:/\\@~+-]*[\w/\\]|https?://\S+|\S+\.gguf", re.ASCII)
_IMAGE_SUFFIX = re.compile(r"\.(png|jpe?g|gif|webp|bmp|heic|tiff?)\b", re.IGNORECASE)
_PATH_START = re.compile(r"""^|(?<=[\s"'`(?:])""")
_MAX_PATH_CHARACTERS = 260
_MAX_IMAGES = 10


def split_model(words: Sequence[str]) -> tuple[str | None, Sequence[str]]:
    """Separate the optional model from the question. The first word is a model if it is a path or looks like a name."""
    if words and (_MODEL_NAME.fullmatch(words[0]) or os.path.exists(os.path.expanduser(words[0]))):
        return words[0], words[1:]
    return None, words


def compose(words: Sequence[str], encoding: str | None) -> str:
    """Return the piped text followed by the typed question. Raise UserError if both are empty.

    The text comes first, so that several questions about one file share a cached prefix.
    """
    typed = " ".join(words)
    try:
        typed.encode()
    except UnicodeEncodeError:  # as from "$(cat FILE)" with a file that is not in the locale's encoding
        typed = piped_text.decode(os.fsencode(typed), encoding)
    parts = [part for part in (piped_text.read_all(encoding).strip("\n"), typed) if part.strip()]
    if not parts:
        raise UserError('there is no question: give one in quotes, such as "Why is the sky blue?", or pipe one in')
    return "\n\n".join(parts)


def find_image(text: str) -> str | None:
    """Return an existing image file that `text` names. Its path may have spaces, which a terminal may escape."""
    for suffix in list(_IMAGE_SUFFIX.finditer(text))[-_MAX_IMAGES:]:
        tail = text[max(0, suffix.end() - _MAX_PATH_CHARACTERS) : suffix.end()]
        for start in _PATH_START.finditer(tail):
            path = tail[start.start() :].replace("\\ ", " ")
            is_network_path = re.match(r"[/\\]{2}|[/\\]\?", path)  # Windows would log in to the host that it names
            if not is_network_path and path.isprintable() and os.path.isfile(os.path.expanduser(path)):
                return path
    return None
