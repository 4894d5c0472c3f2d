"""Rewrites the prompt of a vLLM request with images for its drafter, which gets neither pixels nor embeddings.

All images have the same placeholder tokens. A drafter that reads taps gets placeholders and a cache *salt* that depend
on each image's content, so that no cache confuses two images. A drafter that reads only tokens gets the text without
the placeholders. Audio and video are treated as images.
"""

import hashlib
from array import array
from collections.abc import Iterable
from itertools import compress
from typing import Any

from dspark_spark.drafting.images import add_images_to_salt, write_placeholders
from dspark_vllm.requests import TrackedRequest


def apply_images(request: TrackedRequest, features: Iterable[Any], vocab_size: int, *, reads_taps: bool) -> None:
    """Rewrite the request's tokens and salt for its `features`, which are vLLM's `MultiModalFeatureSpec`s."""
    tokens = request.tokens.ids
    if reads_taps:
        all_images = [(_list_embedded_positions(feature), feature) for feature in features]
        images = sorted((positions, _digest(feature)) for positions, feature in all_images if positions)
        request.salt = add_images_to_salt(request.salt, ((positions[0], digest) for positions, digest in images))
        for positions, digest in images:
            write_placeholders(tokens, positions, digest, vocab_size)
    elif image_positions := {position for feature in features for position in _list_positions(feature)}:
        text = [token for position, token in enumerate(tokens) if position not in image_positions]
        # Left-pad the text, so that the answer keeps its positions. The drafter skips the padding.
        request.text_start = len(image_positions)
        tokens[:] = array("i", [0] * len(image_positions) + text)


def _list_positions(feature: Any) -> range:
    """Return all positions of a feature. Some of them may hold markers, which are ordinary tokens."""
    return range(feature.mm_position.offset, feature.mm_position.offset + feature.mm_position.length)


def _list_embedded_positions(feature: Any) -> list[int]:
    is_embedded = feature.mm_position.is_embed
    positions = _list_positions(feature)
    return list(positions if is_embedded is None else compress(positions, is_embedded.tolist()))


def _digest(feature: Any) -> bytes:
    return hashlib.sha256(feature.identifier.encode(errors="surrogatepass")).digest()
