"""Measures how much slower the target's passes are with a remote drafter than with the local one.

Two virtual machines may share a memory bus, and the link takes some of the target's processor. Over minutes, such a
slowdown cannot be told from drift or from longer contexts. So only the steps on either side of a switch are compared.
"""

from __future__ import annotations

from collections import defaultdict, deque
from itertools import product
from math import exp, log, sqrt
from statistics import median

from dspark_spark.drafting.choice.throughput import Estimate, StepSample

SIDE_STEPS = 10
"""The number of steps on each side of a switch. It is less than a trial has."""
MIN_SWITCHES = 3
"""The number of switches whose median withstands one that coincided with other work. A new machine has four."""
KEPT_SWITCHES = 16
STANDARD_DEVIATIONS_PER_MAD = 1.48
NO_SLOWDOWN = Estimate(1.0, 0.0)


class Interference:
    """The slowdown by each remote machine. `local_name` is the name under which the local drafter's steps come."""

    def __init__(self, local_name: str) -> None:
        self._local_name = local_name
        self._recent: deque[tuple[str, StepSample]] = deque(maxlen=2 * SIDE_STEPS)
        self._log_ratios: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=KEPT_SWITCHES))
        self._slowdowns: dict[str, Estimate] = {}

    def slowdown(self, name: str) -> Estimate:
        """Return the time of the target's pass with this machine drafting, over that with the local drafter."""
        return self._slowdowns.get(name, NO_SLOWDOWN)

    def record(self, name: str, sample: StepSample) -> None:
        self._recent.append((name, sample))
        if len(self._recent) < 2 * SIDE_STEPS:
            return
        in_the_middle = {self._recent[SIDE_STEPS - 1][0], self._recent[SIDE_STEPS][0]}
        if len(in_the_middle) == 2 and self._local_name in in_the_middle:
            (remote_name,) = in_the_middle - {self._local_name}
            self._record_switch(remote_name)

    def _record_switch(self, remote_name: str) -> None:
        local_steps = [step for name, step in self._recent if name == self._local_name]
        remote_steps = [step for name, step in self._recent if name == remote_name]
        of_equal_batches = [
            log(remote.target_s / local.target_s)
            for local, remote in product(local_steps, remote_steps)
            if (local.requests, local.batch_tokens) == (remote.requests, remote.batch_tokens)
        ]
        log_ratios = self._log_ratios[remote_name]
        if of_equal_batches:
            log_ratios.append(median(of_equal_batches))
        if len(log_ratios) >= MIN_SWITCHES:
            center = median(log_ratios)
            deviation = STANDARD_DEVIATIONS_PER_MAD * median(abs(one - center) for one in log_ratios)
            self._slowdowns[remote_name] = Estimate(exp(center), deviation / sqrt(len(log_ratios)))
