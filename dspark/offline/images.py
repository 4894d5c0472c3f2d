"""Converts the image objects in a conversation of `LLM.chat` to base64, since the engine's process takes only JSON."""

import base64
import io
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any


def inline_images(conversation: object) -> object:
    """Return a copy of `conversation` whose images are inline. Invalid input is left for the engine to refuse."""
    if not isinstance(conversation, list | tuple):
        return conversation
    return [_inline_message(message) for message in conversation]


def _inline_message(message: object) -> object:
    if not isinstance(message, Mapping):
        return message
    inlined = dict(message)
    if isinstance(message.get("content"), list | tuple):
        inlined["content"] = [_inline_part(part) for part in message["content"]]
    if isinstance(message.get("images"), list | tuple):  # Ollama's field
        inlined["images"] = [image if isinstance(image, str) else _to_base64(image) for image in message["images"]]
    return inlined


def _inline_part(part: object) -> object:
    """Convert vLLM's `image_pil` and transformers' `image`. As in vLLM, an image part may leave out its `type`."""
    if not isinstance(part, Mapping):
        return part
    image = part.get("image_pil", part.get("image"))
    if isinstance(image, str):  # a text is a URL, and never taken for a path
        return {"type": "image_url", "image_url": image}
    if image is not None:
        return {"type": "image", "data": _to_base64(image)}
    return {"type": "image_url", **part} if "image_url" in part else part


def _to_base64(image: object) -> str:
    return base64.b64encode(_to_file_bytes(image)).decode()


def _to_file_bytes(image: Any) -> bytes:
    """Return the bytes of an image file, given a PIL image, a path, or those bytes."""
    if isinstance(image, bytes | bytearray):
        return bytes(image)
    if isinstance(image, os.PathLike):
        return Path(image).read_bytes()

    # Scripts without images need not wait for these imports.
    from PIL import Image

    from dspark.images.decoding import to_upright_rgb
    from dspark.images.formats import MAX_FILE_BYTES

    if not isinstance(image, Image.Image):
        raise TypeError(f"an image is a PIL image, a pathlib.Path or the bytes of a file: got a {type(image).__name__}")
    rgb = to_upright_rgb(_reopen_if_unloaded(image))
    file = io.BytesIO()
    rgb.save(file, "PNG", compress_level=1)
    if file.tell() > MAX_FILE_BYTES:  # only a large photo compresses so badly
        file = io.BytesIO()
        rgb.save(file, "JPEG", quality=95)
    return file.getvalue()


def _reopen_if_unloaded(image: Any) -> Any:
    """Return a second PIL image of the same file if `image` has not loaded its pixels yet, and otherwise `image`.

    Pillow keeps the pixels in the object that decodes them, so the caller's images would all stay in memory.
    """
    from PIL import ExifTags, Image

    def describe(opened: Any) -> tuple[object, ...]:
        """Return what a caller can change without loading the pixels. Reading a PNG's EXIF would load them."""
        orientation = None if opened.format == "PNG" else opened.getexif().get(ExifTags.Base.Orientation)
        return opened.size, opened.mode, opened.tell(), opened.info, orientation

    file = getattr(image, "fp", None)
    has_pixels = getattr(image, "_im", True) is not None  # Pillow has no public test that holds for every format
    if has_pixels or file is None:
        return image
    position = file.tell()
    file.seek(0)
    content = file.read()
    file.seek(position)
    with suppress(Exception):  # if the file is damaged, decoding the caller's image says so
        reopened = Image.open(io.BytesIO(content))
        if describe(reopened) == describe(image):
            return reopened
    return image
