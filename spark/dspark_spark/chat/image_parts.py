"""The image parts of a request's messages, in the shapes of all three APIs.

Only inline data is accepted: the server reads no local path and fetches no URL.
"""

import binascii
import re
import uuid
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from dspark.images.formats import BASE64_SIGNATURE
from dspark.images.interface import ImageError, ImageFile

IMAGE_TYPES = ("image_url", "input_image", "image")
"""The type of an image part in Chat Completions, in Responses, and in Anthropic's Messages and MCP."""

_NOT_BASE64 = "the image's data is not valid base64; encode the whole file again"
_SEND_INLINE = (
    "this server fetches no URL, reads no path and stores no files; "
    "send the image's data inline, in base64 or as data:image/png;base64,..."
)


class ImagePlaceholder(str):
    """The text that stands for an image in a message until the prompt is tokenized.

    Being text, it passes through every rewrite of the messages and through any chat template. Being random, it cannot
    be typed by a user.
    """

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class ImagePart:
    """An image as the client sent it, at `path` in the request."""

    fields: Mapping[str, Any] = field(repr=False)
    path: str
    is_new: bool
    """Whether the image is in the newest message, where the user can replace it. Only then may it fail the request."""
    placeholder: ImagePlaceholder = field(default_factory=lambda: ImagePlaceholder(uuid.uuid4().hex))

    def read_file(self, files: dict[str, memoryview] | None = None) -> ImageFile:
        """Return the bytes of the image file. Raises ImageError.

        In a large request body, a long base64 string is replaced by a short key before parsing, and `files` maps that
        key to the raw JSON string. Its buffer is overwritten with the decoded file to save memory, so read it only
        once.
        """
        text, is_base64 = self._find_data()
        if not files or text not in files:
            return _decode_base64(text, is_base64)
        buffer = files[text]
        try:
            file = _decode_base64(msgspec.json.decode(buffer, type=str), is_base64)
        except msgspec.DecodeError, UnicodeDecodeError:
            raise ImageError(_NOT_BASE64) from None
        buffer[: len(file)] = file
        files[text] = buffer[: len(file)]
        return files[text]

    def _find_data(self) -> tuple[str, bool]:
        """Return the text that holds the image, and whether its key says that it is base64."""
        source = self.fields.get("image_url") or self.fields.get("source") or self.fields
        if isinstance(source, Mapping):
            data = source.get("data") or source.get("base64")  # the latter is LangChain's
            text = data or source.get("url") or source.get("image")
            is_base64 = bool(data)
        else:
            text = source
            is_base64 = False
        if not isinstance(text, str):
            raise ImageError(f"the part has no image data: {_SEND_INLINE}")
        return text, is_base64


def _decode_base64(text: str, is_base64: bool) -> bytes:
    if text[:5].lower() == "data:":
        header, _, text = text.partition(",")
        if not header.lower().endswith(";base64"):
            raise ImageError("the data URL is not in base64; write it as data:image/png;base64,...")
    elif not is_base64 and not re.match(BASE64_SIGNATURE, text):  # llama-server's and Ollama's clients omit `data:`
        raise ImageError(_SEND_INLINE)
    text = text.replace("-", "+").replace("_", "/")
    text += "=="  # some clients leave the padding out, and too much does no harm
    try:
        return binascii.a2b_base64(text)
    except ValueError:
        raise ImageError(_NOT_BASE64) from None


def join_parts(texts: Iterable[str]) -> str:
    """Join the texts of a message's parts with line breaks. As in llama-server, none is put next to an image."""
    joined: list[str] = []
    for text in texts:
        if joined and not isinstance(joined[-1], ImagePlaceholder) and not isinstance(text, ImagePlaceholder):
            joined.append("\n")
        joined.append(text)
    return "".join(joined)
