"""Checks a conversation's images and finds how many tokens each takes, before the prompt is built.

The image encoder does that work. An image is *new* if it is in the newest message, where the user can still replace it.

Invariants:

- A bad image fails the request only if it is new. An older one is replaced by a note, since clients resend the history.
- Once images fill the context, no further image is read. The request then fails as too long, or if it allows
  truncation, the unread images are replaced by notes.
- A request that only counts tokens reads all images (up to `MAX_IMAGES`), so that its client learns how many to drop.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from copy import replace

from starlette.requests import Request

from dspark.images.interface import EncoderError, ImageEncoder, ImageError, NoImageEncoder, PreparedImage
from dspark_spark.chat.conversation import Conversation
from dspark_spark.chat.image_parts import ImagePart
from dspark_spark.http.body import MediaHandling
from dspark_spark.http.body_budget import body_budget_share
from dspark_spark.http.inline_files import InlineFiles
from dspark_spark.http.middleware import cache_scope
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import ApiError, ContextOverflowError, bad_request
from dspark_spark.requests.field_types import TruncationSide
from dspark_spark.requests.prompts import image_token_ids

_THREAD_COUNT = 4
_BEYOND_CONTEXT = "newer images fill the context"


class ImageIntake:
    """Prepares the images of all requests.

    It has a separate thread pool, because waits for the encoder must not occupy the threads that tokenize text.
    """

    def __init__(self, encoder: ImageEncoder) -> None:
        self._encoder = encoder
        self._threads = ThreadPoolExecutor(_THREAD_COUNT, "dspark-images")
        self.refusal = encoder.reason if isinstance(encoder, NoImageEncoder) else None
        """Why the server takes no images, or None if it does."""

    @property
    def takes_images(self) -> bool:
        return self.refusal is None

    @property
    def media(self) -> MediaHandling:
        """What becomes of the files in the body of a chat request."""
        return MediaHandling.KEPT if self.takes_images else MediaHandling.DROPPED

    async def prepare(
        self,
        request: Request,
        conversation: Conversation,
        cache_salt: str | None,
        max_context: int | None = None,
        *,
        truncated_side: TruncationSide | None = None,
    ) -> Conversation:
        """Return the conversation with its images prepared. Raises ApiError 400, or 500 if the encoder fails.

        `max_context` is None if the tokens are only counted. `truncated_side` is the side that will be cut off a prompt
        that is too long.
        """
        files = body_budget_share(request.scope).files
        # A large body's base64 files were set aside in parsing. Report those that no image uses as ignored fields.
        known_paths = [*(part.path for part in conversation.image_parts), *conversation.ignored_fields]
        if files.paths and (unread_paths := await preparation.run(files.unclaimed_paths, known_paths)):
            conversation = replace(conversation, ignored_fields=[*conversation.ignored_fields, *unread_paths])
        if not conversation.image_parts:
            return conversation
        cache_namespace = cache_scope(request, cache_salt)
        return await self._prepare_all(conversation, files, cache_namespace, max_context, truncated_side)

    async def _prepare_all(
        self,
        conversation: Conversation,
        files: InlineFiles,
        cache_namespace: str,
        max_context: int | None,
        truncated_side: TruncationSide | None,
    ) -> Conversation:
        images: dict[str, PreparedImage] = {}
        omitted_with_reasons: list[tuple[ImagePart, str]] = []
        image_tokens = 0
        # Begin at the end that is kept, so that only images beyond the cut are left out.
        direction = 1 if truncated_side == "right" else -1
        for part in conversation.image_parts[::direction]:
            if max_context is not None and image_tokens >= max_context:
                if truncated_side is None:
                    raise ContextOverflowError(image_tokens, max_context, conversation.param, is_lower_bound=True)
                omitted_with_reasons.append((part, _BEYOND_CONTEXT))
                continue
            try:
                future = self._threads.submit(self._prepare_image, part, files, cache_namespace)
                image = await asyncio.wrap_future(future)
            except ImageError as error:
                if part.is_new:
                    raise bad_request(f"{part.path}: {error}", part.path, "invalid_image") from None
                omitted_with_reasons.append((part, str(error)))
            except EncoderError as error:
                raise ApiError(500, f"{part.path}: {error}", type="server_error", code="engine_error") from None
            else:
                images[part.placeholder] = image
                image_tokens += len(image_token_ids(image))
        return await preparation.run_if_large(conversation.with_images, images, omitted_with_reasons[::direction])

    def _prepare_image(self, part: ImagePart, files: InlineFiles, cache_namespace: str) -> PreparedImage:
        return self._encoder.prepare(part.read_file(files.strings), cache_namespace)
