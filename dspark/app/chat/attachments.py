"""Reads the image files that the user attaches to a question, and builds the message that carries them."""

from __future__ import annotations

import base64
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dspark.errors import UserError


@dataclass(frozen=True, slots=True)
class Image:
    """An attached image: the `real_path` of its file, and its content as a data URL."""

    path: str
    url: str = field(repr=False)


def real_path(path: Path) -> str:
    """Return a path that is the same however the user has spelled it."""
    return os.path.realpath(os.path.expanduser(path))


def read_image(path: Path) -> Image:
    """Read an image file. Raises UserError for a file that no server would take."""
    # Questions without images need not wait for Pillow and numpy.
    from dspark.images.decoding import MAX_FILE_BYTES, check_file
    from dspark.images.interface import ImageError

    try:
        with path.expanduser().open("rb") as opened:
            file = opened.read(MAX_FILE_BYTES + 1)
        media_type = check_file(file)
    except OSError as error:
        raise UserError(f"the image {path} cannot be read: {error.strerror}") from None
    except (ImageError, ValueError, RuntimeError) as error:  # the last two: a null character, or an unknown `~user`
        raise UserError(f"the image {path} cannot be used: {error}") from None
    return Image(real_path(path), f"data:{media_type};base64,{base64.b64encode(file).decode()}")


def user_message(text: str, images: Sequence[Image]) -> dict[str, Any]:
    """Build a user's message. Its images come first, so that several questions about them share a cached prefix."""
    if not images:
        return {"role": "user", "content": text}
    parts = [{"type": "image_url", "image_url": {"url": image.url}} for image in images]
    return {"role": "user", "content": [*parts, {"type": "text", "text": text}]}
