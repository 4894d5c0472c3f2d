"""Splits a running server's target with its guests whenever that pays, and goes on alone when one of them is lost.

Invariants:

- A guest that cannot connect to the group's port never pauses the server.
- No weights move before the links and all machines have been measured, and a gain is predicted.
- The real passes are timed before and after splitting, and again every few minutes. A losing split is undone.
- A share or a cut that leaves a machine waiting is corrected, but only once for each guest, as that reloads the target.
- The server answers while guests download. Requests wait only while something is timed and while a target loads.
- Whatever ends the group, the engine's fallback loads the whole target, and running requests continue. The remaining
  guests then form a new group.

If a layout does not pay, it is tried without its newest machine. A declined guest is measured again when it reconnects.
After a near miss, that also happens ten minutes later, and then at growing intervals.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property

from dspark import system
from dspark.app.joining.compute import probes
from dspark.app.joining.compute.control import SHARE_PARTS
from dspark.app.joining.compute.engine_access import EngineAccess
from dspark.app.joining.compute.gains import MIN_TURN_GAIN, Baseline, Gain
from dspark.app.joining.compute.layouts import Layout, LayoutPlanner, Machine, RankLayout, StageLayout
from dspark.app.joining.compute.model_sizes import ModelSizes, Obstacles
from dspark.app.joining.compute.partner import Guests, Partner
from dspark.app.joining.compute.partners import LayoutRefusedError, PartnerLostError, Partners
from dspark.app.joining.compute.pass_log import PassLog, TimedPass
from dspark.app.joining.compute.roster import DeclinedError, HopelessError, Roster
from dspark.app.serving.verifier_setup import Verifier
from dspark.errors import GroupBrokenError, UserError
from dspark.pairing.host import GuestState
from dspark.parallel.group import RankGroup
from dspark.process import logs
from dspark.startup.memory_use import GIB, CacheShape
from dspark.startup.stage_caches import CacheSizes
from dspark_spark.build import Spark

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.2
IDLE_WAIT_S = 30.0
"""The time for which splitting waits for running requests to end, since it makes them prefill their text again."""
RECHECK_INTERVAL_S = 300.0
BUSY_REPORT_INTERVAL_S = 10.0
"""The time between two updates of the guests' statuses while requests run."""
RETIMING_PAUSES_S = (0.0, 3.0, 10.0)
"""The pause before each attempt to see a gain. A machine may be busy for a moment, such as after its download."""
HOPELESS_GAIN = 0.6
"""The predicted gain of a chat below which a refusal is not put down to noise."""
_TRIAL_DECODE_TOKENS = (1, 2, 3, 4, 6)
"""The sizes of the passes that stand in for chats, on a server that has answered none before the split."""


@dataclass(slots=True)
class _Split:
    """The layout that the target has now, and what is known about its group."""

    layout: Layout
    group: RankGroup
    log: PassLog
    expected: Gain
    """The gain by the prediction and the latest trial, which holds until requests have shown it."""
    earlier_keys: Collection[bytes]
    """The keys of the guests of the previous layout."""
    recheck_at_s: float = 0.0
    report_at_s: float = 0.0
    is_report_due: bool = True
    reported_passes: list[TimedPass] = field(default_factory=list)
    """The latest pass of each kind at the time of the last report."""
    has_logged_chats: bool = False


class ComputeSupervisor:
    """The thread that looks for partners for `spark`. With `is_forced`, it splits the target even at a loss."""

    def __init__(
        self, guests: Guests, verifier: Verifier, spark: Spark, obstacles: Obstacles, *, is_forced: bool
    ) -> None:
        self._model = verifier.model
        engine = self._model.pair.engine
        self._threads = engine.options.threads or 1
        self._obstacles = obstacles
        self._is_forced = is_forced
        self._idle_wait_s = 0.0 if is_forced else IDLE_WAIT_S
        self._decode_tokens = probes.VERIFIED_TOKENS if self._model.pair.drafter else 1
        roster = Roster(spark.group_facts)
        self._partners = Partners(
            guests, engine, roster, stops_drafting=verifier.drafts_locally, retries_at_once=is_forced
        )
        self._host_speed: probes.MachineSpeed | None = None
        self._whole_times: probes.PassTimes | None = None
        self._corrected_keys: set[bytes] = set()
        """The keys of the guests whose speed has been corrected by real passes."""
        self._split: _Split | None = None
        self._is_choice_due = False
        self._stop = threading.Event()
        self._access = EngineAccess(spark, self._stop)
        self._thread = threading.Thread(target=self._run, name="compute", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._stop.set()
        self._partners.stop()
        self._thread.join(timeout=2.0)  # it may be hashing a large file

    def _run(self) -> None:
        while not self._stop.wait(POLL_INTERVAL_S):
            self._watch_split()
            if self._measure(self._partners.list_due(is_split=self._split is not None)):
                self._measure(self._partners.list_on_standby())  # with the newcomers, they may be worth a stage
                self._is_choice_due = True
            if self._is_choice_due:
                self._is_choice_due = False
                try:
                    self._choose()
                except Exception as error:  # the model's files may be gone, for example
                    for machine in list(self._partners.machines.values()):
                        self._partners.dismiss(machine, error)
        self._partners.close()
        if self._split:
            self._split.group.close()

    # Choosing the layout.

    def _measure(self, guests: list[GuestState]) -> bool:
        """Measure the guests, and return whether any of them could connect."""
        if not guests:
            return False
        if self._split is None and not self._partners.machines:
            self._host_speed = None  # no figure depends on it now, and this machine's load may have changed
        is_any_measured = self._partners.measure_all(guests, self._measure_here)
        system.trim_heap()  # the probes leave freed buffers behind
        return is_any_measured

    def _measure_here(self, partner: Partner) -> tuple[probes.LinkSpeed, probes.MachineSpeed]:
        access = self._access
        access.wait_until_idle(self._idle_wait_s)
        link = access.call(lambda target: partner.measure_link())
        if self._host_speed is None:
            log = access.whole_log
            self._whole_times = access.time_passes(self._decode_tokens, self._threads)
            log.prefill_passes.append(TimedPass(probes.PREFILL_TOKENS, 0, self._whole_times.prefill_s))
            if not log.knows_chats:
                trials = access.time_decode_passes(_TRIAL_DECODE_TOKENS)
                log.decode_passes.extend(TimedPass(tokens, 0, pass_s) for tokens, pass_s in trials)
            self._host_speed = access.call(lambda target: probes.measure_speed(self._threads))
        return link, self._host_speed

    @cached_property
    def _sizes(self) -> ModelSizes:
        model = self._model
        # One full context is enough, since a guest that is overfilled only makes the server go on alone.
        shape = CacheShape(model.planned.slots, model.planned.context_tokens, model.planned.context_tokens)
        sizes = ModelSizes.of(model.pair.engine, CacheSizes.of(shape))
        model.pair.engine.source.close()  # the sizes have read a GGUF's large header again
        return sizes

    def _fit_baseline(self) -> Baseline:
        return Baseline.fit(self._sizes.work, self._access.whole_log, has_drafter=self._model.pair.drafter is not None)

    def _make_planner(self) -> LayoutPlanner:
        return LayoutPlanner(
            sizes=self._sizes, baseline=self._fit_baseline(), obstacles=self._obstacles, is_forced=self._is_forced
        )

    def _choose(self) -> None:
        """Give the target the best layout of the measured guests, unless the current one is about as good."""
        partners = self._partners
        current = self._split.layout if self._split else None
        computing = {machine.key for machine in current.guests} if current else set()
        partners.dismiss_departed(machine for machine in partners.machines.values() if machine.key not in computing)
        machines = list(partners.machines.values())
        if not machines:
            return
        planner = self._make_planner()
        layout = planner.choose(machines)
        if current and not (layout and planner.is_better(layout, current)):
            layout = current
        needed = computing | {machine.key for machine in layout.guests} if layout else set()
        for machine in machines:
            if layout is None:
                partners.dismiss(machine, _explain_refusal(planner, machine))
            elif machine.key not in needed:
                partners.put_on_standby(machine, layout, planner)
        if layout is not None and layout is not current:
            self._split_into(layout)

    def _split_into(self, layout: Layout) -> None:
        """Give the target this layout. An earlier group keeps computing until the new one has the weights."""
        partners = self._partners
        current = self._split.layout if self._split else None
        if self._split is not None:
            self._split.is_report_due = True  # if it stays, its guests' statuses must say so again
        group = None
        try:
            for machine in layout.guests:
                logger.info("%s is getting its part of the model, over a link with %s", machine.name, machine.link)
            partners.fetch(layout, lambda note: self._watch_group(), current)
            group = partners.start(layout)
            self._access.wait_until_idle(self._idle_wait_s)
            group.check()
            self._replace_split(layout, group)
        except LayoutRefusedError as error:
            for machine in layout.guests:
                if current is None or all(machine.key != guest.key for guest in current.guests):
                    partners.dismiss(machine, DeclinedError(str(error)))
        except PartnerLostError:
            self._is_choice_due = True
        except Exception as error:
            partners.dismiss_at_fault(layout, group, error)
            self._end_group(group)
            self._is_choice_due = True

    def _replace_split(self, layout: Layout, group: RankGroup) -> None:
        previous = self._split
        self._split = None  # even a load that fails has dropped the earlier target
        log = self._access.split_target(layout, group, previous.group if previous else None)
        earlier_guests = previous.layout.guests if previous else ()
        for machine in earlier_guests:
            if all(machine.key != guest.key for guest in layout.guests):
                self._partners.put_on_standby(machine, layout, self._make_planner())
        if self._corrects_share(layout) if isinstance(layout, RankLayout) else self._corrects_cuts(layout):
            self._end_group(group)
            self._is_choice_due = True
            return

        split = self._split = _Split(layout, group, log, layout.gain, [machine.key for machine in earlier_guests])
        self._watch_split()
        if self._split is split:
            self._partners.remember(layout)
            message = "the model is split into %s, which makes %s. Whoever computes can read and change the texts"
            names = ",".join(machine.name for machine in layout.guests)
            logger.info(message, layout, split.expected, extra=logs.event("compute_started", guest=names))
            if self._is_forced:
                self._partners.reset_backoffs(layout)

    def _corrects_share(self, layout: RankLayout) -> bool:
        """Correct the guest's speed and return True, if real passes show that another share would be clearly better."""
        (machine,) = layout.guests
        if machine.key in self._corrected_keys:
            return False
        imbalance = self._access.measure_imbalance(self._decode_tokens)
        if imbalance is None:
            return False
        speed = layout.guest_parts / (SHARE_PARTS - layout.guest_parts) / imbalance
        corrected = replace(machine, decode_speed=speed, remembered_parts=layout.guest_parts)
        if (better_parts := self._make_planner().plan_ranks(corrected).guest_parts) == layout.guest_parts:
            return False
        logger.info(
            "%s's share is being changed to %.0f%%, to suit its speed", machine.name, 100 * better_parts / SHARE_PARTS
        )
        self._corrected_keys.add(machine.key)
        self._partners.machines[machine.key] = corrected
        return True

    def _corrects_cuts(self, layout: StageLayout) -> bool:
        """Correct the guests' speeds and return True, if real passes show that other cuts would be clearly better."""
        keys = {machine.key for machine in layout.guests}
        if keys <= self._corrected_keys or (speeds := self._access.measure_stage_speeds()) is None:
            return False
        corrected = [
            replace(machine, prefill_speed=speed) for machine, speed in zip(layout.guests, speeds, strict=True)
        ]
        better = self._make_planner().plan_stages(corrected)
        if better is None:
            return False

        def find_bottleneck(all_layers: Sequence[range]) -> float:
            return max(len(layers) / speed for layers, speed in zip(all_layers, [*speeds, 1.0], strict=True))

        if find_bottleneck(layout.layers) < MIN_TURN_GAIN * find_bottleneck(better.layers):
            return False
        logger.info("the layers are being divided anew, to suit the machines' speeds in real passes")
        self._corrected_keys |= keys
        self._partners.machines |= {machine.key: machine for machine in corrected}
        return True

    # Watching the group.

    def _watch_group(self) -> bool:
        """Dismiss the guest at fault if the group has ended, and return whether the target is still split."""
        if self._split is not None:
            try:
                self._split.group.check()
            except GroupBrokenError as error:
                self._undo_split(error)
        return self._split is not None

    def _watch_split(self) -> None:
        """Keep the guests' statuses up to date, and undo a split that is lost or no longer pays."""
        split = self._split
        if split is None or not self._watch_group():
            return
        try:
            if time.monotonic() >= split.recheck_at_s:
                self._check_gain(split)
            split.is_report_due |= self._access.is_busy
            self._report_split(split)
        except Exception as error:
            self._undo_split(error)

    def _check_gain(self, split: _Split) -> None:
        """Time the group's passes. Raises DeclinedError if no attempt shows a gain."""
        assert self._whole_times is not None
        if split.recheck_at_s:
            self._partners.reset_backoffs(split.layout)
            self._access.wait_until_idle(self._idle_wait_s)
        predicted = split.layout.gain
        for pause_s in RETIMING_PAUSES_S:
            split.group.heartbeats.ended.wait(pause_s)
            times = self._access.time_passes(self._decode_tokens, self._threads)
            split.group.check()  # otherwise the fallback may have been timed
            whole = self._whole_times.at_speed_of(times)
            prefill_gain = predicted.prefill * whole.prefill_s / times.prefill_s / split.layout.trial_prefill_gain
            # A short trial is noisy, and the prediction leaves out only losses. So neither may raise the other.
            decode_gain = min(predicted.decode, whole.decode_s / times.decode_s)
            split.expected = self._fit_baseline().judge(decode_gain, min(predicted.prefill, prefill_gain))
            if split.expected.pays or self._is_forced:
                break
        else:
            raise DeclinedError(
                f"the split model's passes made only {split.expected}",
                remedy="a faster link or idle machines would help",
            )
        system.trim_heap()  # the probes and the transfer leave freed buffers behind
        split.recheck_at_s = time.monotonic() + (math.inf if self._is_forced else RECHECK_INTERVAL_S)

    def _undo_split(self, error: Exception) -> None:
        split = self._split
        assert split is not None
        self._split = None
        self._is_choice_due = True
        if isinstance(error, DeclinedError):
            self._blame_slowness(split, error)
        else:
            self._partners.dismiss_at_fault(split.layout, split.group, error)
        self._end_group(split.group)

    def _blame_slowness(self, split: _Split, error: DeclinedError) -> None:
        """Decline the newest and slowest guest of a layout that does not pay, unless the other kind may pay with it."""
        layout = split.layout
        suspect = min(layout.guests, key=lambda guest: (guest.key in split.earlier_keys, guest.prefill_speed))
        suspect = replace(suspect, failed_kinds=suspect.failed_kinds | {type(layout)})
        if len(layout.guests) == 1 and self._make_planner().choose([suspect]):
            logger.info("%s; trying the other layout", error.reason)
            self._partners.machines[suspect.key] = suspect
        else:
            self._partners.dismiss_at_fault(layout, split.group, error, [suspect])

    def _end_group(self, group: RankGroup | None) -> None:
        if group is not None:
            group.close()
            with suppress(UserError):  # the server is stopping
                self._access.drop_lost_target()

    def _report_split(self, split: _Split) -> None:
        """Update the statuses after requests have run, and at times while they do."""
        passes = (split.log.decode_passes, split.log.prefill_passes)
        latest_passes = [log[-1] for log in passes if log]
        can_wait = self._access.is_busy and time.monotonic() < split.report_at_s
        if can_wait or (latest_passes == split.reported_passes and not split.is_report_due):
            return
        split.reported_passes = latest_passes
        split.is_report_due = self._access.is_busy
        split.report_at_s = time.monotonic() + BUSY_REPORT_INTERVAL_S
        # Pipeline stages compute a chat's pass one after the other, so their speeds bound its gain.
        max_decode_gain = math.inf if isinstance(split.layout, RankLayout) else split.layout.gain.decode
        gain = self._fit_baseline().compare(split.log, split.expected, max_decode_gain)
        self._partners.report_computing(
            split.layout,
            f", which makes {gain}",
            decode_gain=round(gain.decode, 2),
            prefill_gain=round(gain.prefill, 2),
            chat_gain=round(gain.chat, 2) if split.log.knows_chats else None,
            turn_gain=round(gain.turn, 2),
            exchange_seconds=self._access.gather_exchange_times() if isinstance(split.layout, RankLayout) else None,
        )
        if split.log.knows_chats and not split.has_logged_chats:
            logger.info("by the first answers, %s make %s", split.layout, gain)
            split.has_logged_chats = True


def _explain_refusal(planner: LayoutPlanner, machine: Machine) -> DeclinedError:
    """Return why no layout with this guest pays, and what would help."""
    best = planner.predict_best(machine)
    if best is None:
        usable_gib = machine.usable_bytes / GIB
        return DeclinedError(f"no part of the model fits its {usable_gib:.1f} GiB: free some memory there")
    reason = f"with {machine.link}, splitting the model would make {best.gain}: {planner.suggest_remedy(machine)}"
    return HopelessError(reason) if best.gain.chat < HOPELESS_GAIN else DeclinedError(reason)
