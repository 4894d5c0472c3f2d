"""Detects a memory leak in a soak test, from samples of each process's anonymous memory.

A restarted process counts as a new process. Its warm-up is ignored, because its caches are paged in only as requests
use them. The warm-up lasts `WARM_UP_S`, or a third of the process's life if that is longer. Growth is the least-squares
slope of the later samples, times their duration. It must stay below `BOUND_MIB`, or `BOUND_SHARE` of the process's size
if that is more. A process with less than `MIN_MEASURED_S` after its warm-up is shown, but not checked.
"""

import statistics
from dataclasses import dataclass

WARM_UP_S = 45.0
MIN_MEASURED_S = 45.0
BOUND_MIB = 24.0
BOUND_SHARE = 0.05


@dataclass(frozen=True)
class MemoryRow:
    """The memory trend of one process. The slope (MiB a minute) and the growth are None if it ran too briefly."""

    name: str
    pid: int
    seconds: float
    first_mib: float
    last_mib: float
    slope_mib_min: float | None
    growth_mib: float | None
    bound_mib: float

    @property
    def flat(self) -> bool:
        """Whether the growth is within its bound, or could not be measured."""
        return self.growth_mib is None or self.growth_mib <= self.bound_mib


def fit_trend(name: str, pid: int, samples: list[tuple[float, int]]) -> MemoryRow:
    """Return the trend of a process from its samples, each a time in seconds and a size in KiB."""
    start_s = samples[0][0]
    end_s = samples[-1][0]
    warm_up_s = max(WARM_UP_S, (end_s - start_s) / 3)
    warm_samples = [(at_s, kib / 1024) for at_s, kib in samples if at_s - start_s >= warm_up_s]
    slope = growth = None
    if warm_samples and end_s - warm_samples[0][0] >= MIN_MEASURED_S:
        mib_per_s = statistics.linear_regression(*zip(*warm_samples, strict=True)).slope
        slope = mib_per_s * 60
        growth = mib_per_s * (end_s - warm_samples[0][0])
    mean_mib = statistics.fmean(kib for _, kib in samples) / 1024
    bound_mib = max(BOUND_MIB, BOUND_SHARE * mean_mib)
    return MemoryRow(name, pid, end_s - start_s, samples[0][1] / 1024, samples[-1][1] / 1024, slope, growth, bound_mib)
