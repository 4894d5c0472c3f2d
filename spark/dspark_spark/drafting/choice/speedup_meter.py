"""Tracks a remote drafter's speedup over the local drafter, and logs it once it is precise.

The speedup covers the remote machine's last 1,024 steps, including steps without its drafts. The *baseline* is a sample
of steps with the local drafter. Only steps whose numbers of requests agree within a power of two are compared.
"""

import logging
from typing import NamedTuple

from dspark.process.output import logs
from dspark_spark.drafting.choice import interference, throughput
from dspark_spark.drafting.choice.throughput import NoisyEstimate, StepLog, StepSample

logger = logging.getLogger(__name__)

UPDATE_STEPS = 64
"""The number of a machine's steps between two estimates, each of which takes about a millisecond."""
MAX_ANNOUNCED_ERROR = 0.035
"""The relative standard error below which a speedup is announced."""
MAX_SHOWN_ERROR = 0.045
"""The error up to which an announced speedup stays in the status, so that it does not flicker."""
REANNOUNCE_CHANGE = 0.07
"""The speedup is logged again if it has changed by more than this, and the number of steps has doubled."""


class SpeedupReading(NamedTuple):
    """The latest estimate of a remote drafter's speedup."""

    over_local: NoisyEstimate | None = None
    """The speedup over the local drafter, with its standard error."""
    shown_speedup: float | None = None
    """The value of `over_local`, if it is precise enough to show. The status calls it `gain`."""


class SpeedupMeter:
    """Estimates a remote drafter's speedup from its steps. The engine thread owns it; any thread may read `reading`."""

    def __init__(self) -> None:
        self.reading = SpeedupReading()
        self._steps = StepLog()
        self._slowdown = interference.NO_SLOWDOWN
        self._announced_speedup = 0.0
        self._announced_at_step = 0

    def restart(self) -> None:
        """Begin a new measurement."""
        self.reading = SpeedupReading()
        self._steps = StepLog()
        self._announced_speedup = 0.0
        self._announced_at_step = 0

    def record(self, name: str, sample: StepSample, local_steps: StepLog) -> None:
        """Record a step of the machine `name`, and update `reading` every `UPDATE_STEPS` steps."""
        self._steps.append(sample)
        if self._steps.count % UPDATE_STEPS:
            return
        if self._steps.count <= throughput.WINDOW_STEPS:  # later steps are too long after the baseline to compare
            self._slowdown = interference.estimate_slowdown(self._steps, local_steps)
        over_local = throughput.estimate_speedup(self._steps, local_steps)
        if over_local is not None:
            over_local = over_local.divided_by(self._slowdown)
        max_error = MAX_ANNOUNCED_ERROR if self.reading.shown_speedup is None else MAX_SHOWN_ERROR
        speedup = None
        if over_local is not None and over_local.relative_error <= max_error:
            speedup = round(over_local.value, 3)
            self._announce(name, speedup)
        self.reading = SpeedupReading(over_local, speedup)

    def _announce(self, name: str, speedup: float) -> None:
        has_changed = abs(speedup - self._announced_speedup) > REANNOUNCE_CHANGE
        if has_changed and self._steps.count >= 2 * self._announced_at_step:
            text = "with %s drafting, answers are %.2f times as fast as with the local drafter"
            logger.info(text, name, speedup, extra=logs.event("gain", worker=name))
            self._announced_speedup = speedup
            self._announced_at_step = self._steps.count
