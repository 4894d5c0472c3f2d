"""The positions of a prompt's images, and the positions at which such a prompt may be *cut*.

A cut is the end of a prefill chunk, of a prefix cache hit, or of the prefix of a saved recurrent state.

The encoder divides an image into *tiles*, and a *span* is the run of tokens of one tile. Some targets must compute each
span in one pass, so that no cut may be inside a span: Gemma's models, except E2B and E4B, and on llama.cpp also the
models with M-RoPE.

A layout holds neither pixels nor embeddings, so the prefix cache can keep it after the request has ended.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Hashable, Sequence
from itertools import chain
from typing import NamedTuple

from dspark.images.interface import ImageError, ImageTile, PromptImage
from dspark.models.description import ModelDescription
from dspark.models.segments import ImageSpan
from dspark_spark.drafting.images import add_images_to_salt, write_placeholders
from dspark_spark.engine.api import GenerateRequest

TAKES_NO_IMAGES = (
    "this model takes no images on torch, or on tensor-parallel ranks: "
    "send text only, or serve it on the packed engine with --compute stages or --compute off"
)


class PlacedImage(NamedTuple):
    """An image at its place in a prompt. It has a span for each tile, and `start` and `end` enclose all spans."""

    digest: bytes
    spans: tuple[ImageSpan, ...]
    piece_positions: range
    """The positions of all its tokens, including the marker tokens around its tiles."""

    @property
    def start(self) -> int:
        return self.spans[0].start

    @property
    def end(self) -> int:
        return self.spans[-1].end


class ImageLayout:
    """The images of one prompt, in ascending order. Its truth value is False if there are none.

    `needs_whole_spans` says that the target must compute each span in one pass. `cuts_anywhere` says that its results
    do not depend on where a prompt is cut, so that a hit may end with an image.
    """

    def __init__(
        self, images: Sequence[PlacedImage] = (), *, needs_whole_spans: bool = False, cuts_anywhere: bool = False
    ) -> None:
        self.images = tuple(images)
        self.spans = tuple(span for image in images for span in image.spans)
        self.end = images[-1].end if images else 0
        """The position after the last image token."""
        self._starts = [image.start for image in images]
        self._whole_spans = self.spans if needs_whole_spans else ()
        self._image_ends = [image.end for image in images] if cuts_anywhere else []

    def __bool__(self) -> bool:
        return bool(self.images)

    def find_split_span(self, position: int) -> ImageSpan | None:
        """Return the span that a cut at `position` would split, if the target needs that span whole."""
        earlier_count = bisect_left(self._whole_spans, position, key=lambda span: span.start)
        if earlier_count and position < self._whole_spans[earlier_count - 1].end:
            return self._whole_spans[earlier_count - 1]
        return None

    def list_image_ends(self, after: int, limit: int) -> list[int]:
        """Return the ends of images in (after, limit] at which a cached prefix may end, whatever their alignment.

        Prompts often diverge a few tokens after an image. An aligned hit would then end inside the image, which would
        have to be encoded again for the sake of its last tokens.
        """
        return self._image_ends[bisect_right(self._image_ends, after) : bisect_right(self._image_ends, limit)]

    def find_last_cut(self, limit: int, alignment: int) -> int:
        """Return the last position up to `limit` at which a cached prefix may end.

        That is a multiple of `alignment` which splits no span, or the end of an image.
        """
        cut = limit - limit % alignment
        if not self.images:
            return cut
        while (span := self.find_split_span(cut)) is not None:
            cut = span.start - span.start % alignment
        return max(self.list_image_ends(cut, limit), default=cut)

    def identify_images(self, start: int, end: int) -> bytes:
        """Return the positions and the whole digests of the images that begin in [start, end)."""
        images = self.images[bisect_left(self._starts, start) : bisect_left(self._starts, end)]
        return b"".join(image.start.to_bytes(8) + image.digest for image in images)

    def add_to_salt(self, salt: Hashable) -> Hashable:
        """Return `salt` combined with the images' digests, as the cache salt for the drafter's hidden-state inputs."""
        return add_images_to_salt(salt, ((image.start, image.digest) for image in self.images))

    def remove_image_tokens(self, prompt: Sequence[int]) -> list[int]:
        """Return the prompt without its images and their markers, which would only confuse a draft model."""
        starts = [0, *(image.piece_positions.stop for image in self.images)]
        ends = [*(image.piece_positions.start for image in self.images), len(prompt)]
        return list(chain.from_iterable(prompt[start:end] for start, end in zip(starts, ends, strict=True)))

    def fill_image_tokens(self, prompt: Sequence[int], vocab_size: int, eos_ids: Collection[int]) -> list[int]:
        """Return the prompt with placeholder ids at the image positions, for a drafter that reads hidden states too.

        No placeholder is among the `eos_ids`, by which the prefix cache finds the ends of messages.
        """
        tokens = list(prompt)
        for image in self.images:
            positions = [position for span in image.spans for position in range(span.start, span.end)]
            write_placeholders(tokens, positions, image.digest, vocab_size, eos_ids)
        return tokens


NO_IMAGES = ImageLayout()


def lay_out_images(request: GenerateRequest, target: ModelDescription) -> ImageLayout:
    """Return the layout of the request's images.

    Raises ImageError if the target cannot take them, and ValueError if they do not fit the request's prompt.
    """
    if not request.images:
        return NO_IMAGES
    if not target.takes_images:
        raise ImageError(TAKES_NO_IMAGES)
    placed_images = []
    end = 0
    for prompt_image in request.images:
        if prompt_image.start < end:
            raise ValueError("the images of a prompt must be in ascending order, and must not overlap")
        placed_images.append(_place_image(prompt_image))
        end = placed_images[-1].piece_positions.stop
    if end > len(request.prompt_ids):
        raise ValueError(f"an image ends at token {end} of a prompt that has only {len(request.prompt_ids)}")
    layout = ImageLayout(
        placed_images, needs_whole_spans=target.needs_whole_image_spans, cuts_anywhere=target.cuts_anywhere
    )
    longest_span_tokens = max(span.end - span.start for span in layout.spans)
    if target.max_image_span_tokens is not None and longest_span_tokens > target.max_image_span_tokens:
        raise ImageError(
            f"an image has {longest_span_tokens} tokens in one piece, and this model takes at most "
            f"{target.max_image_span_tokens}: send a smaller image"
        )
    return layout


def _place_image(prompt_image: PromptImage) -> PlacedImage:
    spans = []
    position = prompt_image.start
    for piece in prompt_image.image.pieces:
        if isinstance(piece, ImageTile):
            spans.append(ImageSpan(position, piece.grid_width, piece.grid_height))
            position += piece.token_count
        else:
            position += 1
    if not spans or any(span.grid_width < 1 or span.grid_height < 1 for span in spans):
        raise ValueError("an image must have a tile, and each tile must have tokens")
    return PlacedImage(prompt_image.image.digest, tuple(spans), range(prompt_image.start, position))
