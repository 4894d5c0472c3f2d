"""Decides whether the local drafter or remote machines draft, and whether the local drafter may be stopped.

A remote drafter frees the server's memory and cores, but a slow machine or network can make decoding slower.

A remote machine goes through these phases:

1. *Trial.* It drafts alone for a few rounds, and then the local drafter does, unless that is measured already. The
   trial compares only how long the target waits for drafts. The machine is *kept* unless it is clearly slower, in which
   case it is *set aside*.
2. *Baseline.* The local drafter takes over once for `BASELINE_STEPS`, so that the kept machine's speedup in tokens per
   second can be measured. A machine with too low a speedup is set aside.
3. *Steady state.* The local drafter is stopped while a machine is kept. Among kept machines with equal load, a request
   goes to the fastest. A kept machine that becomes slow gets a new trial.

The local drafter restarts when the last machine announces that it is leaving, when no machine has been up for 5 s, or
when a trial is about to fail against a stale measurement.

Three rules prevent flapping:

- Hysteresis: passing a trial takes a speedup of 0.95, and staying takes 0.9. A machine that joined with `--compute`
  needs 0.99 for both.
- A machine that is set aside gets a new trial after 10 minutes, or sooner if its link improves. That backoff doubles up
  to 4 hours.
- A restarted local drafter stays up for at least 30 s. That minimum doubles up to an hour.

The choice cannot bias the output: it sees only finished steps, and applies only to future rounds, which use new random
numbers. A round in flight stays with its worker and is verified as usual (`draft_pool`).

This module reads no clock, starts nothing and never waits. The engine thread owns it; others may read its fields.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Literal

from msgspec import Struct, field

from dspark.process.output import logs
from dspark_spark.drafting.choice.speedup_meter import UPDATE_STEPS, SpeedupMeter
from dspark_spark.drafting.choice.throughput import StepLog, StepSample
from dspark_spark.drafting.choice.waits import (
    STANDARD_ERRORS,
    DrafterRanking,
    DraftWait,
    RecentWaits,
    estimate_wait_speedup,
    mean_relative_wait,
)

logger = logging.getLogger(__name__)
logger.addHandler(logging.NullHandler())  # the simulator sets up no log

LOCAL = ""
"""The drafter name that stands for all local workers. A remote drafter's name is its address."""
MIN_TRIAL_SPEEDUP = 0.95
"""The speedup over the local drafter that passes a trial. The freed memory is worth a few percent."""
MIN_KEPT_SPEEDUP = 0.90
"""The speedup below which a kept machine gets a new trial."""
MIN_COMPUTE_GUEST_SPEEDUP = 0.99
"""Both thresholds for a machine that joined with `--compute`. Its purpose is speed, so no slowdown is acceptable."""
MAX_HIDDEN_WAIT_SHARE = 1 / 3
"""The share of the local drafter's wait that a remote drafter can hide by drafting while the target verifies.

A machine that joined with `--compute` gets no trial if its round trip is longer, since the trial would cost speed.
"""
TRIAL_ROUNDS = 12
"""The number of rounds in a measurement, and between two reviews of a kept machine."""
BASELINE_STEPS = 192
"""The number of the local drafter's steps that measure its speed to about 2 %."""
STEPS_BEFORE_BASELINE = UPDATE_STEPS
"""The number of remote steps before the baseline, so that the user sees a new machine draft at once."""
MAX_DRAFTLESS_STEPS = 16
"""The number of steps without drafts that end a measurement early. Over a very bad link, speculation soon pauses."""
DRAFTLESS_REVIEW_ROUNDS = 3
"""The number of recent rounds by which a kept machine is reviewed after `MAX_DRAFTLESS_STEPS`."""
MAX_LOCAL_AGE_ROUNDS = 64
"""The number of remote rounds after which a measurement of the local drafter is too stale to reject a machine."""
LOST_ROUND_PENALTY = 0.5
"""The cost of an unanswered round beyond its wait, in target passes: the drafts that would have been accepted."""
FAR_ROUND_TRIP_MS = 20.0
"""The round-trip time above which the local drafter is measured first, since that may make the trial unnecessary."""
LOCAL_RESTART_AFTER_S = 5.0
"""The time without a usable machine after which the local drafter restarts."""
FIRST_UPTIME_S = 30.0
"""The local drafter's minimum uptime after a restart. It doubles up to `LONGEST_UPTIME_S`."""
LONGEST_UPTIME_S = 3600.0
RETRY_S = 600.0
"""The time until a rejected machine gets a new trial. It doubles up to `LONGEST_RETRY_S`."""
LONGEST_RETRY_S = 4 * 3600.0
EARLY_RETRY_FACTOR = 20
"""The factor by which that backoff shrinks once the machine's round-trip time has halved, or it has reconnected."""


class MachineRecord(Struct):
    """A remote machine's measurements and verdict."""

    verdict: Literal["untried", "kept", "aside"] = "untried"
    waits: RecentWaits = field(default_factory=RecentWaits)
    meter: SpeedupMeter = field(default_factory=SpeedupMeter)
    rejection_reason: str | None = None
    set_aside_at_s: float = 0.0
    retry_after_s: float = 0.0  # how long it stays set aside
    round_trip_ms: float | None = None  # at the time when it was set aside
    was_away: bool = False  # whether it has been disconnected since then


class ChoiceRules:
    """The state machine that chooses between drafters.

    `used` holds the drafters that should get requests, and `trial` the machine on trial. `wants_local` says whether the
    local drafter should run. `in_passes` says that the drafter needs one forward pass per draft token. `on_change` is
    called when earlier measurements of the draft latency no longer apply.
    """

    def __init__(self, *, has_local: bool, in_passes: bool) -> None:
        self.wants_local = has_local
        self._has_local = has_local
        self.used: frozenset[str] = frozenset([LOCAL])
        self.trial: str | None = None
        self.records: dict[str, MachineRecord] = {}
        self.joined_for_speed: frozenset[str] = frozenset()
        """The machines that must reach `MIN_COMPUTE_GUEST_SPEEDUP`. Any thread may replace this set."""
        self.ranking = DrafterRanking(TRIAL_ROUNDS)
        self.on_change: Callable[[], None] = lambda: None
        self._in_passes = in_passes
        self._local_steps = StepLog()
        self._baseline_steps = 0  # the steps in `_local_steps` whose speed depended on the drafter
        self._remote_steps = 0
        self._local_waits = RecentWaits()
        self._mean_target_s = 0.0  # moving average of the target's time per step
        self._remote_seen_at_s = 0.0
        self._local_toggled_at_s = 0.0
        self._min_uptime_s = 0.0
        self._local_age_rounds = 0  # the remote rounds since the local drafter last drafted
        self._draftless_steps = 0
        self._rounds_since_change = 0

    def record_wait(self, drafters: set[str], wait_s: float, target_s: float, depth: int, *, is_lost: bool) -> None:
        """Record that a step waited `wait_s` for `drafters`, and spent `target_s` in the target.

        `depth` is the most drafts that a request got. `is_lost` says that a proposal did not arrive.
        """
        if target_s <= 0 or not (depth or is_lost) or (LOCAL in drafters and len(drafters) > 1):
            return
        penalty = LOST_ROUND_PENALTY if is_lost else 0.0
        passes = max(1, depth) if self._in_passes else 1
        wait = DraftWait(wait_s / target_s + penalty, passes)
        self.ranking.record(drafters, wait)
        self._draftless_steps = 0
        self._rounds_since_change += 1
        self._mean_target_s += (target_s - self._mean_target_s) / TRIAL_ROUNDS if self._mean_target_s else target_s
        if LOCAL in drafters and self._local_age_rounds > MAX_LOCAL_AGE_ROUNDS:
            self._local_waits.clear()
        self._local_age_rounds = 0 if LOCAL in drafters else self._local_age_rounds + 1
        for name in drafters:
            waits = self._waits_of(name)
            waits.seen.append(wait)
            waits.is_measured |= len(waits.seen) >= TRIAL_ROUNDS
            if name != LOCAL and self._rounds_since_change % TRIAL_ROUNDS == 0:
                self._review_kept(name, first_wait_index=0)

    def record_step(self, drafters: set[str], sample: StepSample) -> None:
        """Record a finished step for the speedup. `drafters` last drafted for the step's requests, and may be empty."""
        drafters = drafters or set(self.used)
        is_switching = self._rounds_since_change == 0 or not drafters <= self.used
        if is_switching or sample.target_s <= 0:
            return
        if LOCAL in drafters:
            self._local_steps.append(sample)
            if not sample.is_neutral:
                self._baseline_steps += 1
            return
        self._remote_steps += 1
        if len(drafters) == 1:
            (name,) = drafters
            self.records[name].meter.record(name, sample, self._local_steps)

    def change_target(self) -> None:
        """Forget all measurements and give every machine a new trial, because the target's speed has changed."""
        self.records = {name: MachineRecord() for name in self.records}
        self.ranking = DrafterRanking(TRIAL_ROUNDS)
        self.trial = None
        self._local_waits.clear()
        self._local_steps = StepLog()
        self._baseline_steps = 0
        self._remote_steps = 0
        self._mean_target_s = 0.0

    def rank(self, name: str) -> float:
        """Return a sort key: lower for a faster drafter, and 0 if the next request should measure the drafter."""
        expected_wait = self.ranking.expected_wait(name)
        if not expected_wait or name not in self.used or len(self.used) == 1:
            return expected_wait
        # Waits alone would favour a worker with a smaller model.
        speedups = {other: speedup for other in self.used if (speedup := self.records[other].meter.reading.over_local)}
        return 1 / speedups[name].value if len(speedups) == len(self.used) else expected_wait

    def record_draftless_step(self) -> None:
        """Record a step that asked for no drafts, because speculation is paused or the worker is not ready."""
        self._draftless_steps += 1
        if self._draftless_steps != MAX_DRAFTLESS_STEPS or self._rounds_since_change <= 1:
            return
        for name in self.used:
            waits = self._waits_of(name)
            waits.is_measured = len(waits.seen) > 1
            if name != LOCAL:
                self._review_kept(name, first_wait_index=-DRAFTLESS_REVIEW_ROUNDS)

    def update(self, now_s: float, up: Mapping[str, float | None], leaving: Sequence[str] = ()) -> bool:
        """Update the choice, and return whether `used` has changed.

        `up` maps the drafters that are available to their round-trip times in milliseconds. `leaving` lists the
        machines that have announced that they are shutting down.
        """
        previous_used = self.used
        previous_trial = self.trial
        remotes = {name: self._record_of(name) for name in up if name != LOCAL}
        # Revise earlier verdicts.
        for name, record in self.records.items():
            if name not in up:
                record.was_away = True
            elif not self._has_local:
                record.verdict = "kept"
            elif record.verdict == "aside" and _is_retry_due(record, now_s, up[name]):
                record.verdict = "untried"
                record.meter.restart()
            elif record.verdict == "kept":
                self._review_speedup(name, now_s, up[name])
        # Start or finish a trial.
        if self.trial not in remotes or not remotes[self.trial].waits.seen:
            self.trial = next(
                (name for name, record in remotes.items() if self._try_begin_trial(name, record, up)), None
            )
        if self.trial is not None:
            self._finish_trial_if_decided(self.trial, now_s, up)
        # If the machine on trial is measured and the trial goes on, it lacks only a measurement of the local drafter.
        needs_local = self.trial is not None and self.records[self.trial].waits.is_measured
        kept_machines = frozenset(name for name, record in remotes.items() if record.verdict == "kept")
        lacks_baseline = self.wants_local and LOCAL in up and self._baseline_steps < BASELINE_STEPS
        is_redundant = bool(kept_machines) and not lacks_baseline
        self._update_local_drafter(
            now_s,
            leaving,
            is_needed=needs_local,
            has_remotes=bool(kept_machines or self.trial),
            is_redundant=is_redundant,
        )
        if lacks_baseline and self.trial is None and self._remote_steps >= STEPS_BEFORE_BASELINE:
            self.used = frozenset([LOCAL])
        else:
            self.used = self._choose_used(kept_machines, frozenset(up), needs_local=needs_local)
        if self.used != previous_used or self.trial != previous_trial:
            self._draftless_steps = self._rounds_since_change = 0
            self.on_change()
        return self.used != previous_used

    def _choose_used(self, kept: frozenset[str], up: frozenset[str], *, needs_local: bool) -> frozenset[str]:
        if self.trial is not None:
            return frozenset([LOCAL if needs_local and LOCAL in up else self.trial])
        if kept:
            return kept
        if not self.wants_local:
            return self.used  # the machines that were just lost stay chosen, and count as missing
        if up and LOCAL not in up:
            return up  # any machine is better than none until the local drafter is up
        return frozenset([LOCAL])

    def _waits_of(self, name: str) -> RecentWaits:
        return self._local_waits if name == LOCAL else self._record_of(name).waits

    def _record_of(self, name: str) -> MachineRecord:
        if name not in self.records:
            self.records[name] = MachineRecord()
        return self.records[name]

    @property
    def _is_local_fresh(self) -> bool:
        return self._local_waits.is_measured and self._local_age_rounds <= MAX_LOCAL_AGE_ROUNDS

    def _try_begin_trial(self, name: str, record: MachineRecord, up: Mapping[str, float | None]) -> bool:
        """Begin the machine's trial and return True, unless its round trip alone makes it clearly slower."""
        if record.verdict != "untried":
            return False
        round_trip_ms = up[name]
        must_add_speed = name in self.joined_for_speed
        may_need_no_trial = must_add_speed or (round_trip_ms or 0) > FAR_ROUND_TRIP_MS
        if may_need_no_trial and LOCAL in up and not self._local_waits.is_measured:
            return False
        if round_trip_ms is not None and self._is_local_fresh:
            wait_ms = 1e3 * self._mean_target_s * mean_relative_wait(self._local_waits.seen)
            target_ms = 1e3 * self._mean_target_s
            is_clearly_slower = (target_ms + wait_ms) / (target_ms + round_trip_ms) < MIN_TRIAL_SPEEDUP
            if is_clearly_slower or (must_add_speed and round_trip_ms > MAX_HIDDEN_WAIT_SHARE * wait_ms):
                why = f"a round trip to it takes {round_trip_ms:.3g} ms, and the local drafter only {wait_ms:.3g} ms"
                _record_rejection(name, record, why)
                return False
        record.waits.clear()
        return True

    def _finish_trial_if_decided(self, name: str, now_s: float, up: Mapping[str, float | None]) -> None:
        """Keep the machine or set it aside, if the measurements suffice for that."""
        record = self.records[name]
        if not (record.waits.is_measured and self._local_waits.is_measured):
            return
        speedup = estimate_wait_speedup(self._local_waits.seen, record.waits.seen)
        if name in self.joined_for_speed:
            has_passed = speedup.measured >= MIN_COMPUTE_GUEST_SPEEDUP
        else:
            has_passed = speedup.upper_bound >= MIN_TRIAL_SPEEDUP
        if has_passed:
            record.verdict = "kept"
            record.rejection_reason = None
            logger.info(
                "%s drafts from now on: its gain is being measured", name, extra=logs.event("chosen", worker=name)
            )
        elif self._is_local_fresh or any(self.records[other].verdict == "kept" for other in up if other != LOCAL):
            remote_ms = 1e3 * self._mean_target_s * mean_relative_wait(record.waits.seen)
            local_ms = 1e3 * self._mean_target_s * mean_relative_wait(self._local_waits.seen)
            why = f"its drafts cost a round {remote_ms:.1f} ms, and the local drafter's {local_ms:.1f} ms"
            _set_aside(name, record, why, now_s, up[name])
            record.meter.restart()  # its speedup dates from before it became slow
        else:
            return
        self.trial = None

    def _min_kept_speedup(self, name: str) -> float:
        return MIN_COMPUTE_GUEST_SPEEDUP if name in self.joined_for_speed else MIN_KEPT_SPEEDUP

    def _review_speedup(self, name: str, now_s: float, round_trip_ms: float | None) -> None:
        """Set a kept machine aside if answers are clearly slower with it, although its waits are short."""
        record = self.records[name]
        speedup = record.meter.reading.over_local
        shown_speedup = record.meter.reading.shown_speedup
        if speedup is not None and speedup.bound(STANDARD_ERRORS) < self._min_kept_speedup(name):
            why = f"with it answers were at most {speedup.bound(STANDARD_ERRORS):.2f} times as fast"
            _set_aside(name, record, why, now_s, round_trip_ms)
        elif shown_speedup is not None and shown_speedup < MIN_KEPT_SPEEDUP:
            # The baseline is measured once, so more steps would never remove the remaining doubt.
            _set_aside(name, record, f"with it answers were {shown_speedup:.2f} times as fast", now_s, round_trip_ms)

    def _review_kept(self, name: str, first_wait_index: int) -> None:
        """Schedule a new trial for a kept machine if its waits from index `first_wait_index` on are too long."""
        record = self.records[name]
        if record.verdict == "kept" and self._local_waits.is_measured and len(record.waits.seen) > 1:
            speedup = estimate_wait_speedup(self._local_waits.seen, list(record.waits.seen)[first_wait_index:])
            if speedup.upper_bound < self._min_kept_speedup(name):
                record.verdict = "untried"

    def _update_local_drafter(
        self, now_s: float, leaving: Sequence[str], *, is_needed: bool, has_remotes: bool, is_redundant: bool
    ) -> None:
        """Decide whether the local drafter should run. A trial may need it, and a kept machine makes it redundant."""
        if has_remotes:
            self._remote_seen_at_s = now_s
        last_leaving = None if has_remotes else next((name for name in leaving if name in self.used), None)
        if self.wants_local:
            if is_redundant and self.trial is None and now_s - self._local_toggled_at_s >= self._min_uptime_s:
                self.wants_local = False
                self._local_toggled_at_s = now_s
        elif self._has_local and (is_needed or last_leaving or now_s - self._remote_seen_at_s > LOCAL_RESTART_AFTER_S):
            was_calm = now_s - self._local_toggled_at_s >= LONGEST_UPTIME_S
            doubled_uptime_s = min(LONGEST_UPTIME_S, max(FIRST_UPTIME_S, 2 * self._min_uptime_s))
            self._min_uptime_s = FIRST_UPTIME_S if was_calm else doubled_uptime_s
            self.wants_local = True
            self._local_toggled_at_s = now_s
            if last_leaving:
                why = f"{last_leaving} is leaving"
            elif is_needed:
                why = f"{self.trial} may be slower"
            else:
                why = f"no other machine has been of use for {LOCAL_RESTART_AFTER_S:g} s"
            logger.info("restarting the local drafter, because %s", why, extra=logs.event("own_started"))


def _is_retry_due(record: MachineRecord, now_s: float, round_trip_ms: float | None) -> bool:
    has_halved = round_trip_ms is not None and 2 * round_trip_ms < (record.round_trip_ms or 0)
    divisor = EARLY_RETRY_FACTOR if has_halved or record.was_away else 1
    return now_s - record.set_aside_at_s >= record.retry_after_s / divisor


def _set_aside(name: str, record: MachineRecord, why: str, now_s: float, round_trip_ms: float | None) -> None:
    record.verdict = "aside"
    record.set_aside_at_s = now_s
    record.round_trip_ms = round_trip_ms
    record.retry_after_s = min(LONGEST_RETRY_S, max(RETRY_S, 2 * record.retry_after_s))
    record.was_away = False
    round_trip_note = "" if round_trip_ms is None else f" (a round trip takes {round_trip_ms:.3g} ms)"
    _record_rejection(name, record, why + round_trip_note)


def _record_rejection(name: str, record: MachineRecord, why: str) -> None:
    """Record why a machine is not used. It is logged only once, until the machine has been kept again."""
    if record.rejection_reason is None:
        logger.warning("%s is not used, because %s", name, why, extra=logs.event("set_aside", worker=name))
    record.rejection_reason = why
