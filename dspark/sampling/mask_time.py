"""Meters the time that a request's grammar masks take, so that slow masks can move to a background thread."""

import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from dspark import system
from dspark.sampling.row import Mask

ALLOWANCE_PER_MASK_S = 0.003
"""The processor time that a mask may take on average. The masks of a JSON schema take much less."""
BURST_ALLOWANCE_S = 0.04
"""The total excess that a request may have, since the first masks of a pattern build its automaton."""
_MAX_EXCESS_S = 0.4

_BACKGROUND = ThreadPoolExecutor(1, "dspark-masks", system.lower_thread_priority)
"""A single thread, so that expensive requests take at most one core together. llguidance releases the GIL.

Its priority is low, because a forward pass on all cores is only as fast as the thread that has to share its core.
"""


class MaskTime:
    """A leaky bucket of mask time beyond the allowance, for all choices of a request. Quick masks drain it again."""

    def __init__(self) -> None:
        self._excess_s = 0.0

    @property
    def costly(self) -> bool:
        """Whether the request's masks should be computed in the background."""
        return self._excess_s > BURST_ALLOWANCE_S

    def compute_now(self, compute: Callable[[], Mask]) -> Mask:
        started_s = time.thread_time()
        try:
            return compute()
        finally:
            new_excess_s = time.thread_time() - started_s - ALLOWANCE_PER_MASK_S
            self._excess_s = min(max(self._excess_s + new_excess_s, 0.0), _MAX_EXCESS_S)

    def compute_in_background(self, compute: Callable[[], Mask]) -> Future[Mask]:
        return _BACKGROUND.submit(self.compute_now, compute)
