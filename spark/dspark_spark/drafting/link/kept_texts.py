"""Predicts which texts a worker's MTP head has in its KV cache, so that the next chat turn need not resend their taps.

The prediction can be wrong: a worker caches one text for each of its slots, and other verifiers may use those too. The
worker then fails one round, and gets all taps.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dspark_spark.drafting.leases import DraftLease


class _Text(NamedTuple):
    scope: bytes  # a cache salt: texts share a prefix only within a scope
    tokens: NDArray[np.int32]


class KeptTexts:
    """The texts cached by one worker, oldest first. Eviction mirrors that of `small_model.contexts`."""

    def __init__(self) -> None:
        self._texts: list[_Text] = []

    def record_finished(self, lease: DraftLease) -> None:
        """Record a finished request's text up to its last drafts. The worker may not have computed the rest."""
        if lease.last_drafted_anchor:
            self._texts.append(_text_of(lease, lease.last_drafted_anchor + 1))

    def claim_prefix(self, lease: DraftLease, free_slots: int) -> int:
        """Return how many leading positions of a new lease the worker has cached, and drop the texts that it evicts."""
        text = _text_of(lease, len(lease.tokens) - 1)
        prefix_lengths = [_common_prefix_length(text, other) for other in self._texts]
        count = max(prefix_lengths, default=0)
        # The worker reuses a text's slot if at least half of the text matches. It keeps one text per free slot.
        if count and 2 * count >= len(self._texts[prefix_lengths.index(count)].tokens):
            del self._texts[prefix_lengths.index(count)]
        del self._texts[: max(0, len(self._texts) - free_slots)]
        return max(0, count - 1)  # a KV entry combines a tap with the token after it

    def forget(self) -> None:
        self._texts.clear()


def _text_of(lease: DraftLease, end: int) -> _Text:
    return _Text(lease.scope, np.frombuffer(lease.raw_tokens(0, end), np.int32))


def _common_prefix_length(first: _Text, second: _Text) -> int:
    count = min(len(first.tokens), len(second.tokens)) if first.scope == second.scope else 0
    differing = np.flatnonzero(first.tokens[:count] != second.tokens[:count])
    return int(differing[0]) if len(differing) else count
