"""Decides to how many tokens an image is scaled, from the user's options, the target's engine and the encoder."""

import math
from pathlib import Path
from typing import NamedTuple

from dspark.models.config import ModelConfigError, fields_of
from dspark.models.files.gguf_container import GgufContainer
from dspark.startup.settings import ModelOptions

MAX_WHOLE_IMAGE_TOKENS = 1120
"""The limit for an image that is computed in one pass. It is Gemma 4's full resolution."""
QWEN_CPU_TOKENS = 1024
"""The default limit for Qwen's encoder on a CPU. Qwen's own limit of 4,096 would take minutes for a photo."""
_QWEN_PROJECTORS = ("qwen2vl_merger", "qwen2.5vl_merger", "qwen3vl_merger")
_MIN_TOKENS_SHARE = 7 / 8
"""The largest `min_tokens` as a share of a pass's limit. llama.cpp rounds the sides of an enlarged image up."""


class TokenLimits(NamedTuple):
    """The fewest and the most tokens of an image. None leaves a limit to the encoder."""

    min_tokens: int | None
    max_tokens: int | None


def count_span_tokens(request: ModelOptions) -> int:
    """Return how many image tokens these limits need in one pass, if an image cannot be split. It is 0 without any."""
    min_tokens = min(request.image_min_tokens or 0, MAX_WHOLE_IMAGE_TOKENS)
    max_tokens = min(request.image_max_tokens or 0, MAX_WHOLE_IMAGE_TOKENS)
    return max(math.ceil(min_tokens / _MIN_TOKENS_SHARE), max_tokens)


def choose(request: ModelOptions, mmproj: Path, *, max_span_tokens: int | None, on_gpu: bool) -> TokenLimits:
    """Return the limits for the encoder. `max_span_tokens` is the target's limit for one image, if it has one."""
    min_tokens = request.image_min_tokens
    max_tokens = request.image_max_tokens
    if not (min_tokens or max_tokens) and not on_gpu and _is_slow_on_cpu(mmproj):
        max_tokens = QWEN_CPU_TOKENS
    if max_span_tokens is not None:
        max_tokens = min(max_tokens or max_span_tokens, max_span_tokens, MAX_WHOLE_IMAGE_TOKENS)
        if min_tokens:
            min_tokens = min(min_tokens, max_tokens, math.floor(max_span_tokens * _MIN_TOKENS_SHARE))
    return TokenLimits(min_tokens, max_tokens)


def _is_slow_on_cpu(mmproj: Path) -> bool:
    """Return whether this is Qwen's encoder, with a limit above `QWEN_CPU_TOKENS`.

    A limit replaces the encoder's own, so a default for all encoders would make the images of some encoders larger.
    """
    try:
        with fields_of("the GGUF metadata"):
            keys = GgufContainer(mmproj).under("clip.")
            if keys.get("vision.projector_type", keys.get("projector_type")) not in _QWEN_PROJECTORS:
                return False
            token_pixels = (2 * keys["vision.patch_size"]) ** 2  # a token merges 2 x 2 patches
            return bool(keys.get("vision.image_max_pixels", math.inf) > QWEN_CPU_TOKENS * token_pixels)
    except ModelConfigError:  # the encoder says what is wrong with its file when it loads
        return False
