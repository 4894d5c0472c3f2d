"""Detects a slow remote drafter within a dozen rounds, by comparing how long the target waits for drafts.

With the same model, local and remote drafts are equally good, so only the waits differ.

A speedup that is estimated from waits is optimistic, because it assumes that the local drafter would draft as many
tokens per round as the remote drafter did. So it is used only to reject a machine. `throughput` measures the real
speedup, over hundreds of steps.

A wait is measured relative to the target's time in the same step, which cancels drift in this machine's speed.
"""

from collections import deque
from collections.abc import Sequence
from math import fsum, sqrt
from typing import NamedTuple

WINDOW_ROUNDS = 64
RANKING_LIFE_ROUNDS = 8192
"""The number of other drafters' rounds after which a slower drafter is measured again, since it may have recovered."""
STANDARD_ERRORS = 2.0
"""The half-width of a confidence interval, in standard errors. A remote drafter is judged by the upper end."""


class DraftWait(NamedTuple):
    """The target's wait for the drafts of one round."""

    relative_wait: float  # as a fraction of the target's own time in that step
    passes: int  # the drafter's sequential forward passes


class WaitSpeedup(NamedTuple):
    """A speedup over the local drafter: the measured value, and the upper end of its confidence interval."""

    measured: float
    upper_bound: float


class RecentWaits:
    """A drafter's recent waits. `is_measured` says that they suffice for a verdict, or that no more will come."""

    def __init__(self) -> None:
        self.seen: deque[DraftWait] = deque(maxlen=WINDOW_ROUNDS)
        self.is_measured = False

    def clear(self) -> None:
        self.seen.clear()
        self.is_measured = False


class _AverageWait(NamedTuple):
    wait_per_pass: float
    samples: int
    last_round: int


_UNMEASURED = _AverageWait(0.0, 0, 0)


class DrafterRanking:
    """Ranks drafters by a moving average of their waits over about `rounds` rounds."""

    def __init__(self, rounds: int) -> None:
        self._window_rounds = rounds
        self._rounds = 0
        self._averages: dict[str, _AverageWait] = {}

    def record(self, drafters: set[str], wait: DraftWait) -> None:
        """Record a round, unless it waited for several `drafters` and so does not show which was slow."""
        if len(drafters) != 1:
            return
        (name,) = drafters
        previous = self._fresh_average(name)
        samples = min(previous.samples + 1, self._window_rounds)
        change = (wait.relative_wait / wait.passes - previous.wait_per_pass) / samples
        self._rounds += 1
        self._averages[name] = _AverageWait(previous.wait_per_pass + change, samples, self._rounds)

    def expected_wait(self, name: str) -> float:
        """Return a drafter's wait per pass. It is 0 for an unmeasured drafter, so that the next request measures it."""
        return self._fresh_average(name).wait_per_pass

    def _fresh_average(self, name: str) -> _AverageWait:
        average = self._averages.get(name, _UNMEASURED)
        return average if self._rounds - average.last_round <= RANKING_LIFE_ROUNDS else _UNMEASURED


def mean_relative_wait(waits: Sequence[DraftWait]) -> float:
    """Return the mean wait, as a fraction of the target's time per step."""
    return fsum(wait.relative_wait for wait in waits) / len(waits)


def estimate_wait_speedup(local: Sequence[DraftWait], remote: Sequence[DraftWait]) -> WaitSpeedup:
    """Estimate the speedup of `remote` over `local` at the remote's draft length. Each needs at least two waits."""
    local_passes = sum(wait.passes for wait in local) / len(local)
    remote_passes = sum(wait.passes for wait in remote) / len(remote)
    wait_per_pass = mean_relative_wait(local) / local_passes
    error = sqrt(
        _variance(remote, wait_per_pass) + _variance(local, wait_per_pass) * (remote_passes / local_passes) ** 2
    )
    local_step = 1 + wait_per_pass * remote_passes
    remote_step = 1 + mean_relative_wait(remote)
    return WaitSpeedup(local_step / remote_step, local_step / max(1.0, remote_step - STANDARD_ERRORS * error))


def _variance(waits: Sequence[DraftWait], wait_per_pass: float) -> float:
    """Return the variance of the mean wait, after subtracting `wait_per_pass` for each pass."""
    residuals = [wait.relative_wait - wait_per_pass * wait.passes for wait in waits]
    mean = fsum(residuals) / len(residuals)
    return fsum((residual - mean) ** 2 for residual in residuals) / (len(residuals) - 1) / len(residuals)
