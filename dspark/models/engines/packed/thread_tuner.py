"""Decides by measurement whether large batches also run on the processor's efficiency cores.

A large batch is compute-bound, so slower cores can add to its speed. Whether they do depends on the processor, on its
power limit and on other programs. So now and then a *trial* runs one real pass with the other number of threads, and
compares it with a recent pass of a similar shape. Nothing is computed only to be timed, and no bit of a result depends
on the number of threads.

The first large batch runs on all physical cores, and the first trial is the second similar batch. The log gives the
first result and every change.
"""

import logging
import time
from collections import deque
from collections.abc import Callable
from statistics import median
from typing import NamedTuple

from dspark.process.hardware import topology

logger = logging.getLogger(__name__)

MIN_LARGE_BATCH_TOKENS = 64
"""Smaller batches stay on the fast cores, since they are nearly memory-bound and synchronise their threads often."""
MIN_SPEEDUP = 1.05
"""The speed-up for which the efficiency cores are worth their power."""
RECENT_TRIALS = 3
"""The number of latest trials whose median decides, so that one disturbed pass does not."""
RECENT_PASSES = 8
"""The number of latest passes among which a trial looks for a pass of a similar shape."""
TRIAL_BACKOFF = 4
"""The factor by which the interval between trials grows whenever a trial confirms the choice."""
MAX_TRIAL_INTERVAL_PASSES = 64
"""The most passes between two trials. A trial that takes twice as long as a pass then costs 1.5 % of the time."""
MAX_SHAPE_RATIO = 1.3
"""Two batches are similar if neither their tokens nor their work per token differ by a larger factor."""


class BatchShape(NamedTuple):
    """The size of a batch. `work` is an estimate of its arithmetic, in any unit."""

    tokens: int
    work: float

    def is_similar_to(self, other: BatchShape) -> bool:
        """Return whether a unit of work should take about the same time in both batches."""
        token_ratio = self.tokens / other.tokens
        work_per_token_ratio = self.work / other.work / token_ratio
        return all(1 / MAX_SHAPE_RATIO <= ratio <= MAX_SHAPE_RATIO for ratio in (token_ratio, work_per_token_ratio))


class _TimedPass(NamedTuple):
    shape: BatchShape
    work_per_s: float


class ThreadTuner:
    """Runs large batches on `all_threads` or on `fast_threads`, whichever has been faster. It begins with all."""

    def __init__(self, fast_threads: int, all_threads: int, clock: Callable[[], float] = time.perf_counter) -> None:
        self._fast_threads = fast_threads
        self._all_threads = all_threads
        self._clock = clock
        self.chosen_threads = all_threads
        self._passes: deque[_TimedPass] = deque(maxlen=RECENT_PASSES)  # since the last trial, newest first
        self._speedups: deque[float] = deque(maxlen=RECENT_TRIALS)  # of all threads over the fast ones
        self._trial_interval_passes = 1
        self._passes_since_trial = 0

    def run(self, shape: BatchShape, compute: Callable[[int], None]) -> None:
        """Call `compute` once, with the number of threads for this batch, and learn from its duration."""
        baseline = self._find_baseline(shape)
        if baseline is None:
            self._passes.appendleft(_TimedPass(shape, self._measure_speed(shape, compute, self.chosen_threads)))
            self._passes_since_trial += 1
        elif self.chosen_threads == self._all_threads:
            self._record_trial(baseline.work_per_s / self._measure_speed(shape, compute, self._fast_threads))
        else:
            self._record_trial(self._measure_speed(shape, compute, self._all_threads) / baseline.work_per_s)

    def _find_baseline(self, shape: BatchShape) -> _TimedPass | None:
        """Return the pass to compare this batch with, or None if this batch is not to be a trial."""
        if self._passes_since_trial < self._trial_interval_passes:
            return None
        return next((earlier for earlier in self._passes if earlier.shape.is_similar_to(shape)), None)

    def _measure_speed(self, shape: BatchShape, compute: Callable[[int], None], threads: int) -> float:
        started_s = self._clock()
        compute(threads)
        return shape.work / (self._clock() - started_s)

    def _record_trial(self, speedup: float) -> None:
        """Choose the threads again, and schedule the next trial. It comes soon if `speedup` opposes the choice."""
        if self._threads_for(speedup) == self.chosen_threads:
            self._trial_interval_passes = min(TRIAL_BACKOFF * self._trial_interval_passes, MAX_TRIAL_INTERVAL_PASSES)
        else:
            self._trial_interval_passes = 1
        self._passes_since_trial = 0
        self._passes.clear()

        self._speedups.append(speedup)
        median_speedup = median(self._speedups)
        threads = self._threads_for(median_speedup)
        is_new_choice = threads != self.chosen_threads or len(self._speedups) == 1
        self.chosen_threads = threads
        logger.log(
            logging.INFO if is_new_choice else logging.DEBUG,
            "large batches use %d of %d cores: with the efficiency cores they ran %.2f times as fast as without",
            threads,
            self._all_threads,
            median_speedup,
        )

    def _threads_for(self, speedup: float) -> int:
        return self._all_threads if speedup >= MIN_SPEEDUP else self._fast_threads


def make_thread_tuner(fast_threads: int) -> ThreadTuner | None:
    """Return a tuner for this machine, or None if `fast_threads` leave no core unused."""
    all_threads = topology.max_threads()
    return ThreadTuner(fast_threads, all_threads) if all_threads > fast_threads else None
