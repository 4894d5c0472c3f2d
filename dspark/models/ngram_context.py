"""Keeps each request's last tokens for Qwen4's n-gram embeddings, which hash a token together with its predecessors.

The kept tokens are part of the slot's recurrent state: an engine saves and restores `NgramContext.rings[slot]` with it.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dspark.models.config import NgramConfig
from dspark.models.segments import Segment


class NgramContext:
    """The recent tokens of all slots. A segment may start wherever `RollbackTracker` allows it."""

    def __init__(self, ngrams: NgramConfig, slots: int) -> None:
        self._ngrams = ngrams
        self.rings: NDArray[np.int32] = np.zeros((slots, ngrams.ring_tokens), np.int32)
        """The token of each position p, at `[slot, p % ring_tokens]`. So a rollback has nothing to undo."""

    def windows(self, segments: Sequence[Segment]) -> NDArray[np.int64]:
        """Return each token of a pass followed by its predecessors, the nearest first, as an array [tokens, size].

        An n-gram reaches neither before the start of the text nor past an end token: those places count as end tokens.
        """
        size = self._ngrams.size
        end_id = self._ngrams.end_id
        parts = []
        for segment in segments:
            ring = self.rings[segment.slot]
            earlier_positions = np.arange(segment.start - size + 1, segment.start)
            predecessors = np.where(earlier_positions < 0, end_id, ring[earlier_positions % len(ring)])
            tokens = np.concatenate([predecessors, self._hashed_tokens(segment)])
            parts.append(tokens[np.arange(size - 1, len(tokens))[:, None] - np.arange(size)])
        windows: NDArray[np.int64] = np.concatenate(parts)
        is_before_end_token = np.logical_or.accumulate(windows[:, 1:] == end_id, axis=1)
        windows[:, 1:][is_before_end_token] = end_id
        return windows

    def commit(self, segments: Sequence[Segment]) -> None:
        """Record the tokens of a pass that has succeeded."""
        for segment in segments:
            ring = self.rings[segment.slot]
            if not segment.start:
                ring[:] = 0  # a saved state must not carry tokens of the slot's previous request
            tokens = self._hashed_tokens(segment)[-len(ring) :]
            end = segment.start + len(segment.tokens)
            ring[np.arange(end - len(tokens), end) % len(ring)] = tokens

    def _hashed_tokens(self, segment: Segment) -> NDArray[np.int64]:
        tokens = np.array(segment.tokens, np.int64)
        for span in segment.images:
            tokens[max(span.start - segment.start, 0) : max(span.end - segment.start, 0)] = self._ngrams.image_id
        return tokens
