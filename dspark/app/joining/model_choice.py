"""Gives a guest a larger draft model where that is predicted to pay, and takes it back if it does not.

A guest starts with the server's own draft model. Once that is measured, `model_prediction` may name a larger one. The
host downloads it in the background and sends it as a task for that guest alone, which drafts on while it fetches.

Invariants:

- Nothing is downloaded without a predicted win, so nothing for a guest of a release that reports no speed.
- The choice cannot flap: a guest tries one larger model, and another only after the target has gained or lost a rank.

If the guest cannot reach the hub, the host sends the model, which on Wi-Fi can take twice as long as the link's rate
would allow.
"""

from __future__ import annotations

import logging
import threading
from concurrent.futures import Future
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from dspark import system
from dspark.app.joining.model_prediction import Candidate, choose_candidate
from dspark.drafters import draft_model
from dspark.drafters.draft_window import with_draft_window
from dspark.process import logs
from dspark.startup import drafter_choice
from dspark.targets.identity import tokenizer_hash
from dspark_proto.join.messages import MEMORY

if TYPE_CHECKING:
    from dspark.app.joining.offering import TaskPublisher
    from dspark.pairing.host import GuestState, Host
    from dspark.startup.pair import Pair
    from dspark.startup.speculative import ResolvedDrafter
    from dspark_proto.join.task import Task
    from dspark_spark.drafting.choice.drafter_choice import MachineReport
    from dspark_spark.drafting.choice.throughput import ModelQuality, Workload

logger = logging.getLogger(__name__)

LOSS_STANDARD_ERRORS = 1.5
"""The number of standard errors by which the larger model must be slower to be taken back during its trial."""
TRIAL_STEPS = 192
"""The number of steps after which the larger model loses the benefit of the doubt, and has to be the faster one.

The default model is usually measured for only 64 steps. The error of the comparison then stays too large for a loss
of 5 % ever to become significant.
"""
MAX_ADDED_REJECTION_RATE = 0.35
"""The rise of the rejection rate that is blamed on the larger model. A smaller one may be due to harder texts."""


class GuestDrafter(NamedTuple):
    """A downloaded draft model that a guest runs in place of the server's drafter, as both of them need it."""

    task: Task
    drafter: ResolvedDrafter
    quality: ModelQuality


class ModelChoice:
    """The choice of one guest's draft model. Only one thread may call it at a time, and no call blocks."""

    def __init__(self, host: Host, publisher: TaskPublisher, pair: Pair) -> None:
        self.larger: GuestDrafter | None = None
        """The model that the guest has been told to run, or None for the default one."""
        self._host = host
        self._publisher = publisher
        self._pair = pair
        self._download: Future[GuestDrafter] | None = None
        self._has_tried = False
        self._default_workload: Workload | None = None
        self._target_changes = 0

    def update(self, guest: GuestState, report: MachineReport) -> None:
        """Advance the choice, given the guest's latest state and measurements."""
        if self._download is not None:
            if self._download.done():
                self._send_larger(guest, self._download)
        elif report.target_changes != self._target_changes:
            self._target_changes = report.target_changes
            self._has_tried = False
            if self.larger is not None:
                self._go_back(guest, "the target's speed has changed")
        elif self.larger is not None:
            if reason := self._find_loss(guest, report, self.larger):
                self._go_back(guest, reason)
        elif not self._has_tried and not report.is_set_aside and report.reading.model.name is None:
            self._consider_larger(guest, report.reading.workload)

    def _consider_larger(self, guest: GuestState, workload: Workload | None) -> None:
        speed = guest.status.speed
        # A lender's free memory is promised to the target's layers.
        if speed is None or workload is None or workload == self._default_workload or MEMORY in guest.services:
            return
        self._default_workload = workload
        round_trip_s = (guest.round_trip_ms or 0.0) / 1e3
        candidate = choose_candidate(self._pair.larger_models, speed, workload, round_trip_s)
        if candidate is None:
            return
        why = (
            f"a pass should take it {candidate.pass_time_ratio * speed.pass_us / 1e3:.0f} ms, "
            f"and a verification takes {1e3 * workload.target_s:.0f} ms"
        )
        download: Future[GuestDrafter] = Future()

        def prepare() -> None:
            try:
                download.set_result(self._prepare(guest, candidate, why))
            except Exception as error:  # whatever fails, the guest goes on with the default model
                download.set_exception(error)
            system.trim_heap()

        self._has_tried = True
        self._download = download
        # An executor's thread would keep the process from exiting during the download.
        threading.Thread(target=prepare, name="larger-drafter", daemon=True).start()

    def _prepare(self, guest: GuestState, candidate: Candidate, why: str) -> GuestDrafter:
        """Download and check the model, and build its task. This runs in a thread of its own."""
        pair = self._pair
        assert pair.drafter is not None
        name, download = drafter_choice.locate_draft_model(candidate.model.source)
        _log(guest, f"gets the larger draft model {candidate.name} ({download}): {why}")
        spec = with_draft_window(draft_model.read(name, pair.outline.config), pair.speculative.draft_reach)
        spec.compatibility(pair.outline, tokenizer_hash(pair.outline.tokenizer()))  # it downloads the weights
        drafter = replace(pair.drafter, config=spec)
        task = self._publisher.build_variant(
            replace(pair, drafter=drafter), candidate.name, candidate.precision.quantization
        )
        return GuestDrafter(task, drafter, candidate.quality)

    def _send_larger(self, guest: GuestState, download: Future[GuestDrafter]) -> None:
        self._download = None
        if error := download.exception():
            _log(guest, f"keeps its draft model although a larger one should be faster, because {error}")
            return
        self.larger = download.result()
        self._host.set_guest_task(guest.key, self.larger.task)

    def _find_loss(self, guest: GuestState, report: MachineReport, larger: GuestDrafter) -> str | None:
        """Return why the larger model has lost, or None if it has not."""
        name = larger.quality.name
        reading = report.reading
        if guest.status.task == larger.task.number and guest.status.phase == "failed":
            return f"it cannot run {name}: {guest.status.reason}"
        if MEMORY in guest.services:
            return "it lends its memory now"
        if reading.model != larger.quality:
            return None
        speedup = reading.over_default_model
        is_on_trial = reading.steps < TRIAL_STEPS
        standard_errors = LOSS_STANDARD_ERRORS if is_on_trial else 0.0
        if report.is_set_aside or (speedup is not None and speedup.bound(standard_errors) < 1):
            return f"answers were slower with {name}"
        if speedup is None and not is_on_trial:
            return f"{name} has shown no gain at the present number of requests"
        assert self._default_workload is not None
        max_rejection_rate = self._default_workload.rejection_rate + MAX_ADDED_REJECTION_RATE
        if reading.workload is not None and reading.workload.rejection_rate > max_rejection_rate:
            return f"too many drafts of {name} were rejected"
        return None

    def _go_back(self, guest: GuestState, reason: str) -> None:
        _log(guest, f"goes back to the draft model {self._pair.speculative.model}, because {reason}")
        self.larger = None
        self._host.set_guest_task(guest.key, None)


def _log(guest: GuestState, text: str) -> None:
    logger.info("%s %s", guest.name, text, extra=logs.event("draft_model", worker=guest.name))
