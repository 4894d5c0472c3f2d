"""Builds one question from the words of a command line and from piped text."""

import os
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

from dspark.app.chat import attachments, piped_text, typed_paths
from dspark.errors import UserError

if TYPE_CHECKING:
    from dspark.app.chat.saved import SavedChat

_MODEL_NAME = re.compile(r"[\w.:/\\@~+-]*[\w/\\]|https?://\S+|\S+\.gguf", re.ASCII)


def split_model(first: str | None, rest: Sequence[str]) -> tuple[str | None, Sequence[str]]:
    """Separate the optional model from the question. The first word is a model if it is a path or looks like a name."""
    if first is None or _MODEL_NAME.fullmatch(first) or os.path.exists(os.path.expanduser(first)):
        return first, rest
    return None, [first, *rest]


def refuse_unsent_files(
    words: Sequence[str], images: Sequence[attachments.AttachedImage], resumed: SavedChat | None
) -> None:
    """Raise UserError if the model would lack an attachment of `resumed`, or an image file that `words` name."""
    visible_paths = {image.path for image in images}
    if resumed:
        from dspark.app.chat import saved

        if lost := saved.describe_lost_attachments(resumed):
            raise UserError(f"{lost[0]} To go on without it, resume the chat without a question.")
        visible_paths |= {image.path for turn in resumed.record.history.turns for image in turn.question.images}
    for path in typed_paths.find_images(" ".join(words)):
        if attachments.real_path(path) not in visible_paths:
            raise UserError(
                f"the image {path} would not be sent: attach it with --image FILE. "
                "To send only its name, pipe the question into `dspark run`."
            )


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
