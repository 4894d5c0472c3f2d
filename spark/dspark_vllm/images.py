"""Prepares a vLLM request with images for its drafter, as `dspark_spark.drafting.images` describes.

Audio and video are treated as images, since they too are placeholder tokens with an identifier.
"""

from __future__ import annotations

import hashlib
from array import array
from collections.abc import Iterable
from itertools import compress
from typing import Any

from dspark_spark.drafting.images import add_images_to_salt, write_placeholders
from dspark_vllm.requests import Request


def take_in_images(request: Request, features: Iterable[Any], vocab_size: int, *, reads_taps: bool) -> None:
    """Rewrite the request's tokens and salt for its `features`, which are vLLM's `MultiModalFeatureSpec`s."""
    images = sorted((positions, _digest(feature)) for feature in features if (positions := _list_positions(feature)))
    if not images:
        return
    tokens = request.tokens.ids
    if reads_taps:
        request.salt = add_images_to_salt(request.salt, ((positions[0], digest) for positions, digest in images))
        for positions, digest in images:
            write_placeholders(tokens, positions, digest, vocab_size)
    else:
        hidden = {position for positions, _ in images for position in positions}
        text = [token for position, token in enumerate(tokens) if position not in hidden]
        request.text_start = len(hidden)
        tokens[:] = array("i", [0] * len(hidden) + text)


def _list_positions(feature: Any) -> list[int]:
    """Return the positions that get the feature's embeddings. Its range may also hold text tokens."""
    placeholder = feature.mm_position
    positions = range(placeholder.offset, placeholder.offset + placeholder.length)
    return list(positions if placeholder.is_embed is None else compress(positions, placeholder.is_embed.tolist()))


def _digest(feature: Any) -> bytes:
    return hashlib.sha256(feature.identifier.encode(errors="surrogatepass")).digest()
