"""Estimates a remote drafter's speedup over the local one from how long rounds wait for each.

Both run the same model, so their drafts are equally good and only the wait differs. Tokens per second would need
hundreds of rounds to show what waits show in a dozen, and would compare the texts more than the machines. A wait is
measured relative to the target's time in the same step, which cancels drift in this machine's speed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from math import fsum, sqrt
from typing import NamedTuple

KEPT = 64
ERRORS = 2.0
"""The number of standard errors that a remote drafter is given as the benefit of the doubt."""


class Wait(NamedTuple):
    """One round's wait as a `share` of the target's time, and the number of sequential draft `passes` in it."""

    share: float
    passes: int


class Gain(NamedTuple):
    """A speedup over the local drafter: the measured value, and the upper end of its confidence interval."""

    measured: float
    upper_bound: float


class Waits:
    """The recent waits for one drafter. `is_measured` says that they suffice for a verdict, or that no more will
    come.
    """

    def __init__(self) -> None:
        self.seen: deque[Wait] = deque(maxlen=KEPT)
        self.is_measured = False

    def clear(self) -> None:
        self.seen.clear()
        self.is_measured = False


def mean_share(waits: Sequence[Wait]) -> float:
    return fsum(wait.share for wait in waits) / len(waits)


def estimate_gain(local: Sequence[Wait], remote: Sequence[Wait]) -> Gain:
    """Estimate the speedup of `remote` over `local` at the remote's chain length. Each needs at least two waits."""
    local_passes = sum(wait.passes for wait in local) / len(local)
    remote_passes = sum(wait.passes for wait in remote) / len(remote)
    share_per_pass = mean_share(local) / local_passes
    error = sqrt(
        _variance(remote, share_per_pass) + _variance(local, share_per_pass) * (remote_passes / local_passes) ** 2
    )
    local_step = 1 + share_per_pass * remote_passes
    remote_step = 1 + mean_share(remote)
    return Gain(local_step / remote_step, local_step / max(1.0, remote_step - ERRORS * error))


def _variance(waits: Sequence[Wait], share_per_pass: float) -> float:
    """Return the variance of the mean wait, after subtracting `share_per_pass` for each pass."""
    residuals = [wait.share - share_per_pass * wait.passes for wait in waits]
    mean = fsum(residuals) / len(residuals)
    return fsum((one - mean) ** 2 for one in residuals) / (len(residuals) - 1) / len(residuals)
