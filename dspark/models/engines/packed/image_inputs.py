"""Builds the inputs that the packed (CPU) engine's C pass needs, besides token ids, for sequences with images.

These are the images' embeddings, the end of each token's image for bidirectional attention, and the angles of M-RoPE.
An *image span* is a run of tokens that stand for an image.
"""

from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from dspark.models.config import DecoderConfig
from dspark.models.engines.packed.rotations import PackedRopeTables
from dspark.models.image_positions import frequency_axes, rotary_positions
from dspark.models.segments import ImageSpan, Segment
from dspark.native import step_library

PADDING_TOKEN = 0
"""The id that replaces an image token. The small Gemma 4 models read this id's per-layer embeddings."""


class ImageInputArrays(Struct, frozen=True):
    """The arrays behind `image_inputs` of step.h, which must stay alive during the pass. Each has a row per token."""

    tokens: list[int]
    """The tokens of all segments, with `PADDING_TOKEN` in place of each image token."""
    image_ends: np.ndarray
    """The position at which each token's image ends, or 0 for a text token."""
    embeddings: np.ndarray
    angles: np.ndarray | None
    """The RoPE cosines at index 0 and the sines at index 1, or None for a model without M-RoPE."""
    block_angles: np.ndarray | None
    """The angles of the first position in each token's block of sparse attention, or None for a dense model."""

    def describe(self) -> step_library.ImageInputs:
        """Return the C structure that points to these arrays."""
        structure = step_library.ImageInputs(self.image_ends.ctypes.data, self.embeddings.ctypes.data)
        if self.angles is not None:
            structure.cosine = self.angles[0].ctypes.data
            structure.sine = self.angles[1].ctypes.data
        if self.block_angles is not None:
            structure.block_cosine = self.block_angles[0].ctypes.data
            structure.block_sine = self.block_angles[1].ctypes.data
        return structure


def gather_image_inputs(
    config: DecoderConfig, segments: Sequence[Segment], rotations: PackedRopeTables, *, is_embedded: bool = False
) -> ImageInputArrays:
    """Collect the inputs of a pass. Raises ValueError for an image span that cannot be computed as given.

    With `is_embedded`, as in a pipeline stage, the pass's input already contains the images' embeddings.
    """
    tokens = [token for segment in segments for token in segment.tokens]
    image_ends = np.zeros(len(tokens), np.int64)
    embeddings = np.empty((len(tokens), config.hidden_size), np.float32)  # the rows of text are never read
    first_row = 0
    for segment in segments:
        segment_end = segment.start + len(segment.tokens)
        for image in segment.images:
            start = max(image.start, segment.start)
            end = min(image.end, segment_end)
            if start >= end:
                continue
            rows = slice(first_row + start - segment.start, first_row + end - segment.start)
            if not is_embedded:
                embeddings[rows] = _scaled_embeddings(config, image, start, end)
            _check_whole_span(config, image, start, end)
            image_ends[rows] = image.end
            tokens[rows] = [PADDING_TOKEN] * (end - start)
        first_row += len(segment.tokens)
    angles = block_angles = None
    if config.mrope_section:
        angles = _gather_angles(config, segments, rotations)
        if config.indexer:
            block_angles = _gather_angles(config, segments, rotations, config.indexer.block_tokens)
    return ImageInputArrays(tokens, image_ends, embeddings, angles, block_angles)


def _scaled_embeddings(config: DecoderConfig, image: ImageSpan, start: int, end: int) -> np.ndarray:
    """Return the inputs of the positions [start, end), which lie within `image`."""
    shape = (image.end - image.start, config.hidden_size)
    if image.embeddings is None or image.embeddings.shape != shape:
        raise ValueError(f"the image at position {image.start} needs embeddings of shape {shape}")
    return image.embeddings[start - image.start : end - image.start] * np.float32(config.image_embedding_scale)


def _check_whole_span(config: DecoderConfig, image: ImageSpan, start: int, end: int) -> None:
    if config.image_attention != "causal" and (start, end) != (image.start, image.end):
        raise ValueError(f"the image at position {image.start} attends to itself, so one segment must hold all of it")


def _gather_angles(
    config: DecoderConfig, segments: Sequence[Segment], rotations: PackedRopeTables, block_tokens: int = 1
) -> np.ndarray:
    """Return, for each token, the angles of the first position in its block of `block_tokens`."""
    positions = []
    for segment in segments:
        end = segment.start + len(segment.tokens)
        block_starts = np.arange(segment.start, end) // block_tokens * block_tokens
        first_position = int(block_starts[0])
        positions.append(rotary_positions(segment.images, first_position, end)[block_starts - first_position])
    axes = frequency_axes(config.mrope_section, step_library.padded(config.rotated_numbers) // 2)
    return rotations.gather(np.concatenate(positions)[:, axes])
