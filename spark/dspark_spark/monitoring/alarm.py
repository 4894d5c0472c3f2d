"""The rules that raise a server's alarms when speculative decoding stops working.

When speculation fails, the text stays correct and only the speedup is lost, so nothing else shows the failure.
The rules get the time as an argument, and run in the engine's thread.

Some rules count over *windows*. A window ends once it has both its minimum duration and its minimum number of events.
"""

import logging
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final

from dspark.process.health.alarms import Alarms
from dspark.process.output import logs
from dspark_spark.drafting.leases import WorkerStatus

logger = logging.getLogger(__name__)

MIN_PROPOSALS = 64
"""The number of proposals from which `ZeroAcceptance` and `PoorFit` draw a conclusion."""
OTHER_RELEASE = (
    "a requantised target may come from another release than the drafter, as DeepSeek-V4.1 has two: "
    "the worker's log says which it has"
)
"""A hint at a cause of zero acceptance that the handshake cannot detect, because it trusts the release's given name."""


class ZeroAcceptance:
    """Raised when no draft at all is accepted. Unlike a low rate, that shows a defect such as a wrong checkpoint."""

    NAME: Final = "zero_acceptance"

    def __init__(self, alarms: Alarms) -> None:
        self._alarms = alarms
        self._rejected_in_a_row = 0
        self._reason = (
            f"no draft was accepted in the last {MIN_PROPOSALS} proposals: the drafter does not fit the target, it is "
            "broken, or a request's grammar or logit_bias bans its drafts; answers are right but no faster; "
            f"{OTHER_RELEASE}"
        )

    def record(self, proposals: int, accepted: int) -> None:
        """Record that `proposals` were verified, of which `accepted` had their first draft accepted."""
        self._rejected_in_a_row = 0 if accepted else self._rejected_in_a_row + proposals
        self._alarms.set(self.NAME, self._reason if self._rejected_in_a_row >= MIN_PROPOSALS else None)


class PoorFit:
    """Warns once if hardly any first draft has been accepted since the start.

    A drafter for another target still guesses common words and repetitions, so it can escape `ZeroAcceptance`. This is
    a warning instead of an alarm, because it is a fault of the set-up, which does not end while the server runs.
    """

    WARNED_BELOW = 0.1
    # After `PAUSED_STEPS` of paused speculation, fewer proposals suffice if none was accepted, since more come rarely.
    PROPOSALS_IF_PAUSED = 8
    PAUSED_STEPS = 2000

    def __init__(self, alarms: Alarms) -> None:
        self._alarms = alarms
        self._proposals = 0
        self._accepted = 0
        self._paused_steps = 0
        self._has_warned = False

    def record(self, proposals: int, accepted: int, *, is_paused: bool) -> None:
        """Record a step: its verified `proposals`, and those whose first draft was `accepted`."""
        self._proposals += proposals
        self._accepted += accepted
        if is_paused:
            self._paused_steps += 1
        is_given_up = self._accepted == 0 and self._paused_steps >= self.PAUSED_STEPS
        needed_proposals = self.PROPOSALS_IF_PAUSED if is_given_up else MIN_PROPOSALS
        is_poor = self._proposals >= needed_proposals and self._accepted < self.WARNED_BELOW * self._proposals
        if self._has_warned or not is_poor:
            return
        self._has_warned = True
        if ZeroAcceptance.NAME not in self._alarms.raised:  # which has just said the same
            logger.warning(
                "only %d of %d proposals had an accepted draft, so the drafter probably does not fit the target, "
                "unless those requests had a grammar or a logit_bias that bans its drafts: answers are right but no "
                "faster; if other requests gain nothing either, name another drafter with --drafter",
                self._accepted,
                self._proposals,
            )


class FadingAcceptance:
    """Raised when the median acceptance of the latest windows falls below a share of that of the first windows.

    The reference is fixed, because a moving one would miss a slow decline. Only the first draft of each proposal
    counts, because its acceptance does not depend on the number of drafts.
    """

    NAME: Final = "fading_acceptance"
    WINDOW_S = 300.0
    WINDOW_PROPOSALS = 1000
    FIRST_WINDOWS = 5
    LATEST_WINDOWS = 3
    RAISED_BELOW = 0.75  # both are shares of the first windows' rate
    CLEARED_FROM = 0.85

    def __init__(self, alarms: Alarms) -> None:
        self._alarms = alarms
        self._first_rates: list[float] = []
        self._latest_rates: deque[float] = deque(maxlen=self.LATEST_WINDOWS)
        self._proposals = self._accepted = 0
        self._window_start_s = 0.0

    def record(self, proposals: int, accepted: int, now_s: float) -> None:
        """Record that `proposals` were verified, of which `accepted` had their first draft accepted."""
        if not self._proposals:
            self._window_start_s = now_s
        self._proposals += proposals
        self._accepted += accepted
        if self._proposals >= self.WINDOW_PROPOSALS and now_s - self._window_start_s >= self.WINDOW_S:
            self._end_window(self._accepted / self._proposals)
            self._proposals = self._accepted = 0

    def _end_window(self, rate: float) -> None:
        self._latest_rates.append(rate)
        if len(self._first_rates) < self.FIRST_WINDOWS:
            self._first_rates.append(rate)
            return
        first_rate = median(self._first_rates)
        latest_rate = median(self._latest_rates)
        min_ratio = self.CLEARED_FROM if self.NAME in self._alarms.raised else self.RAISED_BELOW
        reason = (
            f"{latest_rate:.0%} of first drafts are accepted, against {first_rate:.0%} after the start: the requests "
            "or a checkpoint have changed; if neither has, restart the workers"
        )
        self._alarms.set(self.NAME, reason if latest_rate < min_ratio * first_rate else None)


class PausedSpeculation:
    """Raised when most steps of a window had no drafts, with the most frequent cause."""

    NAME: Final = "drafts_resting"
    WINDOW_S = 60.0
    WINDOW_STEPS = 500
    RAISED_FROM = 0.8  # both are shares of steps without drafts
    CLEARED_BELOW = 0.5
    CAUSES: Final = {
        "adaptive_depth": "the target is quicker alone at this load, link and acceptance",
        "worker_down": "no worker answers",
        "no_lease": "the workers are full or lagging: add one, or raise their --slots",
        "load": "vLLM's batches are larger than the workers' slots: raise --slots and worker_slots, or add a worker",
        "in_flight_limit": "the workers take no more rounds at once: add one",
        "discarded": "proposals are late or refused: see the workers' logs",
    }

    def __init__(self, alarms: Alarms) -> None:
        self._alarms = alarms
        self._draftless_by_cause: Counter[str] = Counter()
        self._steps = 0
        self._window_start_s = self._last_step_s = 0.0

    def record_step(self, with_drafts: int, without: Mapping[str, int], now_s: float) -> None:
        """Count the requests of one engine step.

        `with_drafts` is the number of requests that had drafts, and `without` counts the other requests by cause.
        Requests that wanted no drafts, as in their last step, do not count.
        """
        if not self._steps:
            self._window_start_s = now_s
        self._last_step_s = now_s
        self._steps += with_drafts
        for cause, count in without.items():
            if cause in self.CAUSES:
                self._draftless_by_cause[cause] += count
                self._steps += count
        if self._steps >= self.WINDOW_STEPS and now_s - self._window_start_s >= self.WINDOW_S:
            self._end_window(self._reason())

    def tick(self, now_s: float) -> None:
        """Clear the alarm once the server has been idle for a whole window."""
        if now_s - self._last_step_s >= self.WINDOW_S and self.NAME in self._alarms.raised:
            self._end_window(None)

    def _end_window(self, reason: str | None) -> None:
        self._alarms.set(self.NAME, reason)
        self._draftless_by_cause.clear()
        self._steps = 0

    def _reason(self) -> str | None:
        share = self._draftless_by_cause.total() / self._steps
        if share < (self.CLEARED_BELOW if self.NAME in self._alarms.raised else self.RAISED_FROM):
            return None
        cause = self._draftless_by_cause.most_common(1)[0][0]
        return f"{share:.0%} of the last {self._steps} steps had no drafts: {self.CAUSES[cause]} ({cause})"


class DegradedPool:
    """Raised when at most half of the workers have been up for longer than a restart takes.

    It also logs at once when the last worker is lost, and when the first is back. If the server has a local drafter
    that can take over, that gets `PATIENCE_S` to start before the loss is logged.
    """

    NAME: Final = "pool_degraded"
    PATIENCE_S = 30.0

    def __init__(self, alarms: Alarms) -> None:
        self._alarms = alarms
        self._last_healthy_s: float | None = None
        self._any_up: bool | None = None  # None until the first worker joins
        self._has_spare = False  # whether an unused local drafter existed when a worker was last up

    def update(self, workers: Sequence[WorkerStatus], now_s: float) -> None:
        """Update the alarm from the current state of the workers. Call this also while nothing changes."""
        has_spare = any(worker.place == "own" and not worker.is_used for worker in workers)
        workers = [worker for worker in workers if worker.is_used]
        if up_count := sum(worker.state in ("up", "late") for worker in workers):
            self._has_spare = has_spare
        if self._last_healthy_s is None or 2 * up_count > len(workers):
            self._last_healthy_s = now_s
        is_overdue = now_s - self._last_healthy_s >= self.PATIENCE_S
        if self._any_up and not up_count and (is_overdue or not self._has_spare):
            logger.error("all workers are gone: requests go on without their drafts", extra=logs.event("all_gone"))
            self._any_up = False
        elif up_count and not self._any_up:
            if self._any_up is not None:
                logger.warning(
                    "drafts are back: %d of %d workers up", up_count, len(workers), extra=logs.event("pool_back")
                )
            self._any_up = True
        self._alarms.set(self.NAME, self._reason(workers, up_count) if is_overdue else None)

    @staticmethod
    def _reason(workers: Sequence[WorkerStatus], up_count: int) -> str:
        if len(workers) == 1:
            return f"the only worker is down: {workers[0].last_error or f'{workers[0].address} does not answer'}"
        return f"{up_count} of {len(workers)} workers up: `dspark status` says why" if workers else "no worker drafts"


class AlarmRules:
    """All alarm rules of a verifier."""

    NAMES: Final = (ZeroAcceptance.NAME, FadingAcceptance.NAME, PausedSpeculation.NAME, DegradedPool.NAME)

    def __init__(self, alarms: Alarms) -> None:
        self._pool = DegradedPool(alarms)
        self._zero_acceptance = ZeroAcceptance(alarms)
        self._poor_fit = PoorFit(alarms)
        self._fading = FadingAcceptance(alarms)
        self._paused = PausedSpeculation(alarms)

    def tick(self, workers: Sequence[WorkerStatus], now_s: float) -> None:
        """Update the time-based alarms. Call this after every step, and while the engine is idle."""
        self._pool.update(workers, now_s)
        self._paused.tick(now_s)

    def record_step(self, proposals: int, accepted: int, target_only: Mapping[str, int], now_s: float) -> None:
        """Record a step that verified `proposals`, of which `accepted` had their first draft accepted."""
        if proposals:
            self._zero_acceptance.record(proposals, accepted)
            self._fading.record(proposals, accepted, now_s)
        self._poor_fit.record(proposals, accepted, is_paused=target_only.get("adaptive_depth", 0) > 0)
        self._paused.record_step(proposals, target_only, now_s)
