"""How much of the engine's time the masks of one request may take, and the thread that computes the others."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from dspark.sampling.dyadic import Mask

EACH_S = 0.003
"""Processor time that a mask may take in the long run. Those of a JSON schema take a small part of it."""
AT_ONCE_S = 0.04
"""What a request may take beyond that before it is costly: the first masks of a pattern build its automaton."""
_MAX_OWED_S = 0.4

_ASIDE = ThreadPoolExecutor(1, "dspark-masks")
"""One thread: however many costly requests there are, they take one core at most. llguidance lets go of the GIL."""


class MaskTime:
    """A leaky bucket that all choices of a request share. Quick masks empty it, so a request can recover."""

    def __init__(self) -> None:
        self._owed_s = 0.0

    @property
    def costly(self) -> bool:
        return self._owed_s > AT_ONCE_S

    def now(self, compute: Callable[[], Mask]) -> Mask:
        started = time.thread_time()
        try:
            return compute()
        finally:
            self._owed_s = min(max(self._owed_s + time.thread_time() - started - EACH_S, 0.0), _MAX_OWED_S)

    def aside(self, compute: Callable[[], Mask]) -> Future[Mask]:
        return _ASIDE.submit(self.now, compute)
