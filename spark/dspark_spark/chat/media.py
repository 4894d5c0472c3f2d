"""Decides what becomes of a message's parts that are not text: an image for the model, a note, or an error.

Clients resend the history in every turn, and the user does not control what a tool returns. Refusing a part of either
would end the conversation, so only a part of the user's new message is refused, apart from the limit on images.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from dspark_spark.chat.image_parts import IMAGE_TYPES, ImagePart
from dspark_spark.requests.errors import ApiError, bad_request, clip, unsupported_parameter

MAX_IMAGES = 500
"""The limit on the images of one request, with its history."""

_MEDIA = {"image": "images", "audio": "audio", "video": "video"}
_ROLES_WITH_IMAGES = ("user", "tool")

ONLY_TEXT_MODEL = "only the text model is served, also of a multimodal one: send text"
"""Why a medium is refused, where no more is known."""


@dataclass(frozen=True, slots=True)
class MediaReader:
    """Reads the parts of one request that are not text, and collects its `images`.

    `image_refusal` says why the server takes no images, and is None if it does. `ignored_fields` receives the paths of
    the parts that the model does not get.
    """

    ignored_fields: list[str] = field(default_factory=list)
    image_refusal: str | None = ONLY_TEXT_MODEL
    images: list[ImagePart] = field(default_factory=list)

    def read(self, part: dict[str, Any], path: str, role: str, *, is_new: bool) -> str:
        """Return the text that stands for `part`. Raises ApiError 400 if it `is_new` and the model cannot take it."""
        kind = str(part.get("type"))
        if self.image_refusal is None and kind in IMAGE_TYPES and role in _ROLES_WITH_IMAGES:
            if len(self.images) == MAX_IMAGES:
                message = f"{path}: a request may have {MAX_IMAGES} images; remove the oldest"
                raise bad_request(message, path, "too_many_images")
            self.images.append(ImagePart(part, path, is_new))
            return self.images[-1].placeholder
        if is_new:
            raise self.refusal(kind, f"{path}.type")
        if kind in ("document", "search_result") and (text := _document_text(part)):
            return text
        self.ignored_fields.append(path)
        if kind == "tool_reference" and isinstance(name := part.get("tool_name"), str):
            return f"[The tool {clip(name)} can be called.]"
        readable = "text" if self.image_refusal else "text, and images from the user and from tools"
        return f"[A part of the type {clip(kind)} was left out, because you can read only {readable}.]"

    def refusal(self, kind: str, param: str) -> ApiError:
        """Return the error for a part of this type. Each medium has many names, such as `video` and `video_url`."""
        media = next((plural for word, plural in _MEDIA.items() if word in kind), None)
        if self.image_refusal is None:
            remedy = (
                "only the messages of users and the results of tools can have images"
                if kind in IMAGE_TYPES
                else f"only text and image parts are supported, not {clip(kind)!r}"
            )
        elif media is None:
            remedy = f"only text parts are supported, not {clip(kind)!r}"
        else:
            reason = self.image_refusal if media == "images" else ONLY_TEXT_MODEL
            remedy = f"it takes no {media}, because {reason}"
        return unsupported_parameter(param, remedy=remedy)


def _document_text(part: dict[str, Any]) -> str:
    """Return the title and text of a search result or text document, or an empty string for others, such as a PDF."""
    source = part.get("source")
    body = part.get("content")
    if isinstance(source, dict):
        body = source.get("data") if source.get("type") == "text" else source.get("content")
    texts = [one.get("text") for one in body if isinstance(one, dict)] if isinstance(body, list) else [body]
    if not all(isinstance(text, str) for text in texts):
        return ""
    return "\n".join(text for text in (part.get("title"), source, *texts) if text and isinstance(text, str))
