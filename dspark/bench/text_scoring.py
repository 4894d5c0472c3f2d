"""Scores a text with a target: the log-probabilities at each position, from a prefill in chunks."""

import math
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dspark.models.segments import Segment, Target

OWN_TEXT = Path(__file__).with_name("perplexity.txt")
"""The text to score. A language model wrote it for this purpose, so that no target has memorised it."""
WINDOW = 1024
CHUNK_TOKENS = 256
Prediction = tuple[NDArray[np.float64], int]
"""The log-probabilities of all tokens at one position, and the text's real token there."""


def predictions(
    model: Target, ids: Sequence[int], window: int = WINDOW, rows: int = CHUNK_TOKENS
) -> Iterator[Prediction]:
    """Yield a prediction for each token but a window's first. Windows are independent. A pass has `rows` tokens."""
    cache = model.new_cache(1, window)
    for window_start in range(0, len(ids), window):
        window_ids = ids[window_start : window_start + window]
        for start in range(0, len(window_ids) - 1, rows):
            next_ids = window_ids[start + 1 : start + rows + 1]
            input_ids = window_ids[start : start + len(next_ids)]
            logits = np.asarray(model.forward(cache, [Segment(0, start, input_ids)]).logits)
            for row, token in zip(logits, next_ids, strict=True):
                shifted = row.astype(np.float64) - row.max()
                yield shifted - math.log(np.exp(shifted).sum()), token
