"""Reads the image files that the user attaches to a question, and builds the message that carries them."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from dspark.errors import UserError


def read_image(path: Path) -> str:
    """Return an image file as a data URL. Raises UserError for a file that no server would take."""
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
    return f"data:{media_type};base64,{base64.b64encode(file).decode()}"


def user_message(text: str, image_urls: Sequence[str]) -> dict[str, Any]:
    """Build a user's message. Its images come first, so that several questions about them share a cached prefix."""
    if not image_urls:
        return {"role": "user", "content": text}
    images = [{"type": "image_url", "image_url": {"url": url}} for url in image_urls]
    return {"role": "user", "content": [*images, {"type": "text", "text": text}]}
