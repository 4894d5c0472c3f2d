"""Times a target's passes before and after it is split across paired machines, and reports the speedup.

A *trial* is such a timing with made-up tokens. It shows whether a split is faster before real requests have done so,
and applies only to a target that also fits the host alone. A *layout* is a split into tensor-parallel ranks or pipeline
stages. The *baseline* models the unsplit pass times. A *chat* is the decode phase of a single request, and a *turn* is
a long prompt plus its answer.
"""

import logging
import math
import time

from msgspec import Struct

from dspark import system
from dspark.app.pairing.compute import probes
from dspark.app.pairing.compute.control import SHARE_PARTS
from dspark.app.pairing.compute.engine_access import EngineAccess
from dspark.app.pairing.compute.layouts import Layout, RankLayout
from dspark.app.pairing.compute.negotiation import GuestNegotiation
from dspark.app.pairing.compute.negotiations import GuestNegotiations
from dspark.app.pairing.compute.pass_log import PassLog, TimedPass
from dspark.app.pairing.compute.speedups import NO_SPEEDUP, HostBaseline, LayoutSpeedup, PassWork
from dspark.app.serving.model_setup import ResolvedModel
from dspark.models.segments import Target
from dspark_spark.ranks.group_target import GroupTarget
from dspark_spark.stages.pipeline_target import PipelineTarget

logger = logging.getLogger(__name__)

BUSY_REPORT_INTERVAL_S = 10.0
"""The time between two updates of the guests' statuses while requests run."""
_TRIAL_DECODE_TOKENS = (1, 2, 3, 4, 6)
"""The decode pass sizes that are timed for the baseline, if the server has decoded nothing before the split."""


class _SpeedupReportState(Struct):
    """What was last reported about a pass log, and when the next report is due."""

    log: PassLog
    next_at_s: float = 0.0
    was_busy: bool = True
    """Whether requests have run since the last report."""
    reported_passes: list[TimedPass] = []
    """The latest decode pass and prefill pass at the time of the last report."""
    has_logged_chats: bool = False


class LayoutTrials:
    """Times an engine's passes. Its methods pause the engine, and raise GroupBrokenError if its group is lost."""

    def __init__(self, access: EngineAccess, model: ResolvedModel, work: PassWork) -> None:
        self.expected_speedup = NO_SPEEDUP
        """The speedup estimated from the prediction and the latest trial. It is used until real requests have run."""
        self._access = access
        self._work = work
        self._threads = model.pair.engine.options.threads or 1
        self._has_drafter = model.pair.drafter is not None
        self._decode_tokens = probes.VERIFIED_TOKENS if self._has_drafter else 1
        self._host_speed: probes.MachineSpeed | None = None
        self._unsplit_times: probes.ProbedPassTimes | None = None
        self._report = _SpeedupReportState(access.log)

    def measure_link_and_host(
        self, negotiation: GuestNegotiation, *, is_first: bool
    ) -> tuple[probes.LinkSpeed, probes.MachineSpeed]:
        """Return the speeds of a guest's link and of the host. For the first guest, also time the unsplit target."""
        access = self._access
        link = access.call(lambda target: negotiation.measure_link())
        if is_first or self._host_speed is None:
            log = access.unsplit_log
            self._unsplit_times = access.time_passes(self._decode_tokens, self._threads)
            log.prefill_passes.append(TimedPass(probes.PREFILL_TOKENS, 0, self._unsplit_times.prefill_s))
            if not log.has_enough_chat_steps:
                decode_timings = access.call(lambda target: probes.time_decode_passes(target, _TRIAL_DECODE_TOKENS))
                log.decode_passes.extend(TimedPass(tokens, 0, pass_s) for tokens, pass_s in decode_timings)
            self._host_speed = access.call(lambda target: probes.measure_speed(self._threads))
        return link, self._host_speed

    def fit_baseline(self) -> HostBaseline:
        """Return the baseline that fits the logged passes of the unsplit target."""
        return HostBaseline.fit(self._work, self._access.unsplit_log, has_drafter=self._has_drafter)

    def measure_real_speeds(self, layout: Layout) -> list[float] | None:
        """Return each guest's speed relative to the host in real passes, or None if that cannot be measured."""

        def measure(target: Target) -> list[float] | None:
            if not isinstance(layout, RankLayout):
                return probes.measure_stage_speeds(target) if isinstance(target, PipelineTarget) else None
            if not isinstance(target, GroupTarget):
                return None
            imbalance = probes.measure_imbalance(target, self._decode_tokens)
            guest_to_host_work = layout.guest_parts / (SHARE_PARTS - layout.guest_parts)
            return None if imbalance is None else [guest_to_host_work / imbalance]

        return self._access.call(measure)

    def time_passes(self, layout: Layout) -> LayoutSpeedup:
        """Time the passes of the split target, and return the expected speedup."""
        assert self._unsplit_times is not None
        predicted_speedup = layout.speedup
        split_times = self._access.time_passes(self._decode_tokens, self._threads)
        unsplit_times = self._unsplit_times.at_speed_of(split_times)
        # The trial's prompt is short, so scale the prediction for long prompts by the ratio of measured to predicted.
        prefill_speedup = (
            predicted_speedup.prefill * unsplit_times.prefill_s / split_times.prefill_s / layout.trial_prefill_speedup
        )
        # A short trial is noisy, and the prediction is optimistic, so take the lower of the two.
        decode_speedup = min(predicted_speedup.decode, unsplit_times.decode_s / split_times.decode_s)
        prefill_speedup = min(predicted_speedup.prefill, prefill_speedup)
        self.expected_speedup = self.fit_baseline().combine_speedups(decode_speedup, prefill_speedup)
        system.trim_heap()  # the probes and the transfer leave freed buffers behind
        return self.expected_speedup

    def report_speedup(self, layout: Layout, negotiations: GuestNegotiations, *, is_due: bool) -> None:
        """Update the speedups in the guests' statuses: if `is_due`, after requests, and periodically during them."""
        access = self._access
        log = access.log
        if self._report.log is not log:
            self._report = _SpeedupReportState(log)
        report_state = self._report
        report_state.was_busy |= access.is_busy
        latest_passes = [passes[-1] for passes in (log.decode_passes, log.prefill_passes) if passes]
        is_too_early = access.is_busy and time.monotonic() < report_state.next_at_s
        is_unchanged = latest_passes == report_state.reported_passes and not report_state.was_busy
        if not is_due and (is_too_early or is_unchanged):
            return
        report_state.reported_passes = latest_passes
        report_state.was_busy = access.is_busy
        report_state.next_at_s = time.monotonic() + BUSY_REPORT_INTERVAL_S
        # Pipeline stages run a decode pass in sequence, so their speeds bound its speedup.
        max_decode_speedup = math.inf if isinstance(layout, RankLayout) else layout.speedup.decode
        speedup = self.fit_baseline().compare(log, self.expected_speedup, max_decode_speedup)
        negotiations.report_computing(
            layout,
            f", which makes {speedup}",
            decode_gain=round(speedup.decode, 2),
            prefill_gain=round(speedup.prefill, 2),
            chat_gain=round(speedup.chat, 2) if log.has_enough_chat_steps else None,
            turn_gain=round(speedup.turn, 2),
            exchange_seconds=access.gather_exchange_times() if isinstance(layout, RankLayout) else None,
        )
        if log.has_enough_chat_steps and not report_state.has_logged_chats:
            logger.info("by the first answers, %s make %s", layout, speedup)
            report_state.has_logged_chats = True
