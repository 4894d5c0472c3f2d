"""Limits the engine's time for one request's grammar masks, and computes the rest in a background thread."""

import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from dspark import system
from dspark.sampling.dyadic import Mask

ALLOWANCE_PER_MASK_S = 0.003
"""Processor time that a mask may take in the long run. Those of a JSON schema take a small part of it."""
BURST_ALLOWANCE_S = 0.04
"""The further time that a request may take in all, since the first masks of a pattern build its automaton."""
_MAX_OWED_S = 0.4

_BACKGROUND = ThreadPoolExecutor(1, "dspark-masks", system.lower_thread_priority)
"""A single thread, so that expensive requests take at most one core together. llguidance releases the GIL.

Its priority is low, because a forward pass on all cores is only as fast as the thread that has to share its core.
"""


class MaskTime:
    """A leaky bucket that all choices of a request share. Quick masks empty it, so a request can recover."""

    def __init__(self) -> None:
        self._owed_s = 0.0

    @property
    def costly(self) -> bool:
        return self._owed_s > BURST_ALLOWANCE_S

    def compute_now(self, compute: Callable[[], Mask]) -> Mask:
        started = time.thread_time()
        try:
            return compute()
        finally:
            excess_s = time.thread_time() - started - ALLOWANCE_PER_MASK_S
            self._owed_s = min(max(self._owed_s + excess_s, 0.0), _MAX_OWED_S)

    def compute_in_background(self, compute: Callable[[], Mask]) -> Future[Mask]:
        return _BACKGROUND.submit(self.compute_now, compute)
