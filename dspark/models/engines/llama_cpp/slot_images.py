"""Tracks the images in one slot, to translate dspark's positions into llama.cpp's.

An *image span* is a run of tokens whose inputs are an image's embeddings. dspark counts each of them as one position.
With M-RoPE, llama.cpp gives all tokens of a span one position, and the text after it continues at that position plus
the grid's longer side. llama.cpp removes and shares KV entries by position, so it cannot cut such a span. A range of
positions therefore holds a span if it holds the span's last token. Without M-RoPE, a span with causal attention may be
cut anywhere, as in SmolVLM.

The spans' positions and sizes are saved with a cached prefix, so that translation still works after a restore.

With Qwen4, llama.cpp hashes the first two image tokens of every micro-batch with the text before the image, so later
logits depend slightly on `--ubatch-size`. An MTP head counts each image token as one position, which can lower its
acceptance but does not change the text.
"""

from collections.abc import Iterator, Sequence
from copy import replace

import numpy as np
from msgspec import Struct

from dspark.models.engines.llama_cpp.library import ImageInput
from dspark.models.image_positions import rotary_positions
from dspark.models.saved import Bytes
from dspark.models.segments import ImageSpan


class SlotImages(Struct, frozen=True):
    """A sequence's image spans in ascending order. Spans after the end of the slot's contents do no harm."""

    spans: Sequence[ImageSpan] = ()
    has_mrope: bool = False

    def translate(self, position: int) -> int:
        """Convert a dspark position to llama.cpp's. With M-RoPE, all tokens of a span get the same position."""
        if not (self.has_mrope and self.spans):
            return position
        return int(rotary_positions(self.spans, position, position + 1)[0, 0])

    def overlapping(self, start: int, end: int) -> list[ImageSpan]:
        """Return the spans that have a token in [start, end)."""
        return [span for span in self.spans if span.start < end and span.end > start]

    def next_boundary(self, position: int) -> int:
        """Return `position`, or the end of its span if llama.cpp cannot cut the sequence there."""
        if not self.has_mrope:
            return position
        return next((span.end for span in self.spans if span.start < position < span.end), position)

    def split(self, start: int, end: int) -> Iterator[tuple[int, int, ImageSpan | None]]:
        """Cut [start, end) into ranges of text and of one span each. Yield each range with its span, if it has one."""
        for span in self.overlapping(start, end):
            if start < span.start:
                yield start, span.start, None
            yield max(start, span.start), min(end, span.end), span
            start = span.end
        if start < end:
            yield start, end, None

    def make_input(self, span: ImageSpan, start: int, end: int) -> ImageInput:
        """Return what llama.cpp takes for the tokens [start, end) of a span. Raises ValueError without embeddings."""
        if span.embeddings is None:
            raise ValueError(f"the image at position {span.start} has no embeddings")
        positions = np.zeros((end - start, 4), np.int32)  # llama.cpp has four axes, of which M-RoPE uses three
        if self.has_mrope:
            positions[:, :3] = rotary_positions(self.spans, start, end)
        else:
            positions[:, 0] = range(start, end)
        return ImageInput(span.embeddings[start - span.start : end - span.start], positions)

    def updated(self, spans: Sequence[ImageSpan], start: int) -> SlotImages:
        """Return a copy with these `spans`. A span that ends by `start` keeps its old embeddings, for a replay."""
        if not (spans or self.spans):
            return self
        earlier_spans_by_start = {
            span.start: span for span in self.spans if span.end <= start and span.embeddings is not None
        }
        return replace(self, spans=[earlier_spans_by_start.get(span.start, span) for span in spans])

    def without_embeddings_before(self, position: int) -> SlotImages:
        """Return the images without the embeddings of the spans that end at or before `position`."""
        if not self.spans:
            return self
        spans = [
            replace(span, embeddings=None) if span.embeddings is not None and span.end <= position else span
            for span in self.spans
        ]
        return replace(self, spans=spans)

    def serialize(self, end: int) -> list[Bytes]:
        """Return one array with the spans that `translate` needs up to `end`, or no array if it needs none."""
        rows = [(span.start, span.grid_width, span.grid_height) for span in self.overlapping(0, end)]
        return [np.array(rows, "<i4").reshape(-1).view(np.uint8)] if rows and self.has_mrope else []

    def deserialized(self, arrays: Sequence[Bytes]) -> SlotImages:
        """Return the images for what `serialize` returned."""
        rows = np.frombuffer(arrays[0], "<i4").reshape(-1, 3).tolist() if arrays else []
        return replace(self, spans=[ImageSpan(*row) for row in rows])
