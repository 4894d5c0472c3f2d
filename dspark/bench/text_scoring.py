"""Scores a text with a target: the log-probabilities at each position, from a prefill in chunks."""

import math
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dspark.models.segments import Segment, Target

OWN_TEXT = Path(__file__).with_name("perplexity.txt")
"""Written for this purpose by a language model, so that no target has it by heart."""
WINDOW = 1024
PASS = 256
Prediction = tuple[NDArray[np.float64], int]
"""The logarithms of a position's probabilities, and the token that stands there."""


def predictions(model: Target, ids: Sequence[int], window: int = WINDOW, rows: int = PASS) -> Iterator[Prediction]:
    """Yield the prediction of every token but the first of each window, given those before it in the window."""
    cache = model.new_cache(1, window)
    for first in range(0, len(ids), window):
        part = ids[first : first + window]
        for start in range(0, len(part) - 1, rows):
            following = part[start + 1 : start + rows + 1]
            given = part[start : start + len(following)]
            logits = np.asarray(model.forward(cache, [Segment(0, start, given)]).logits)
            for row, token in zip(logits, following, strict=True):
                shifted = row.astype(np.float64) - row.max()
                yield shifted - math.log(np.exp(shifted).sum()), token
