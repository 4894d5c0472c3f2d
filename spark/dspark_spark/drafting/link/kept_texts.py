"""Tracks which texts an MTP head probably has in its KV cache, so that the next chat turn need not resend their taps.

It is a guess: a worker keeps one text for each of its slots, and other verifiers may use those too. Where it is wrong,
the worker fails one round, and then gets all taps.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dspark_spark.drafting.leases import DraftLease


class _Text(NamedTuple):
    scope: bytes
    tokens: NDArray[np.int32]


class KeptTexts:
    """The texts cached by one worker, oldest first. Eviction mirrors that of `small_model.contexts`."""

    def __init__(self) -> None:
        self._texts: list[_Text] = []

    def note(self, lease: DraftLease) -> None:
        """Record a finished request's text up to its last drafts. The worker may not have computed the rest."""
        if lease.drafted_at:
            self._texts.append(_text(lease, lease.drafted_at + 1))

    def take(self, lease: DraftLease, free_slots: int) -> int:
        """Return how many leading positions of a new lease need no taps. `free_slots` of the worker remain unused."""
        text = _text(lease, len(lease.tokens) - 1)
        shared = [_shared(text, other) for other in self._texts]
        count = max(shared, default=0)
        if count and 2 * count >= len(self._texts[shared.index(count)].tokens):
            del self._texts[shared.index(count)]
        del self._texts[: max(0, len(self._texts) - free_slots)]
        return max(0, count - 1)  # a KV entry combines a tap with the token after it

    def forget(self) -> None:
        self._texts.clear()


def _text(lease: DraftLease, end: int) -> _Text:
    return _Text(lease.scope, np.frombuffer(lease.raw_tokens(0, end), np.int32))


def _shared(first: _Text, second: _Text) -> int:
    count = min(len(first.tokens), len(second.tokens)) if first.scope == second.scope else 0
    differing = np.flatnonzero(first.tokens[:count] != second.tokens[:count])
    return int(differing[0]) if len(differing) else count
