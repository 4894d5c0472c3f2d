"""Splits a running server's target model across paired machines, by executing the steps that `LayoutPolicy` returns.

A *layout* divides the target into tensor-parallel ranks or pipeline stages, and a *group* is the `RankGroup` that runs
a layout.

Invariants:

- A guest that cannot connect to the group's port never pauses the server.
- The server answers while guests download. Requests wait only while something is timed and while a target loads.
- If the target is too large for the host, the host never packs more weights than its own part.
- Whatever ends a group, running requests continue from their committed tokens: on the unsplit target if that fits the
  host, and otherwise on the next group.
- A request that the current target's KV pool cannot hold waits until no change of layout is pending.
- No download and no new group begins while a guest of the current group misses heartbeats, since that guest's cached
  prefixes would be lost.
- A load is aborted if one of its guests announces its departure, or is known to be frozen, so requests do not wait.
- A draining server changes its layout no more, so its group lasts even if the guests were told to stop too.
"""

import logging
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import suppress
from copy import replace
from functools import cached_property

from dspark import system
from dspark.app.pairing.compute import planning, steps
from dspark.app.pairing.compute.decisions import LayoutPolicy
from dspark.app.pairing.compute.layouts import Layout, LayoutPlanner, RankLayout
from dspark.app.pairing.compute.model_sizes import LayoutObstacles
from dspark.app.pairing.compute.negotiation import GuestNegotiation, PairedGuests
from dspark.app.pairing.compute.negotiations import STOPPED, GuestFailedError, GuestNegotiations, describe
from dspark.app.pairing.compute.oversized import FixedSplit
from dspark.app.pairing.compute.paired_parts import GroupDelivery, PairedParts
from dspark.app.pairing.compute.probes import LinkSpeed, MachineSpeed
from dspark.app.pairing.compute.trials import LayoutTrials
from dspark.app.serving.endpoints import BoundEndpoint
from dspark.app.serving.split_server import SplitServer
from dspark.app.serving.verifier_setup import VerifierRunner
from dspark.errors import UserError
from dspark.models.files import kept_files
from dspark.parallel.group import RankGroup
from dspark.process.output import logs
from dspark.startup.memory_use import GIB
from dspark_spark.engine.cache.hand_over import HandOverLimits

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.2
_HAND_OVER_MARGIN_S = 2.0
"""Copying a departing guest's cached prefixes to the host (a *hand-over*) ends this long before the guest leaves."""


class ComputeSupervisor:
    """Serves `verifier`'s target with the guests. With `is_forced`, it splits the target even if that is slower.

    `start` is the first layout of a target that is too large for this machine, or None if the target fits.
    """

    def __init__(
        self,
        guests: PairedGuests,
        verifier: VerifierRunner,
        obstacles: LayoutObstacles,
        start: FixedSplit | None,
        *,
        is_forced: bool,
    ) -> None:
        self._verifier = verifier
        self._obstacles = obstacles
        self._first_split = start
        self._is_forced = is_forced
        self._policy = LayoutPolicy(self._make_planner, is_forced=is_forced, fits_alone=start is None)
        # Guests do not draft if the host does, or if the target is so large that it needs all their memory.
        stops_drafting = verifier.drafts_locally or start is not None
        engine = verifier.model.pair.engine
        self._negotiations = GuestNegotiations(guests, engine, self._policy, stops_drafting=stops_drafting)
        unsplit_limits = None if start else verifier.model.planned
        self._group_source = PairedParts(self._negotiations.roster, unsplit_limits, guests.ranks.load_deadline_s)
        self._layout_and_group: tuple[Layout, RankGroup] | None = None
        self._stop = threading.Event()

    def serve(self, endpoint: BoundEndpoint, on_taking_port: Callable[[], None]) -> None:
        """Serve until a signal. Raises UserError if the target itself cannot be loaded.

        `on_taking_port` is passed on to the `SplitServer`.
        """
        self._server = SplitServer(self._group_source, self._verifier, endpoint, on_taking_port)
        thread = threading.Thread(target=self._supervise, name="compute", daemon=True)
        thread.start()
        try:
            self._server.run()
        finally:
            self._stop.set()
            self._negotiations.stop()
            thread.join(timeout=2.0)  # it may be hashing a large file

    def _supervise(self) -> None:
        while self._first_split is None and self._group_source.access is None and not self._stop.wait(POLL_INTERVAL_S):
            pass  # a target that fits is served alone first
        while not (self._stop.is_set() or self._server.is_draining):
            try:
                is_waiting = self._take_step()
            except Exception as error:  # the model's files may be gone, for example
                if not (self._stop.is_set() or self._report_lost_group()):
                    self._policy.on_host_failed(time.monotonic(), describe(error))
                is_waiting = True
            if is_waiting:
                self._stop.wait(POLL_INTERVAL_S)
        self._stop.wait()
        self._negotiations.close()

    def _take_step(self) -> bool:
        """Execute the next step, and return whether there is nothing more to do for the moment."""
        negotiations = self._negotiations
        # Read this first. If a lost group causes a reload during this step, the new target must not count as settled.
        load_count = self._group_source.load_count
        self._report_lost_group()
        negotiations.watch()
        self._end_abandoned_group()
        access = self._group_source.access
        request_ids = access.list_requests() if access else ()
        step = self._policy.decide(time.monotonic(), negotiations.list_offers(), request_ids)
        is_settled = isinstance(step, steps.WaitStep) and self._policy.is_settled
        self._group_source.settled_load_count = load_count if is_settled else None
        if isinstance(step, steps.FetchStep | steps.LoadStep) and step.layout is not None and self._is_a_guest_silent():
            return True  # wait until the guest answers, or its group declares it lost
        match step:
            case steps.WaitStep(shortage):
                self._report_shortage(shortage)
                self._report_speedup()
                return True
            case steps.MeasureStep(key):
                negotiations.measure(key, self._measure_link_and_host)
                system.trim_heap()  # the probes leave freed buffers behind
            case steps.DismissStep():
                negotiations.dismiss(step)
            case steps.FetchStep(layout):
                self._group_source.shortage = None
                note = negotiations.fetch(layout)
                self._group_source.progress = note or "its machines are starting"
                return note is not None
            case steps.LoadStep(layout):
                self._load(layout)
            case steps.MeasureRealSpeedsStep() | steps.TimePassesStep():
                if self._is_a_guest_silent():  # waiting for the guest would distort the timing
                    return True
                self._run_trial(step)
            case steps.AnnounceStep(layout):
                self._announce(layout)
        return False

    def _is_a_guest_silent(self) -> bool:
        if self._layout_and_group is None:
            return False
        _, group = self._layout_and_group
        return any(group.heartbeats.is_silent(rank) for rank in range(1, group.size))

    def _run_trial(self, step: steps.MeasureRealSpeedsStep | steps.TimePassesStep) -> None:
        """Time the group. If a guest is lost meanwhile, discard the result, which may be the unsplit target's."""
        try:
            if isinstance(step, steps.MeasureRealSpeedsStep):
                speeds = self._trials.measure_real_speeds(step.layout)
                if not self._report_lost_group() and self._policy.on_real_speeds(speeds):
                    message = "the model is being divided anew, to suit the machines' speeds in real passes"
                    logger.info(message, extra=logs.event("compute_measuring"))
            else:
                speedup = self._trials.time_passes(step.layout)
                if not self._report_lost_group():
                    self._policy.on_timed(time.monotonic(), speedup)
        except Exception as error:
            if not (self._stop.is_set() or self._report_lost_group()):
                self._policy.on_lost(time.monotonic(), None, describe(error))

    # Measuring and planning.

    @cached_property
    def _planner(self) -> LayoutPlanner:
        return planning.make_planner(self._verifier, self._first_split, self._obstacles, is_forced=self._is_forced)

    @cached_property
    def _trials(self) -> LayoutTrials:
        """The trials of a target that fits the host. Its engine lasts as long as the server."""
        assert self._group_source.access is not None
        return LayoutTrials(self._group_source.access, self._verifier.model, self._planner.sizes.work)

    def _make_planner(self) -> LayoutPlanner:
        return self._planner if self._first_split else replace(self._planner, baseline=self._trials.fit_baseline())

    def _measure_link_and_host(self, negotiation: GuestNegotiation) -> tuple[LinkSpeed, MachineSpeed]:
        if self._first_split is not None:
            return negotiation.measure_link(), self._first_split.host_speed
        # The host is measured again unless other guests' speeds are relative to it, since its load may have changed.
        return self._trials.measure_link_and_host(negotiation, is_first=not self._policy.machines)

    # Changing the layout.

    def _load(self, layout: Layout | None) -> None:
        if layout is not None:  # keep a working target if its weights can no longer be loaded
            kept_files.check(self._verifier.model.pair.engine.source.path)
        limits = self._planner.limit_caches(layout)
        hand_over = self._find_hand_over_limits(layout)
        try:
            group = self._negotiations.start(layout) if layout else None
        except GuestFailedError as error:
            self._policy.on_failed(time.monotonic(), error.key, str(error))
            return
        if layout and group and self._negotiations.find_departing_guest(layout):
            group.close()
            self._negotiations.watch()  # reports the departure; the current layout computes until the next is ready
            return
        delivery = GroupDelivery(layout, group, limits)
        self._group_source.deliver(delivery, self._server, hand_over)
        while not wait([delivery.failure], POLL_INTERVAL_S).done:
            if self._stop.is_set():
                raise UserError(STOPPED)
            self._abort_load_if_unneeded(delivery)
        self._forget_group()
        failure = delivery.failure.result()
        if layout is None or group is None:
            self._policy.on_loaded(time.monotonic(), None)
        elif failure is None:
            self._layout_and_group = (layout, group)
            self._policy.on_loaded(time.monotonic(), layout)
        else:
            faulty_guest_key = _find_faulty_guest_key(layout, group)
            departing_guest = self._negotiations.find_departing_guest(layout)
            is_leaving = departing_guest is not None and departing_guest.key == faulty_guest_key
            self._policy.on_load_failed(time.monotonic(), layout, faulty_guest_key, failure, is_leaving=is_leaving)
            self._report_ended(layout)

    def _abort_load_if_unneeded(self, delivery: GroupDelivery) -> None:
        """Abort a load if nobody will use its result. It could otherwise wait for minutes."""
        access = self._group_source.access
        if access is None:  # no request waits
            return
        if self._server.is_draining and access.is_stopping:
            delivery.abandon(STOPPED)
            if self._layout_and_group is not None:
                _, previous_group = self._layout_and_group
                previous_group.heartbeats.end(STOPPED)
            return
        layout = delivery.layout
        group = delivery.group
        if layout is None or group is None:
            return
        departing_guest = self._negotiations.find_departing_guest(layout)
        lost_key = _find_faulty_guest_key(*self._layout_and_group) if self._layout_and_group else None
        for rank, guest in enumerate(layout.guests, 1):
            if guest is departing_guest:
                delivery.abandon(f"{guest.name} is leaving", rank)
            elif guest.key == lost_key and group.heartbeats.is_silent(rank):
                delivery.abandon(f"{guest.name} has fallen silent during the hand-over", rank)

    def _find_hand_over_limits(self, layout: Layout | None) -> HandOverLimits | None:
        """Return the budget for moving cached prefixes into `layout`, or None if they cannot be reused there."""
        if isinstance(layout, RankLayout):  # tensor parallelism computes different bits
            return None
        current_layout = self._policy.layout
        guests = [guest for split in (current_layout, layout) if split for guest in split.guests]
        departure_times_s = self._negotiations.list_departure_times_s()
        times_left_s = [time_s - time.monotonic() - _HAND_OVER_MARGIN_S for time_s in departure_times_s]
        return HandOverLimits(
            time_s=min([HandOverLimits().time_s, *times_left_s]),
            host_bytes=min(self._planner.count_host_cache_bytes(split) for split in (current_layout, layout)),
            link_bytes_per_s=min((guest.link.bytes_per_s for guest in guests), default=math.inf),
        )

    def _report_lost_group(self) -> bool:
        """Tell the policy if the group has ended by itself, and return whether it has."""
        if self._layout_and_group is None:
            return False
        layout, group = self._layout_and_group
        if (reason := group.heartbeats.reason) is None:
            return False
        self._policy.on_lost(time.monotonic(), _find_faulty_guest_key(layout, group), reason)
        self._end_abandoned_group()
        return True

    def _end_abandoned_group(self) -> None:
        """End the group if the policy counts it as lost, and make sure that the engine knows."""
        if self._layout_and_group is None or self._policy.layout is not None:
            return
        _, group = self._layout_and_group
        group.heartbeats.end("one of its machines has left")
        self._forget_group()
        if self._first_split is None and self._group_source.access is not None:
            with suppress(UserError):  # the server is stopping
                self._group_source.access.drop_lost_target()

    def _forget_group(self) -> None:
        if self._layout_and_group is not None and self._policy.layout is None:
            self._report_ended(self._layout_and_group[0])
        self._layout_and_group = None

    # Statuses.

    def _report_ended(self, layout: Layout) -> None:
        for machine in layout.guests:
            self._negotiations.report_waiting(machine, "waits until the model is split again")

    def _announce(self, layout: Layout) -> None:
        self._negotiations.remember(layout)
        event = logs.event("compute_started", guest=",".join(machine.name for machine in layout.guests))
        if self._first_split is not None:
            self._negotiations.report_computing(layout, ", since the model fits no single machine")
            logger.info("the model fits no single machine, and is split into %s", layout, extra=event)
            return
        self._trials.report_speedup(layout, self._negotiations, is_due=True)
        message = "the model is split into %s, which makes %s. Whoever computes can read and change the texts"
        logger.info(message, layout, self._trials.expected_speedup, extra=event)

    def _report_speedup(self) -> None:
        if self._first_split is None and (layout := self._policy.announced_layout):
            self._trials.report_speedup(layout, self._negotiations, is_due=False)

    def _report_shortage(self, shortage: str | None) -> None:
        if shortage is not None and shortage != self._group_source.shortage:
            logger.warning("%s; new requests get 503", shortage, extra=logs.event("compute_waiting"))
            for machine in self._policy.machines.values():
                remark = f"can give {machine.usable_bytes / GIB:.1f} GiB, and waits for further machines"
                self._negotiations.report_waiting(machine, remark)
        self._group_source.shortage = shortage


def _find_faulty_guest_key(layout: Layout, group: RankGroup) -> bytes | None:
    """Return the key of the guest that has ended the group, or None if none has."""
    rank = group.heartbeats.rank_at_fault
    return layout.guests[rank - 1].key if rank else None
