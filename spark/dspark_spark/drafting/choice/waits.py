"""What rounds have waited for one drafter, and how fast that makes another one beside it.

Both run the same drafter, so its drafts are as good here as there, and only the wait differs. Tokens per second would
need hundreds of rounds to show what waits show in a dozen, and would compare the texts more than the machines.
A wait is a share of the target's time in the same turn, which cancels the drift of this machine's speed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from math import fsum, sqrt
from typing import NamedTuple

KEPT = 64
ERRORS = 2.0
"""Standard errors that a drafter is given the benefit of."""


class Wait(NamedTuple):
    """passes: of the drafter, one after the other."""

    share: float
    passes: int


class Gain(NamedTuple):
    """Speed over that with the own drafter. at_best: if luck has been against it."""

    measured: float
    at_best: float


class Waits:
    """The last ones. is_measured: they are enough for a verdict, or all that there will be."""

    def __init__(self) -> None:
        self.seen: deque[Wait] = deque(maxlen=KEPT)
        self.is_measured = False

    def clear(self) -> None:
        self.seen.clear()
        self.is_measured = False


def mean_share(waits: Sequence[Wait]) -> float:
    return fsum(wait.share for wait in waits) / len(waits)


def gain_over(own: Sequence[Wait], other: Sequence[Wait]) -> Gain:
    """For chains as long as the other's were. Each needs two waits."""
    own_passes, passes = (sum(wait.passes for wait in waits) / len(waits) for waits in (own, other))
    each = mean_share(own) / own_passes
    error = sqrt(_variance(other, each) + _variance(own, each) * (passes / own_passes) ** 2)
    here = 1 + each * passes
    there = 1 + mean_share(other)
    return Gain(here / there, here / max(1.0, there - ERRORS * error))


def _variance(waits: Sequence[Wait], each: float) -> float:
    """Of the mean of what they took beyond `each` for a pass."""
    more = [wait.share - each * wait.passes for wait in waits]
    mean = fsum(more) / len(more)
    return fsum((one - mean) ** 2 for one in more) / (len(more) - 1) / len(more)
