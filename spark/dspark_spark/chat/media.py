"""Converts each non-text part of a message to an image for the model, to a note in its place, or to an error.

Clients resend the history in every turn, and the user does not control what a tool returns. An error for a part in the
history or in a tool's result would therefore end the conversation, so such a part becomes a note.
An error is raised only for a part of a new message, or for too many images.
"""

from collections.abc import Sequence
from copy import replace
from typing import Any

from msgspec import Struct

from dspark_spark.chat.image_parts import IMAGE_TYPES, ImagePart, join_parts
from dspark_spark.requests import preparation
from dspark_spark.requests.chat_fields import MessageFields
from dspark_spark.requests.errors import ApiError, bad_request, clip, unsupported_parameter

MAX_IMAGES = 500
"""The limit on the images of one request, with its history."""

_MEDIUM_PLURALS = {"image": "images", "audio": "audio", "video": "video"}
_ROLES_WITH_IMAGES = ("user", "tool")
_DOCUMENT_TYPES = ("document", "search_result", "compaction")
"""A `compaction` is another server's summary, which stands for all earlier messages."""
_INSTRUCTION_ROLES = ("system", "developer")
_AUDIO_AND_VIDEO_FIELDS = ("audio", "audios", "video", "videos")
_MISPLACED_IMAGE_FIELDS = ("image", "image_url", "image_urls")

ONLY_TEXT_MODEL = "only the text model is served, also of a multimodal one: send text"
"""The default reason in the error for an image, audio or video."""


def newest_index(roles: Sequence[str | None]) -> int:
    """Return the index of the newest message, ignoring the instructions that some clients put after it."""
    return max((index for index, role in enumerate(roles) if role not in _INSTRUCTION_ROLES), default=0)


def find_new_messages(roles: Sequence[str | None], *, continues: bool = False) -> set[int]:
    """Return the indices of the messages that the user can still correct.

    They are the newest message with all that follows it, and the instructions of a conversation that has no answer yet.
    If the request `continues` its last assistant messages, those are a prefill, and not an answer.
    """
    before_prefill = list(roles)
    while continues and before_prefill and before_prefill[-1] in ("assistant", *_INSTRUCTION_ROLES):
        before_prefill.pop()
    indices = set(range(newest_index(before_prefill), len(roles)))
    if set(before_prefill) <= {"user", *_INSTRUCTION_ROLES}:
        indices.update(index for index, role in enumerate(roles) if role in _INSTRUCTION_ROLES)
    return indices


class MediaReader(Struct, frozen=True):
    """Reads the parts of one request that are not text, and collects its `images`.

    `image_refusal` says why the server takes no images, and is None if it does. `ignored_fields` receives the paths of
    the parts that the model does not get. `is_new` says that the user can still correct the message that is being read.
    """

    ignored_fields: list[str] = []
    image_refusal: str | None = ONLY_TEXT_MODEL
    images: list[ImagePart] = []
    is_new: bool = False

    def for_message(self, *, is_new: bool) -> MediaReader:
        """Return a reader for one message, which collects into the same lists."""
        return replace(self, is_new=is_new)

    def read(self, part: dict[str, Any], path: str, role: str) -> str:
        """Return the text that stands for `part`. Raises ApiError 400 if it is new and the model cannot take it."""
        preparation.count_parts()
        part_type = str(part.get("type"))
        if self.image_refusal is None and part_type in IMAGE_TYPES and role in _ROLES_WITH_IMAGES:
            if len(self.images) == MAX_IMAGES:
                message = f"{path}: a request may have {MAX_IMAGES} images; remove the oldest"
                raise bad_request(message, path, "too_many_images")
            self.images.append(ImagePart(part, path, self.is_new))
            return self.images[-1].placeholder
        if part_type in _DOCUMENT_TYPES and (text := self._read_document(part, path, role)) is not None:
            return text
        if self.is_new:
            raise self.refusal(part_type, f"{path}.type")
        self.ignored_fields.append(path)
        if part_type == "tool_reference" and isinstance(name := part.get("tool_name"), str):
            return f"[The tool {clip(name)} can be called.]"
        readable = "text" if self.image_refusal else "text, and images from the user and from tools"
        return f"[A part of the type {clip(part_type)} was left out, because you can read only {readable}.]"

    def read_attachments(self, message: MessageFields, path: str, role: str) -> str:
        """Return placeholders or notes for the message's `images` field. As in Ollama, they go before its content.

        Raises ApiError 400 if the message is new, and has attachments that the model cannot take.
        """
        if self.is_new:
            self._refuse_other_attachments(message, path)
        if not message.images:
            return ""
        path = f"{path}.images".removeprefix(".")  # `path` is empty for a field of the request body itself
        if self.is_new and (self.image_refusal or role not in _ROLES_WITH_IMAGES):
            raise self.refusal("image", path)
        if role not in _ROLES_WITH_IMAGES:  # such as the images that another server's model has drawn
            self.ignored_fields.append(path)
            return ""
        texts = []
        for index, image in enumerate(message.images if isinstance(message.images, list) else [message.images]):
            fields = image if isinstance(image, dict) else {"url": image}
            texts.append(self.read(fields | {"type": "image"}, f"{path}[{index}]", role))
        return join_parts(texts)

    def _refuse_other_attachments(self, message: MessageFields, path: str) -> None:
        for name, value in (message.model_extra or {}).items():
            if value and name in _AUDIO_AND_VIDEO_FIELDS:
                raise self.refusal(name, f"{path}.{name}")
            if value and name in _MISPLACED_IMAGE_FIELDS:
                raise unsupported_parameter(f"{path}.{name}", remedy="send each image as a part of the content")

    def _read_document(self, part: dict[str, Any], path: str, role: str) -> str | None:
        """Return the text of a search result or a document, or None if it is a file such as a PDF."""
        source = part.get("source")
        body = part.get("content")
        if isinstance(source, dict):
            body = source.get("data") if source.get("type") == "text" else source.get("content")
            path = f"{path}.source"
        if not isinstance(body, str | list):
            return None
        texts = [part.get("title"), source, part.get("context")]
        for index, block in enumerate(body if isinstance(body, list) else [body]):
            if not isinstance(block, dict):
                texts.append(block)
            elif isinstance(block.get("text"), str):
                texts.append(block["text"])
            else:
                texts.append(self.read(block, f"{path}.content[{index}]", role))
        return join_parts(text for text in texts if text and isinstance(text, str))

    def refusal(self, part_type: str, param: str) -> ApiError:
        """Return the error for a part of this type. Each medium has many names, such as `video` and `video_url`."""
        media = next((plural for word, plural in _MEDIUM_PLURALS.items() if word in part_type), None)
        if part_type == "document":
            remedy = "a document must be plain text; extract the text of a PDF, and send that"
        elif self.image_refusal is None:
            remedy = (
                "only the messages of users and the results of tools can have images"
                if part_type in IMAGE_TYPES
                else f"only text and image parts are supported, not {clip(part_type)!r}"
            )
        elif media is None:
            remedy = f"only text parts are supported, not {clip(part_type)!r}"
        else:
            reason = self.image_refusal if media == "images" else ONLY_TEXT_MODEL
            remedy = f"it takes no {media}, because {reason}"
        return unsupported_parameter(param, remedy=remedy)
