"""Distinguishes a model's load that hangs from a slow load, so that a multi-model server can give up on a hang.

A load makes progress when it reads, or when its memory grows. CPU time alone shows neither: a load from a network
share needs almost none, and a loop that polls a driver needs some for ever.

The *progress deadline* is --progress-deadline-s, the time without progress after which a process counts as hung.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

import psutil

from dspark.process.health.progress import StallTimer

PROGRESS_BYTES = 2**20
"""The least amount that counts as progress."""
COMPUTING_CPU_SHARE = 0.05
"""The share of a core above which a load without progress may still be computing something."""
IDLE_DEADLINE_SHARE = 0.25
"""The share of the progress deadline after which a load has stalled, if it uses no CPU time either."""


class LoadResourceUsage(NamedTuple):
    """What the processes of a load have used so far."""

    resident_bytes: int
    read_bytes: int
    cpu_s: float


def measure_usage(processes: Iterable[psutil.Process]) -> LoadResourceUsage:
    """Return the summed usage of a load's processes. A process that has ended is skipped."""
    resident_bytes = 0
    read_bytes = 0
    cpu_s = 0.0
    for process in processes:
        with suppress(psutil.Error):
            resident_bytes += process.memory_info().rss
            times = process.cpu_times()
            cpu_s += times.user + times.system
            if hasattr(process, "io_counters"):  # macOS has none
                counters = process.io_counters()
                # On Linux, `read_bytes` counts reads of mapped files, and `read_chars` reads from any file system.
                read_bytes += counters.read_bytes + getattr(counters, "read_chars", 0)
    return LoadResourceUsage(resident_bytes, read_bytes, cpu_s)


class LoadProgress:
    """Decides whether one load has stalled. Each `StallTimer` measures how long its sampled value has not changed."""

    def __init__(self, now_s: float) -> None:
        self.is_stalled = False
        self._peak_resident_bytes = 0
        self._no_progress_timer = StallTimer(now_s)
        self._idle_timer = StallTimer(now_s)

    def sample(self, now_s: float, usage: LoadResourceUsage, deadline_s: float) -> None:
        """Update `is_stalled`. `deadline_s` is the progress deadline, which the child reports only after its start."""
        self._peak_resident_bytes = max(self._peak_resident_bytes, usage.resident_bytes)
        progress_steps = (self._peak_resident_bytes + usage.read_bytes) // PROGRESS_BYTES
        idle_deadline_s = IDLE_DEADLINE_SHARE * deadline_s
        self._no_progress_timer.sample(now_s, progress_steps)
        cpu_steps = usage.cpu_s // (COMPUTING_CPU_SHARE * idle_deadline_s)
        self._idle_timer.sample(now_s, (progress_steps, cpu_steps))
        is_idle = self._idle_timer.duration_s >= idle_deadline_s
        self.is_stalled = is_idle or self._no_progress_timer.duration_s >= deadline_s
