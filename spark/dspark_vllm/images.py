"""Prepares a vLLM request with images for its drafter, as `dspark_spark.drafting.images` describes.

Audio and video are treated as images, since they too are placeholder tokens with an identifier.

Each block of the tap memory is keyed by the images that begin before its end, so a new image keeps earlier taps valid.
"""

import hashlib
from array import array
from collections.abc import Iterable
from itertools import compress
from typing import Any

from dspark_spark.drafting.images import add_images_to_salt, write_placeholders
from dspark_vllm.requests import TrackedRequest


def take_in_images(request: TrackedRequest, features: Iterable[Any], vocab_size: int, *, reads_taps: bool) -> None:
    """Rewrite the request's tokens and salt for its `features`, which are vLLM's `MultiModalFeatureSpec`s."""
    tokens = request.tokens.ids
    if reads_taps:
        images = sorted((positions, _digest(one)) for one in features if (positions := _list_embedded_positions(one)))
        request.salt = add_images_to_salt(request.salt, ((positions[0], digest) for positions, digest in images))
        for positions, digest in images:
            write_placeholders(tokens, positions, digest, vocab_size)
    elif hidden := {position for feature in features for position in _list_positions(feature)}:
        text = [token for position, token in enumerate(tokens) if position not in hidden]
        request.text_start = len(hidden)
        tokens[:] = array("i", [0] * len(hidden) + text)


def _list_positions(feature: Any) -> range:
    """Return all positions of a feature. Some of them may hold markers, which are ordinary tokens."""
    return range(feature.mm_position.offset, feature.mm_position.offset + feature.mm_position.length)


def _list_embedded_positions(feature: Any) -> list[int]:
    is_embedded = feature.mm_position.is_embed
    positions = _list_positions(feature)
    return list(positions if is_embedded is None else compress(positions, is_embedded.tolist()))


def _digest(feature: Any) -> bytes:
    return hashlib.sha256(feature.identifier.encode(errors="surrogatepass")).digest()
