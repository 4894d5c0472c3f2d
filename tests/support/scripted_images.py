"""Images whose encoder is scripted: their embeddings are random numbers that follow from their digests."""

import hashlib
from bisect import bisect_right
from concurrent.futures import Future
from copy import replace
from dataclasses import dataclass, field
from itertools import accumulate

import numpy as np

from dspark.images.interface import ImageTile, PromptImage
from dspark.models.description import MAX_WHOLE_SPAN_TOKENS
from dspark.models.segments import ImageSpan

IMAGE_START_ID = 10
IMAGE_END_ID = 11


@dataclass
class ScriptedEncoder:
    """Makes images, and records their encodings. Unless it `is_slow`, each encoding ends at once."""

    hidden_size: int
    is_slow: bool = False
    started: list = field(default_factory=list)
    """The image of each call of `encode`."""
    pending: list = field(default_factory=list)
    """The images and futures of the encodings that `finish_next` has yet to end."""

    def image(self, name, *grids):
        """Return an image with a tile for each width and height. `name` is its digest, or else a text to hash."""
        digest = name if isinstance(name, bytes) else hashlib.sha256(repr((name, grids)).encode()).digest()
        return ScriptedImage(self, digest, tuple(ImageTile(*grid) for grid in grids))

    def finish_next(self, error=None):
        image, future = self.pending.pop(0)
        if not future.set_running_or_notify_cancel():
            return
        if error:
            future.set_exception(error)
        else:
            future.set_result(image.embeddings())


@dataclass(frozen=True, eq=False, repr=False)
class ScriptedImage:
    encoder: ScriptedEncoder
    digest: bytes
    tiles: tuple[ImageTile, ...]

    @property
    def pieces(self):
        return [*(piece for tile in self.tiles for piece in (IMAGE_START_ID, tile)), IMAGE_END_ID]

    def embeddings(self):
        generator = np.random.default_rng(list(self.digest))
        shapes = [(tile.token_count, self.encoder.hidden_size) for tile in self.tiles]
        return [generator.normal(0, 0.5, shape).astype(np.float32) for shape in shapes]

    def encode(self):
        future = Future()
        self.encoder.started.append(self)
        self.encoder.pending.append((self, future))
        if not self.encoder.is_slow:
            self.encoder.finish_next()
        return future


def assemble(parts):
    """Return the token ids and the images of a prompt whose parts are token ids and scripted images."""
    ids = []
    images = []
    for part in parts:
        if isinstance(part, ScriptedImage):
            images.append(PromptImage(len(ids), part))
            for piece in part.pieces:
                ids += [0] * piece.token_count if isinstance(piece, ImageTile) else [piece]
        else:
            ids.append(part)
    return tuple(ids), tuple(images)


def disassemble(ids, images):
    """Return the parts from which `assemble` has made this prompt."""
    parts = list(ids)
    for prompt_image in reversed(images):
        parts[prompt_image.start : prompt_image.start + count_tokens(prompt_image.image)] = [prompt_image.image]
    return parts


def truncate(parts, max_tokens):
    """Return the leading parts that fit into `max_tokens`."""
    return parts[: bisect_right(list(accumulate(map(count_tokens, parts))), max_tokens)]


def count_tokens(part):
    return len(assemble([part])[0])


def embed_spans(images):
    """Return the spans of these `PromptImage`s with all their embeddings, without the help of the engine."""
    spans = []
    for prompt_image in images:
        position = prompt_image.start
        embeddings = iter(prompt_image.image.embeddings())
        for piece in prompt_image.image.pieces:
            if isinstance(piece, ImageTile):
                spans.append(ImageSpan(position, piece.grid_width, piece.grid_height, next(embeddings)))
                position += piece.token_count
            else:
                position += 1
    return spans


def replace_image_tokens(tokens, start, spans):
    """Return the `tokens`, which begin at the position `start`, with a hash of its embedding for each image token."""
    tokens = list(tokens)
    for span in spans:
        for position in range(max(start, span.start), min(start + len(tokens), span.end)):
            tokens[position - start] = hash(tuple(span.embeddings[position - span.start].tolist()))
    return tokens


class Seeing:
    """Lets a target without weights take images, and checks the rules for `Segment.images`.

    `segments` has all that it has got, without their embeddings.
    """

    def __init__(self, inner, needs_whole_spans):
        self.description = replace(
            inner.description,
            takes_images=True,
            needs_whole_image_spans=needs_whole_spans,
            max_image_span_tokens=MAX_WHOLE_SPAN_TOKENS if needs_whole_spans else None,
        )
        self.segments = []
        self._inner = inner

    def __getattr__(self, name):
        return getattr(self._inner, name)

    def forward(self, cache, segments, **options):
        for segment in segments:
            self.segments.append(replace(segment, images=[replace(span, embeddings=None) for span in segment.images]))
            for cut in (segment.start, segment.start + len(segment.tokens)):
                is_split = any(span.start < cut < span.end for span in segment.images)
                assert not (is_split and self.description.needs_whole_image_spans), f"a span is cut at {cut}"
        as_text = [replace(one, tokens=replace_image_tokens(one.tokens, one.start, one.images)) for one in segments]
        return self._inner.forward(cache, as_text, **options)
