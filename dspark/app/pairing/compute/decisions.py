"""Decides when a server measures its guests, changes the layout of its target, waits, and dismisses a guest.

A *layout* splits the target across host and guests, as tensor-parallel ranks or as pipeline stages, and a *group* is
the processes that run a layout. A *negotiation* is the control session with one guest. Guests are identified by their
public keys. The target is *down* while it is too large for the host and has no layout.

This module does no I/O and reads no clock. The caller, which is the `supervisor` or the simulator, gets the next step
from `LayoutPolicy.decide`, executes it, and reports the outcome to the `on_*` methods.

Invariants:

- No weights move before all links and machines have been measured, and a speedup is predicted or not required.
- The current layout computes until the next layout's guests have their files, a guest is lost, or `end_by_s` comes.
- A step that pauses the server first lets the running requests finish, for up to `IDLE_WAIT_S`. Unless the target is
  down, a lost guest's return waits up to `INTERRUPTED_WAIT_S` for the requests that its loss interrupted.
- If the target fits the host, a new layout is tested twice. First, unbalanced ranks or stages are rebalanced, once per
  negotiation. Then the passes are timed, and again every few minutes. A split with too low a speedup is undone.
- If tensor parallelism is too slow or fails with a guest, pipeline stages are tried, and vice versa.
- While the target is down, every connected guest is tried at least once in `REMEASURING_INTERVAL_S`.

A layout with too low a speedup is tried without its newest guest. A declined guest is measured again when it
reconnects. Unless its predicted speedup was below `HOPELESS_SPEEDUP`, it is also retried after ten minutes or more.
"""

import math
from collections import Counter, deque
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from copy import replace

from msgspec import Struct

from dspark.app.pairing.compute import explanations
from dspark.app.pairing.compute.backoffs import GuestBackoffs
from dspark.app.pairing.compute.control import GUEST_LEAVES
from dspark.app.pairing.compute.layouts import Layout, LayoutPlanner, MeasuredGuest, RankLayout, StageLayout
from dspark.app.pairing.compute.speedups import MIN_TURN_SPEEDUP, LayoutSpeedup
from dspark.app.pairing.compute.steps import (
    AnnounceStep,
    DismissStep,
    FetchStep,
    LayoutStep,
    LoadStep,
    MeasureRealSpeedsStep,
    MeasureStep,
    TimePassesStep,
    WaitStep,
)
from dspark.errors import UserError

IDLE_WAIT_S = 30.0
"""The longest time for which a step that pauses the server waits for the running requests to end."""
INTERRUPTED_WAIT_S = 3600.0
"""The longest time for which a lost guest is kept out while requests that may have caused its loss still run."""
RECHECK_INTERVAL_S = 300.0
"""The time between two timings of a split. After this long without a loss, its guests' backoffs are reset."""
RETIMING_PAUSES_S = (3.0, 10.0)
"""The pauses before a slow split is timed again. A machine may be busy for a moment, as after its download."""
REMEASURING_INTERVAL_S = 60.0
"""The time after which a target that is down tries its guests again, since memory may have been freed there."""
GATHERING_S = 10.0
"""How long a starting server, after measuring a guest, waits for other guests that have computed for it before."""
HOPELESS_SPEEDUP = 0.6
"""A predicted decode speedup below this is not measurement noise, so the guest is retried only after reconnecting."""
MAX_FAILED_LOADS = 2
"""The number of loads in a row that may fail with a guest, before the other kind of layout is tried with it."""
_FETCH_TIME_FRACTION = 0.25
"""The share of a departing guest's remaining time that other guests get for downloads. Copying its KV cache follows."""


class ComputeOffer(Struct, frozen=True):
    """A connected guest that offers to compute."""

    name: str
    link: str
    """The address of its link, which differs after it has reconnected."""


class _RequestWait(Struct, frozen=True):
    """A wait that lasts until all of `requests` have finished, or until `until_s`."""

    requests: frozenset[Hashable]
    until_s: float

    def is_over(self, now_s: float, running: Collection[Hashable]) -> bool:
        return now_s >= self.until_s or self.requests.isdisjoint(running)


class _PauseGate:
    """Delays steps that would pause the server, until the running requests have finished."""

    def __init__(self) -> None:
        self.waits_by_step: dict[type[LayoutStep], _RequestWait] = {}
        self.newly_lost_keys: list[bytes] = []
        """The guests that were lost since the last call of `note_requests`."""
        self._running_requests: frozenset[Hashable] = frozenset()
        self._waits_by_lost_guest: dict[bytes, _RequestWait] = {}
        """The wait for the requests that each guest's latest loss has interrupted."""

    def note_requests(self, now_s: float, running: frozenset[Hashable]) -> bool:
        """Record the running requests, and return whether any request has finished since the last call."""
        while self.newly_lost_keys:
            self._waits_by_lost_guest[self.newly_lost_keys.pop()] = _RequestWait(running, now_s + INTERRUPTED_WAIT_S)
        has_request_finished = not self._running_requests <= running
        self._running_requests = running
        return has_request_finished

    def must_wait(self, now_s: float, step: type[LayoutStep]) -> bool:
        """Return whether a step must still wait for the requests that were running when it was first asked about."""
        wait = self.waits_by_step.setdefault(step, _RequestWait(self._running_requests, now_s + IDLE_WAIT_S))
        return not wait.is_over(now_s, self._running_requests)

    def would_interrupt_again(self, now_s: float, keys: Collection[bytes]) -> bool:
        """Return whether a request that was interrupted by the loss of any of these guests is still running."""
        waits = [self._waits_by_lost_guest[key] for key in keys if key in self._waits_by_lost_guest]
        return not all(wait.is_over(now_s, self._running_requests) for wait in waits)


class _LayoutChange(Struct):
    """A pending change of layout. If `layout` is None, the current group only has to end."""

    layout: Layout | None
    is_fetched: bool = False


class _CurrentSplit(Struct):
    """The current layout, and the progress of its rebalancing and timing."""

    layout: Layout
    previous_guest_keys: Collection[bytes]
    stable_at_s: float
    """The time from which the split counts as stable, which resets its guests' backoffs."""
    next_timing_at_s: float
    failed_timings: int = 0
    is_balance_due: bool = False
    """Whether the guests' speeds in real passes are still to be measured, to rebalance the layout."""
    is_accepted: bool = False
    """Whether the split has passed its timing, or needs none."""
    is_announced: bool = False
    end_by_s: float = math.inf
    """When the split ends even if the next layout is not ready. It is finite if a guest leaves or is too slow."""


class LayoutPolicy:
    """The state machine that decides how a target is split.

    `make_planner` is called only once a guest has been measured. With `is_forced`, the target is split even if that is
    slower. Without `fits_alone`, any layout is accepted, and the target is down while there is none.
    """

    def __init__(self, make_planner: Callable[[], LayoutPlanner], *, is_forced: bool, fits_alone: bool) -> None:
        self.machines: dict[bytes, MeasuredGuest] = {}
        """The measured guests with an open negotiation, by key."""
        self._make_planner = make_planner
        self._fits_alone = fits_alone
        self._needs_speedup = fits_alone and not is_forced
        self._backoffs = GuestBackoffs()
        self._dismissals: deque[DismissStep] = deque()
        self._split: _CurrentSplit | None = None
        self._change: _LayoutChange | None = None
        self._last_guests: Sequence[MeasuredGuest] = ()
        """The guests of the most recently loaded layout, even after its group has ended."""
        self._is_choice_due = False
        self._measured_at_s = -math.inf
        self._pause_gate = _PauseGate()
        self._departures: dict[bytes, DismissStep] = {}
        """The pending dismissal of each guest that computes only until the next change of layout."""
        self._faults: dict[bytes, str] = {}
        """The reason for each guest's latest failure, until the guest works again."""
        self._refusals: dict[bytes, str] = {}
        """The reason given by each guest that has refused to download its part."""
        self._failed_loads: Counter[tuple[bytes, type[Layout]]] = Counter()
        self._rebalanced_keys: set[bytes] = set()

    @property
    def layout(self) -> Layout | None:
        """The current layout, or None if the target is unsplit or down."""
        return self._split.layout if self._split else None

    @property
    def announced_layout(self) -> Layout | None:
        """The current layout once it has been announced, or None while a change is pending."""
        split = self._split
        return split.layout if split and split.is_announced and self._change is None else None

    @property
    def is_settled(self) -> bool:
        """Whether nothing is pending: no change of layout, and no choice or measurement that could lead to a change."""
        return self._change is None and not self._is_choice_due and MeasureStep not in self._pause_gate.waits_by_step

    @property
    def _is_down(self) -> bool:
        return self._split is None and not self._fits_alone

    def decide(
        self,
        now_s: float,
        offers: Mapping[bytes, ComputeOffer],
        running: Collection[Hashable] = (),
        *,
        expects_guest: bool = False,
    ) -> LayoutStep:
        """Return the next step. `running` has the ids of the requests that run or wait.

        `offers` has the connected guests, by key.
        With `expects_guest`, a further guest is due soon, so the choice of a layout waits for up to `GATHERING_S`.
        """
        self._backoffs.note_links({key: offer.link for key, offer in offers.items()})
        has_request_finished = self._pause_gate.note_requests(now_s, frozenset(running))
        if self._split and (now_s >= self._split.stable_at_s or (has_request_finished and not self._needs_speedup)):
            for key in set(list_guest_keys(self.layout)) - self._departures.keys():  # the split is stable
                self._backoffs.reset(key)
        if self._dismissals:
            return self._dismissals.popleft()
        is_ending = self._split is not None and math.isfinite(self._split.end_by_s)
        is_steady = self._change is None and not is_ending
        if is_steady and (step := self._decide_trial(now_s) or self._decide_measurement(now_s)):
            return step
        if self._is_choice_due and not (expects_guest and now_s < self._measured_at_s + GATHERING_S):
            self._choose_layout(now_s)
        if self._dismissals:
            return self._dismissals.popleft()
        if self._change is not None:
            return self._decide_change(now_s, self._change)
        if self._is_choice_due or not self._is_down:
            return WaitStep()
        missing_guests = [machine for machine in self._last_guests if machine.key not in self.machines]
        faults = {offer.name: self._faults[key] for key, offer in offers.items() if key in self._faults}
        return WaitStep(explanations.explain_shortage(self.machines.values(), missing_guests, faults))

    # Events of a guest.

    def on_measured(self, now_s: float, machine: MeasuredGuest) -> None:
        """Record that a `MeasureStep` has succeeded."""
        self.machines[machine.key] = machine
        self._measured_at_s = now_s
        self._schedule_layout_choice()  # together with the newcomer, a guest on standby may be worth a stage

    def on_failed(self, now_s: float, key: bytes, reason: str, *, has_paused_server: bool = True) -> None:
        """Record that a guest's negotiation has failed or ended. If the guest is in the group, the group is lost."""
        if key in list_guest_keys(self.layout):
            self.on_lost(now_s, key, reason)
            return
        if key in self.machines:
            self._schedule_layout_choice()
        self._dismiss_failed(now_s, key, reason, has_paused_server=has_paused_server)

    def on_leaving(self, now_s: float, key: bytes, within_s: float) -> None:
        """Record that a guest is leaving, and computes for at most `within_s` more."""
        if key not in self.machines or key in self._departures:
            return
        dismissal = _make_departure_dismissal(key)
        if self._split is not None and key in list_guest_keys(self.layout):
            self._departures[key] = dismissal
            self._split.end_by_s = min(self._split.end_by_s, now_s + _FETCH_TIME_FRACTION * within_s)
        else:
            self._backoffs.add_failure(now_s, key, outlasts_link=False)
            self._dismiss(dismissal)
        self._schedule_layout_choice()

    def on_refused(self, now_s: float, key: bytes, reason: str) -> None:
        """Record that a guest cannot download its part of the next layout. Its negotiation stays open."""
        layout = self._change.layout if self._change else None
        assert layout is not None
        machine = self.machines[key]
        if key in list_guest_keys(self.layout):
            self.on_host_failed(now_s, f"{machine.name} cannot fetch another part of the model: {reason}")
            return
        # A smaller part may still fit: a pipeline stage stores only its layers, while a rank stores the whole model.
        self.machines[key] = self._make_planner().lower_disk_estimate(machine, layout, reason)
        self._refusals[key] = reason
        self._schedule_layout_choice()

    # Events of a pending change.

    def on_fetched(self) -> None:
        """Record that the guests of the next layout have their files."""
        assert self._change is not None
        self._change.is_fetched = True

    def on_host_failed(self, now_s: float, reason: str) -> None:
        """Record that the host cannot prepare the next layout, through no fault of the guests. The target stays."""
        computing_keys = list_guest_keys(self.layout)
        for key in [key for key in self.machines if key not in computing_keys]:
            self._faults[key] = reason
            self._dismiss(_back_off_and_decline(self._backoffs, now_s, key, reason))
        self._is_choice_due = False
        self._change = _LayoutChange(None) if self._split and math.isfinite(self._split.end_by_s) else None
        if self._split is not None:
            self._split.is_announced = False  # its guests' statuses still describe their downloads

    def on_loaded(self, now_s: float, layout: Layout | None) -> None:
        """Record that a `LoadStep` has succeeded."""
        previous_guest_keys = list_guest_keys(self.layout)
        has_departures = bool(self._departures)
        self._drop_split(now_s)
        if layout is None:
            self._schedule_layout_choice()
            return
        self._last_guests = layout.guests
        self._split = _CurrentSplit(
            layout,
            previous_guest_keys,
            stable_at_s=now_s + RECHECK_INTERVAL_S,
            next_timing_at_s=now_s if self._fits_alone else math.inf,  # only an unsplit target gives a baseline
            is_balance_due=self._fits_alone and not self._rebalanced_keys.issuperset(list_guest_keys(layout)),
            is_accepted=not self._fits_alone,
        )
        for machine in layout.guests:
            self._faults.pop(machine.key, None)
            self._refusals.pop(machine.key, None)
            self._failed_loads.pop((machine.key, type(layout)), None)
        if has_departures:
            self._backoffs.wake_standby()
        self._put_others_on_standby(now_s, layout, list_guest_keys(layout))

    def on_load_failed(
        self, now_s: float, layout: Layout, key: bytes | None, reason: str, *, is_leaving: bool = False
    ) -> None:
        """Record that a `LoadStep` has failed after unloading the current target.

        `key` is the guest at fault. If that guest `is_leaving`, the failure counts against neither it nor the layout.
        """
        if key is not None and is_leaving:
            self._departures[key] = _make_departure_dismissal(key)
        else:
            for blamed_key in list_guest_keys(layout) if key is None else [key]:
                self._failed_loads[blamed_key, type(layout)] += 1
        self._drop_lost_group(now_s, layout, key, reason)

    # Events of the current layout.

    def on_lost(self, now_s: float, key: bytes | None, reason: str) -> None:
        """Record that the group has ended. `key` is the guest at fault. If it is None, all guests are dismissed."""
        if self._split is not None:
            self._drop_lost_group(now_s, self._split.layout, key, reason)

    def on_real_speeds(self, speeds: Sequence[float] | None) -> bool:
        """Record each guest's speed relative to the host, and return whether the layout will be rebalanced.

        The speed is measured in decode for a rank, and in prefill for pipeline stages.
        """
        split = self._split
        assert split is not None
        split.is_balance_due = False
        if speeds is not None and (rebalanced_layout := _rebalance(self._make_planner(), split.layout, speeds)):
            self._rebalanced_keys.update(list_guest_keys(rebalanced_layout))
            self.machines |= {machine.key: machine for machine in rebalanced_layout.guests}
            self._change = _LayoutChange(rebalanced_layout)
            return True
        return False

    def on_timed(self, now_s: float, speedup: LayoutSpeedup) -> None:
        """Record the measured speedup of the split target, and accept, retime or end the split."""
        split = self._split
        assert split is not None
        if speedup.is_worthwhile or not self._needs_speedup:
            split.is_accepted = True
            split.failed_timings = 0
            split.next_timing_at_s = now_s + RECHECK_INTERVAL_S if self._needs_speedup else math.inf
        elif split.failed_timings < len(RETIMING_PAUSES_S):
            split.next_timing_at_s = now_s + RETIMING_PAUSES_S[split.failed_timings]
            split.failed_timings += 1
        else:
            self._end_slow_split(now_s, split, speedup)

    # The next step.

    def _decide_trial(self, now_s: float) -> LayoutStep | None:
        split = self._split
        if split is None:
            return None
        if split.is_balance_due:
            return MeasureRealSpeedsStep(split.layout)
        if split.is_accepted and not split.is_announced:
            split.is_announced = True
            return AnnounceStep(split.layout)
        if now_s < split.next_timing_at_s:
            return None if split.is_accepted else WaitStep()
        if split.is_accepted and not split.failed_timings and self._pause_gate.must_wait(now_s, TimePassesStep):
            return None
        self._pause_gate.waits_by_step.pop(TimePassesStep, None)
        return TimePassesStep(split.layout)

    def _decide_measurement(self, now_s: float) -> LayoutStep | None:
        has_too_few_guests = self._is_down and bool(self.machines) and not self._is_choice_due
        if has_too_few_guests and now_s >= self._measured_at_s + REMEASURING_INTERVAL_S:
            for key in list(self.machines):
                reason = "the model does not fit yet, so its memory is measured again"
                self._dismiss(DismissStep(key, "standby", reason))
            return self._dismissals.popleft()
        max_wait_s = REMEASURING_INTERVAL_S if self._is_down else math.inf
        due_keys = [key for key in self._backoffs.list_due(now_s, max_wait_s) if key not in self.machines]
        if not due_keys:
            self._pause_gate.waits_by_step.pop(MeasureStep, None)
            return None
        if self._needs_speedup and self._pause_gate.must_wait(now_s, MeasureStep):
            return WaitStep()
        return MeasureStep(due_keys[0])

    def _decide_change(self, now_s: float, change: _LayoutChange) -> LayoutStep:
        end_by_s = self._split.end_by_s if self._split else math.inf
        if change.layout is None or (now_s >= end_by_s and not change.is_fetched):
            return LoadStep(None)
        if not change.is_fetched:
            return FetchStep(change.layout)
        if self._is_down or math.isfinite(end_by_s):
            return LoadStep(change.layout)
        keys = list_guest_keys(change.layout)
        if self._pause_gate.would_interrupt_again(now_s, keys):
            return WaitStep()
        # A loss or a load has just interrupted the requests, so a reload with the same guests need not wait.
        has_newcomers = not {machine.key for machine in self._last_guests}.issuperset(keys)
        has_accepted_split = self._split is not None and self._split.is_accepted
        if (has_newcomers or has_accepted_split) and self._pause_gate.must_wait(now_s, LoadStep):
            return WaitStep()
        return LoadStep(change.layout)

    # Choosing the layout.

    def _schedule_layout_choice(self) -> None:
        """Cancel any pending change, and consider all guests again."""
        if self._change is not None and self._split is not None:
            self._split.is_announced = False  # if it stays, its guests' statuses must say so again
        self._change = None
        self._pause_gate.waits_by_step.pop(LoadStep, None)
        self._is_choice_due = True
        self._backoffs.wake_standby()

    def _choose_layout(self, now_s: float) -> None:
        """Plan a change to the best layout of the measured guests, unless the current layout is about as good."""
        self._is_choice_due = False
        if not self.machines:
            return
        planner = self._make_planner()
        current_layout = self.layout
        staying_guests = [machine for machine in self.machines.values() if machine.key not in self._departures]
        best_layout = _find_best_layout(planner, staying_guests, current_layout, self._failed_loads)
        may_keep_split = self._split is not None and math.isinf(self._split.end_by_s)
        if current_layout and may_keep_split and not (best_layout and planner.is_better(best_layout, current_layout)):
            best_layout = current_layout
        if best_layout is not current_layout:
            self._change = _LayoutChange(best_layout)
        if best_layout is not None:
            kept_keys = [*list_guest_keys(best_layout), *list_guest_keys(current_layout)]
            self._put_others_on_standby(now_s, best_layout, kept_keys)
        elif current_layout is None:
            self._decline_all(now_s, planner)

    def _decline_all(self, now_s: float, planner: LayoutPlanner) -> None:
        """Dismiss the guests when no layout is possible with them. A target that is down keeps them."""
        disk_faults = planner.find_disk_faults(list(self.machines.values()))
        for key, machine in list(self.machines.items()):
            fault = self._refusals.get(key) or disk_faults.get(machine.name)
            if fault and self._fits_alone:
                self._dismiss_failed(now_s, key, fault)
            elif fault:  # it may hold enough together with a further guest
                self._faults[key] = fault
            elif self._fits_alone:
                best_layout = planner.predict_best(machine)
                is_hopeless = best_layout is not None and best_layout.speedup.chat < HOPELESS_SPEEDUP
                reason = explanations.explain_refusal(planner, machine)
                self._dismiss(_back_off_and_decline(self._backoffs, now_s, key, reason, is_hopeless=is_hopeless))
            else:
                self._faults.pop(key, None)

    def _end_slow_split(self, now_s: float, split: _CurrentSplit, speedup: LayoutSpeedup) -> None:
        """End a layout that is too slow. Decline its newest and slowest guest, or try the other layout type."""
        layout = split.layout
        suspect_guest = min(
            layout.guests, key=lambda guest: (guest.key in split.previous_guest_keys, guest.prefill_speed)
        )
        suspect_guest = replace(suspect_guest, failed_kinds=suspect_guest.failed_kinds | {type(layout)})
        if len(layout.guests) == 1 and self._make_planner().choose([suspect_guest]):
            self.machines[suspect_guest.key] = suspect_guest
        else:
            reason = f"the split model's passes made only {speedup}: a faster link or idle machines would help"
            dismissal = _back_off_and_decline(self._backoffs, now_s, suspect_guest.key, reason)
            self._departures[suspect_guest.key] = dismissal
        split.end_by_s = min(split.end_by_s, now_s + IDLE_WAIT_S)
        self._schedule_layout_choice()

    # Dismissing.

    def _drop_lost_group(self, now_s: float, layout: Layout, key: bytes | None, reason: str) -> None:
        """Drop a group that has failed, and dismiss the guest `key` that is at fault, or all guests for None."""
        for lost_key in list_guest_keys(layout) if key is None else [key]:
            if lost_key not in self._departures:
                self._pause_gate.newly_lost_keys.append(lost_key)
                self._dismiss_failed(now_s, lost_key, reason)
        self._drop_split(now_s)
        self._schedule_layout_choice()

    def _drop_split(self, now_s: float) -> None:
        """Forget the group that has ended, and dismiss the guests that were waiting to leave it."""
        self._split = None
        self._change = None
        self._pause_gate.waits_by_step.clear()
        for dismissal in list(self._departures.values()):
            if dismissal.state == "lost":  # its link may last a moment longer
                self._backoffs.add_failure(now_s, dismissal.key, outlasts_link=False)
            self._dismiss(dismissal)

    def _put_others_on_standby(self, now_s: float, layout: Layout, kept_keys: Collection[bytes]) -> None:
        for key, machine in list(self.machines.items()):
            if key in kept_keys:
                continue
            if key in self._refusals:  # it is tried again, since its owner may make room
                self._dismiss_failed(now_s, key, self._refusals[key])
            else:
                self._backoffs.add_standby(key)
                reason = explanations.explain_standby(self._make_planner(), machine, layout)
                self._dismiss(DismissStep(key, "standby", reason))

    def _dismiss_failed(self, now_s: float, key: bytes, reason: str, *, has_paused_server: bool = True) -> None:
        # A machine that keeps coming and going must not pause a server again and again, unless its user asks for that.
        self._backoffs.add_failure(now_s, key, outlasts_link=self._needs_speedup and has_paused_server)
        self._faults[key] = reason
        self._dismiss(DismissStep(key, "lost", reason))

    def _dismiss(self, dismissal: DismissStep) -> None:
        self.machines.pop(dismissal.key, None)
        self._departures.pop(dismissal.key, None)
        self._refusals.pop(dismissal.key, None)
        self._rebalanced_keys.discard(dismissal.key)  # its next negotiation begins with the probe's speed again
        self._dismissals.append(dismissal)


def list_guest_keys(layout: Layout | None) -> list[bytes]:
    return [machine.key for machine in layout.guests] if layout else []


def _make_departure_dismissal(key: bytes) -> DismissStep:
    return DismissStep(key, "lost", GUEST_LEAVES, is_news=False)


def _back_off_and_decline(
    backoffs: GuestBackoffs, now_s: float, key: bytes, reason: str, *, is_hopeless: bool = False
) -> DismissStep:
    """Back off from a guest with too low a speedup, and return its dismissal."""
    is_first = backoffs.add_refusal(now_s, key, is_hopeless=is_hopeless)
    return DismissStep(key, "declined", reason, is_news=is_first)


def _find_best_layout(
    planner: LayoutPlanner,
    machines: list[MeasuredGuest],
    current: Layout | None,
    failed_loads: Counter[tuple[bytes, type[Layout]]],
) -> Layout | None:
    """Return the best layout, if possible of a kind that has not kept failing to load with its guests."""

    def avoid_failing_kind(machine: MeasuredGuest) -> MeasuredGuest:
        rank_failures = failed_loads[machine.key, RankLayout]
        stage_failures = failed_loads[machine.key, StageLayout]
        if abs(rank_failures - stage_failures) < MAX_FAILED_LOADS:
            return machine
        failing_kind = RankLayout if rank_failures > stage_failures else StageLayout
        return replace(machine, failed_kinds=machine.failed_kinds | {failing_kind})

    restricted_machines = [avoid_failing_kind(machine) for machine in machines]
    if restricted_machines != machines and (layout := planner.choose(restricted_machines, current)):
        return layout
    return planner.choose(machines, current)


def _rebalance(planner: LayoutPlanner, layout: Layout, speeds: Sequence[float]) -> Layout | None:
    """Return a rebalanced layout of the same kind and guests for these speeds, if it is clearly better."""
    if isinstance(layout, RankLayout):
        guest = replace(layout.guests[0], decode_speed=speeds[0], remembered_parts=layout.guest_parts)
        try:
            rank_layout = planner.plan_ranks(guest)
        except UserError:
            return None
        return rank_layout if rank_layout.guest_parts != layout.guest_parts else None

    def find_bottleneck(all_layers: Sequence[range]) -> float:
        return max(len(layers) / speed for layers, speed in zip(all_layers, [*speeds, 1.0], strict=True))

    guests = [replace(machine, prefill_speed=speed) for machine, speed in zip(layout.guests, speeds, strict=True)]
    stage_layout = planner.plan_stages(guests, planner.limit_caches(layout).max_context)
    if stage_layout is None or find_bottleneck(layout.layers) < MIN_TURN_SPEEDUP * find_bottleneck(stage_layout.layers):
        return None
    return stage_layout
