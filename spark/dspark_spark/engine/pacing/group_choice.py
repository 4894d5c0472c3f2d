"""Chooses between one group of decoding requests and two, by measuring which makes more tokens per second.

With two groups, the draft workers draft for one half of the requests while the target verifies the other half.

A *cycle* gives every request one round. Let V(n) be the time to verify and sample n requests, and D the wait for
drafts. A cycle takes D + V(n) with one group, and max(D, V(n/2)) + V(n/2) with two.

- If the pass is compute-bound, V(n/2) is half of V(n), and two groups hide up to half a verification.
- If it costs the same for few tokens as for many, V(n/2) = V(n). Two groups then never win, and lose if D < V(n).
- Target and drafter may share cores, so that whatever overlaps runs slower.

No formula covers all of this, so both group counts are measured:

- The time per expected token is recorded for the current group count. Now and then a *trial* runs the other count for a
  few cycles. Each trial cycle is compared with earlier cycles of the same number of requests, because that number
  changes all the time.
- A trial ends at once if each of its first cycles is slower. After a failed trial the interval to the next doubles.
- Two groups are adopted only if they are better by `MARGIN`, and dropped if a single group is better at all.
- Two groups are not even tried while the wait is a smaller share of the cycle than `MARGIN`, since the wait is all that
  they could save. Where V is known, as with adaptive depths, only the wait beyond 2 V(n/2) - V(n) counts.
- Each power of two of requests has its own choice. A single request, or requests that cannot draft, form one group.
- Steps with prefill or lost drafts are not measured, nor are the steps right after them or after a change of count.
"""

import time
from collections import deque
from collections.abc import Callable
from statistics import median

from msgspec import Struct

MARGIN = 0.03
"""The share of the time per token that two groups must save."""
WINDOW_CYCLES = 8
"""The number of cycles with each group count that a comparison uses."""
MIN_CYCLES = 3
"""The fewest cycles from which anything is concluded."""
MIN_INTERVAL_CYCLES = 32
"""The number of cycles from a change of the group count to the next trial."""
MAX_INTERVAL_CYCLES = 512
MAX_TRIAL_CYCLES = 4 * WINDOW_CYCLES
"""The number of cycles after which a trial fails if too few of them were comparable."""
WAIT_WEIGHT = 0.2
"""The weight of a new cycle in the moving average of the share of time that is spent waiting for drafts."""


class GroupCountTrials(Struct):
    """The measurements and the choice for one range of request counts."""

    groups: int = 1
    """The number of groups outside of trials."""
    is_in_trial: bool = False
    _cycles_until_trial: int = WINDOW_CYCLES
    _interval_cycles: int = MIN_INTERVAL_CYCLES
    _trial_cycles: int = 0
    _wait_share: float = 0.0
    _baseline_token_s: dict[int, deque[float]] = {}
    """The recent seconds per expected token outside of trials, by the number of requests."""
    _trial_time_ratios: list[float] = []
    """The seconds per token of each cycle of the trial, divided by the median of its baseline."""

    @property
    def current_groups(self) -> int:
        if self.is_in_trial:
            return 2 if self.groups == 1 else 1
        return self.groups

    def observe(self, requests: int, token_s: float, wait_share: float) -> None:
        """Record a cycle's seconds per expected token, and the share of its time that it waited for drafts."""
        if self.is_in_trial:
            self._observe_trial_cycle(requests, token_s)
            return
        self._baseline_token_s.setdefault(requests, deque(maxlen=WINDOW_CYCLES)).append(token_s)
        self._wait_share += WAIT_WEIGHT * (wait_share - self._wait_share)
        self._cycles_until_trial -= 1
        has_baseline = len(self._baseline_token_s[requests]) >= MIN_CYCLES
        if self._cycles_until_trial <= 0 and has_baseline and (self.groups == 2 or self._wait_share > MARGIN):
            self.is_in_trial = True
            self._trial_cycles = 0
            self._trial_time_ratios = []

    def _observe_trial_cycle(self, requests: int, token_s: float) -> None:
        self._trial_cycles += 1
        baseline = self._baseline_token_s.get(requests, ())
        if len(baseline) >= MIN_CYCLES:
            self._trial_time_ratios.append(token_s / median(baseline))
        has_enough = len(self._trial_time_ratios) >= MIN_CYCLES
        if len(self._trial_time_ratios) == WINDOW_CYCLES:
            threshold = 1 - MARGIN if self.groups == 1 else 1
            self._end_trial(is_better=median(self._trial_time_ratios) < threshold)
        elif (has_enough and min(self._trial_time_ratios) > 1) or self._trial_cycles == MAX_TRIAL_CYCLES:
            self._end_trial(is_better=False)

    def _end_trial(self, *, is_better: bool) -> None:
        if is_better:
            self.groups = self.current_groups
            self._baseline_token_s.clear()
            self._interval_cycles = MIN_INTERVAL_CYCLES
        else:
            self._interval_cycles = min(2 * self._interval_cycles, MAX_INTERVAL_CYCLES)
        self.is_in_trial = False
        self._cycles_until_trial = self._interval_cycles
        self._wait_share = 0.0


class GroupChoice:
    """Chooses the number of groups for each step. `fixed` forces 1 or 2, and `now_s` is a clock in seconds."""

    def __init__(self, fixed: int | None = None, now_s: Callable[[], float] = time.perf_counter) -> None:
        self.fixed = fixed
        self._now_s = now_s
        self._trials: dict[int, GroupCountTrials] = {}
        self._current_trials: GroupCountTrials | None = None
        self._groups = 1
        self._steps_to_skip = 0
        self._step_start_s = 0.0
        self._cycle_steps: list[tuple[int, float, float, float]] = []
        """The requests, expected tokens, seconds and seconds of waiting of each step in the current cycle."""

    def choose(self, drafting_requests: int) -> int:
        """Return the number of groups for a new step, in which `drafting_requests` requests could get drafts."""
        self._step_start_s = self._now_s()
        self._current_trials = None
        groups = 1
        if drafting_requests > 1 and self.fixed is None:
            self._current_trials = self._trials.setdefault(drafting_requests.bit_length(), GroupCountTrials())
            groups = self._current_trials.current_groups
        elif drafting_requests > 1:
            groups = self.fixed or 1
        if groups != self._groups:
            self._groups = groups
            self._steps_to_skip = groups
            self._cycle_steps.clear()
        return groups

    def record_step(self, requests: int, tokens: float, waited_s: float, *, is_typical: bool) -> None:
        """Record the step that has just ended.

        Args:
            requests: the number of requests that it verified.
            tokens: the number of tokens that they were expected to commit.
            waited_s: the part of its wait for drafts that two groups might save.
            is_typical: whether it had no prefill, and all requested drafts came.
        """
        seconds = self._now_s() - self._step_start_s
        # A clock that stood still has measured nothing.
        if self._current_trials is None or not is_typical or seconds <= 0:
            self._cycle_steps.clear()
            self._steps_to_skip = max(self._steps_to_skip, self._groups - 1)
        elif self._steps_to_skip:
            self._steps_to_skip -= 1
        else:
            self._cycle_steps.append((requests, tokens, seconds, waited_s))
            if len(self._cycle_steps) == self._groups:
                self._end_cycle(self._current_trials)

    def _end_cycle(self, trials: GroupCountTrials) -> None:
        requests, tokens, seconds, waited_s = (sum(column) for column in zip(*self._cycle_steps, strict=True))
        self._cycle_steps.clear()
        trials.observe(int(requests), seconds / tokens, waited_s / seconds)

    def preferred_groups(self, drafting_requests: int) -> int:
        """Return the number of groups that this many drafting requests use outside of trials."""
        trials = self._trials.get(drafting_requests.bit_length())
        return trials.groups if trials is not None and drafting_requests > 1 else 1

    def forget(self) -> None:
        """Drop all measurements, such as after a change of the link. Call this while no request runs."""
        self._trials.clear()
