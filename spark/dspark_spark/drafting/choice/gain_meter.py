"""Keeps the measured gain of one remote machine up to date, and announces it once it is precise.

The gain covers the machine's last 1,024 steps, including those without its drafts. There is a figure only for a number
of concurrent requests, within a power of two, that both drafters have served. How much less often a larger draft model
is wrong follows from its size. That rule has been checked only for SmolLM2-360M, so with the others the status keeps
giving a range.
"""

from __future__ import annotations

import logging
from typing import NamedTuple

from dspark.process import logs
from dspark_spark.drafting.choice import interference, throughput
from dspark_spark.drafting.choice.throughput import SAME_MODEL, Estimate, ModelQuality, StepLog, StepSample, Workload

logger = logging.getLogger(__name__)

UPDATE_STEPS = 64
"""The number of a machine's steps between two estimates, each of which takes about a millisecond."""
MAX_ANNOUNCED_ERROR = 0.035
"""The relative standard error below which a gain is announced."""
MAX_SHOWN_ERROR = 0.045
"""The error up to which an announced gain stays in the status, so that it does not come and go."""
CORRECTED_CHANGE = 0.07
"""The change of the gain after which it is announced again. The pause between two announcements doubles."""


class Reading(NamedTuple):
    """What is known about a machine with the draft model that it runs now."""

    model: ModelQuality = SAME_MODEL
    workload: Workload | None = None
    over_local: Estimate | None = None
    """Its speedup over the local drafter."""
    over_default_model: Estimate | None = None
    """Its speedup over the same machine with the local drafter's model, if it runs another."""
    gain: float | None = None
    """The value of `over_local`, if that is precise enough to show."""
    steps: int = 0
    """The number of steps that it has drafted with this model."""


class GainMeter:
    """The steps of one machine. The engine thread owns it, and any thread may take its `reading`."""

    def __init__(self) -> None:
        self.reading = Reading()
        self._steps = StepLog()
        self._default_model_steps = StepLog()
        self._has_reported_workload = False
        self._slowdown = interference.NO_SLOWDOWN
        self._announced_gain = 0.0
        self._announced_at_step = 0

    def restart(self, model: ModelQuality) -> None:
        """Begin a new measurement, in which the machine runs `model`."""
        self.reading = Reading(model)
        self._steps = StepLog()
        self._announced_gain = 0.0
        self._announced_at_step = 0

    def record(self, name: str, sample: StepSample, local_steps: StepLog) -> None:
        """Record a step of the machine `name`, and renew the `reading` if that is due."""
        self._steps.append(sample)
        # Only the steps up to the first workload are sure to precede the transfer of a larger model. That transfer
        # takes the link and the guest's processor, and would make the default model look slow.
        if self.reading.model == SAME_MODEL and not self._has_reported_workload:
            self._default_model_steps.append(sample)
        if self._steps.count % UPDATE_STEPS:
            return
        if self._steps.count <= throughput.WINDOW_STEPS:  # later steps are too far from the baseline
            self._slowdown = interference.estimate_slowdown(self._steps, local_steps)
        model = self.reading.model
        over_local = throughput.estimate_speedup(self._steps, local_steps, model)
        if over_local is not None:
            over_local = over_local.divided_by(self._slowdown)
        over_default_model = None
        if model != SAME_MODEL:
            over_default_model = throughput.estimate_speedup(self._steps, self._default_model_steps, model)
        max_error = MAX_ANNOUNCED_ERROR if self.reading.gain is None else MAX_SHOWN_ERROR
        gain = None
        if over_local is not None and over_local.relative_error <= max_error:
            gain = round(over_local.value, 3)
            self._announce(name, gain)
        workload = throughput.summarize(self._steps)
        if workload is not None:
            self._has_reported_workload = True
        self.reading = Reading(model, workload, over_local, over_default_model, gain, self._steps.count)

    def _announce(self, name: str, gain: float) -> None:
        if abs(gain - self._announced_gain) > CORRECTED_CHANGE and self._steps.count >= 2 * self._announced_at_step:
            text = "with %s drafting, answers are %.2f times as fast as with the local drafter"
            logger.info(text, name, gain, extra=logs.event("gain", worker=name))
            self._announced_gain = gain
            self._announced_at_step = self._steps.count
