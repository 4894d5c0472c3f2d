"""Serves a target that fits no single machine on pipeline stages, and divides its layers anew as guests come and go.

Invariants:

- The host never packs more than its own layers.
- A lost pipeline stage ends no request. The engine's thread forms the next group, and running requests then continue
  from their committed tokens.
- While the remaining machines cannot hold the target, running requests wait, and new ones get 503 with the reason.
  After the load deadline the running ones end with an error, and a placeholder server goes on answering 503.

A process that freezes during a load is noticed after `--progress-deadline-s`. While a machine is missing, the others'
free memory is measured again each minute. Running requests also end after six losses without a decoded token between
them.

After a loss, only the prefix cache shrinks. If it can then hold no recurrent state or sliding window,
`--prefix-cache-dir` is not used until the layers are divided anew.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from dspark.app.joining.compute import engine_access, planning
from dspark.app.joining.compute.layouts import LayoutPlanner, StageLayout, list_names
from dspark.app.joining.compute.model_sizes import Obstacles
from dspark.app.joining.compute.oversized import REMEASURING_INTERVAL_S, FixedSplit
from dspark.app.joining.compute.partner import Guests
from dspark.app.joining.compute.partners import STOPPED, PartnerLostError, Partners
from dspark.app.joining.compute.roster import Roster, StandbyError
from dspark.app.serving.endpoints import Endpoint
from dspark.app.serving.recovery import RETRY_INTERVAL_S, RecoveringServer
from dspark.app.serving.verifier_setup import Verifier, free_unloaded_model
from dspark.errors import GroupBrokenError, UserError
from dspark.models.config import ModelConfigError
from dspark.models.segments import Target
from dspark.pairing.host import GuestState
from dspark.parallel.group import RankGroup
from dspark.process import logs
from dspark.startup.memory_use import GIB
from dspark_spark.build import Spark
from dspark_spark.engine.batch import Batch
from dspark_spark.stages.pipeline import Pipeline

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.2
IDLE_WAIT_S = 30.0
"""The time for which a better layout waits for running requests to end, since they must prefill their text again."""
MAX_FRUITLESS_LOSSES = 5
"""The most losses under load without a decoded token between them. A request that overfills a guest causes those."""

Loaded = TypeVar("Loaded")


class StageServer(RecoveringServer):
    """The host of the pipeline stages. `run` raises UserError if the target itself cannot be loaded."""

    def __init__(self, guests: Guests, split: FixedSplit, verifier: Verifier, endpoint: Endpoint) -> None:
        super().__init__(verifier, endpoint, what="the model")
        self._guests = guests
        self._host_speed = split.host_speed
        self._planner = _fit_planner(split, verifier)
        self._lock = threading.Lock()
        """Guards the partners, the layout and the group. Whoever holds it must not wait for the engine's thread."""
        self._layout: StageLayout | None = None
        self._group: RankGroup | None = None
        self._fruitless_losses = 0
        self._is_draining = False
        self.placeholder.start(f"waiting for {list_names(split.layout.guests)}, to hold some of its layers")

    def serve_until_loss(self) -> None:
        verifier = self.verifier
        self._partners = Partners(
            self._guests,
            verifier.model.pair.engine,
            Roster({}),
            stops_drafting=True,  # their memory was planned for layers alone
            retries_at_once=True,
        )

        def report(reason: str | None) -> None:
            self.placeholder.reason = reason or "its pipeline stages are loading it"

        try:
            spark = self._load(
                lambda layout, group: verifier.load(Pipeline(group), layout.layers, self._planner.limit_caches(layout)),
                report,
                math.inf,
            )
            self._serve(spark)
        finally:
            self._partners.stop()
            if self._group is not None:
                self._group.close()
            if self._lock.acquire(timeout=2.0):  # the other thread may be hashing a large file
                self._partners.close()
                self._lock.release()
            self._layout = None
            self._group = None

    def plan_retry(self, error: Exception) -> float | None:
        if isinstance(error, ModelConfigError):
            return None
        self.placeholder.reason = str(error)
        logger.error("%s; answering 503 until the model has loaded again", str(error), extra=logs.event("compute_lost"))
        return 1.0 if isinstance(error, GroupBrokenError) else RETRY_INTERVAL_S

    def _serve(self, spark: Spark) -> None:
        """Serve until a signal. If the engine gives the target up, start the placeholder and raise GroupBrokenError."""

        def on_signal() -> None:
            self._is_draining = True
            self.endpoint.release_port()

        def on_pass(batch: Batch, _pass_s: float) -> None:
            if batch.decoding:
                self._fruitless_losses = 0

        self._partners.roster.publish_in(spark.group_facts)
        self._fruitless_losses = 0
        spark.engine.on_pass = on_pass
        spark.engine.fallback = lambda: self._load_after_loss(spark)
        has_ended = threading.Event()
        threading.Thread(target=self._admit_newcomers, args=(spark, has_ended), name="compute", daemon=True).start()
        self.placeholder.stop()
        try:
            self.verifier.serve(spark, self.endpoint.duplicate(on_signal))
        except SystemExit as failure:
            if not isinstance(spark.engine.failure, GroupBrokenError):
                raise
            if self._is_draining:  # the signal has ended the wait for a machine
                return
            self.placeholder.start(str(spark.engine.failure))
            raise GroupBrokenError(str(spark.engine.failure)) from failure
        finally:
            has_ended.set()
            spark.engine.fallback = None  # it would keep the weights through a cycle

    # Forming a group.

    def _load_after_loss(self, spark: Spark) -> Target:
        if spark.engine.is_busy:
            self._fruitless_losses += 1
        if self._fruitless_losses > MAX_FRUITLESS_LOSSES:
            raise GroupBrokenError("its pipeline stages have failed too often")
        return self._load_again(spark)

    def _load_again(self, spark: Spark) -> Target:
        """Load the target of a running engine, in its thread."""

        def report(reason: str | None) -> None:
            spark.engine.outage = reason and f"the model is down: {reason}"

        def load(layout: StageLayout, group: RankGroup) -> Target:
            spark.engine.core.cache_limits = self._planner.limit_caches(layout)
            return engine_access.load_target(spark, layout, group)

        spark.load_target.forget_group()
        return self._load(load, report, self._guests.ranks.load_deadline_s)

    def _load(
        self, load: Callable[[StageLayout, RankGroup], Loaded], report: Callable[[str | None], None], patience_s: float
    ) -> Loaded:
        """End any group, and `load` on the best one that the guests can form.

        `report` gets the reason for which none can be formed, and None once one can. Raises GroupBrokenError if that
        takes longer than `patience_s`.
        """
        partners = self._partners
        deadline_s = time.monotonic() + patience_s
        with self._lock:
            while True:
                self._end_group()
                layout = self._wait_for_layout(report, deadline_s)
                report(None)
                try:
                    partners.fetch(layout, lambda note: self._check_draining())
                    self._group = partners.start(layout)
                    self._layout = layout
                    loaded = load(layout, self._group)
                    break
                except (PartnerLostError, GroupBrokenError):
                    if time.monotonic() > deadline_s or self._is_draining:
                        raise
                free_unloaded_model()
            self._settle(layout)
            partners.remember(layout)
            partners.reset_backoffs(layout)
        names = ",".join(machine.name for machine in layout.guests)
        message = "the model fits no single machine, and is split into %s"
        logger.info(message, layout, extra=logs.event("compute_started", guest=names))
        return loaded

    def _end_group(self) -> None:
        """Close the current group, and dismiss the guest that has ended it, if one has."""
        if self._group is None or self._layout is None:
            return
        heartbeats = self._group.heartbeats
        if heartbeats.reason is not None:
            self._partners.dismiss_at_fault(self._layout, self._group, GroupBrokenError(heartbeats.reason))
        self._group.close()
        self._group = None

    def _wait_for_layout(self, report: Callable[[str | None], None], deadline_s: float) -> StageLayout:
        partners = self._partners
        tried_machines = None
        reported_reason = None
        measured_at_s = time.monotonic()
        while True:
            partners.dismiss_departed(partners.machines.values())
            if time.monotonic() - measured_at_s > REMEASURING_INTERVAL_S:
                measured_at_s = time.monotonic()
                for machine in list(partners.machines.values()):
                    partners.dismiss(
                        machine, StandbyError("the model does not fit yet, so its memory is measured again")
                    )
            self._measure(partners.list_due(is_split=False))
            if partners.machines != tried_machines:
                if layout := self._choose():
                    return layout
                tried_machines = dict(partners.machines)
                for machine in tried_machines.values():
                    note = (
                        f"{machine.name} can give {machine.usable_bytes / GIB:.1f} GiB, and waits for further machines"
                    )
                    partners.report(machine, state="standby", note=note)
            if (reason := self._explain_shortage()) != reported_reason:
                logger.warning("%s; new requests get 503", reason, extra=logs.event("compute_waiting"))
                report(reason)
                reported_reason = reason
            self._check_draining()
            if time.monotonic() > deadline_s:
                raise GroupBrokenError(reason)
            time.sleep(POLL_INTERVAL_S)

    def _explain_shortage(self) -> str:
        machines = self._partners.machines
        missing = [one for one in self._layout.guests if one.key not in machines] if self._layout else []
        wanted = f"{list_names(missing)} or another machine" if missing else "a further machine"
        reason = f"the connected machines cannot hold it, so it waits for {wanted} to run `dspark join --compute`"
        return f"{reason}, or for more free memory on {list_names(machines.values())}" if machines else reason

    def _check_draining(self) -> None:
        if self._is_draining:
            raise GroupBrokenError(STOPPED)

    def _measure(self, guests: list[GuestState]) -> bool:
        """Measure the guests, and return whether any of them could connect."""
        return self._partners.measure_all(guests, lambda partner: (partner.measure_link(), self._host_speed))

    def _choose(self) -> StageLayout | None:
        layout = self._planner.choose(list(self._partners.machines.values()))
        assert layout is None or isinstance(layout, StageLayout)
        return layout

    def _settle(self, layout: StageLayout) -> None:
        """Publish what the layout's guests compute, and let all others wait."""
        partners = self._partners
        partners.report_computing(layout, ", since the model fits no single machine")
        for machine in list(partners.machines.values()):
            if machine not in layout.guests:
                partners.put_on_standby(machine, layout, self._planner)

    # Taking further guests.

    def _admit_newcomers(self, spark: Spark, has_ended: threading.Event) -> None:
        """Measure each guest that comes while the server runs, and divide the layers anew if that pays."""
        while not has_ended.wait(POLL_INTERVAL_S):
            with self._lock:
                group = self._group
                if has_ended.is_set() or group is None or not self._prepare_better_layout(group):
                    continue
            deadline_s = time.monotonic() + (0 if self._planner.is_forced else IDLE_WAIT_S)
            while spark.engine.is_busy and time.monotonic() < deadline_s and self._group is group:
                time.sleep(POLL_INTERVAL_S)
            if self._group is group:  # otherwise a loss has brought the newcomers in already
                reloading = spark.engine.replace_target(lambda: self._load_again(spark))
                while not (reloading.done() or has_ended.wait(POLL_INTERVAL_S)):
                    pass

    def _prepare_better_layout(self, group: RankGroup) -> bool:
        """Return whether newcomers allow a better layout, once its guests have their files. The group goes on."""
        partners = self._partners
        current = self._layout
        if current is None or group.heartbeats.reason or not self._measure(partners.list_due(is_split=True)):
            return False
        self._measure(partners.list_on_standby())
        layout = self._choose()
        if layout is not None and self._planner.is_better(layout, current):
            with suppress(UserError, GroupBrokenError, OSError):
                partners.fetch(layout, lambda note: group.check(), current)
                return True
        if group.heartbeats.reason is None:  # after a loss, the newcomers may be needed
            self._settle(current)
        return False


def _fit_planner(split: FixedSplit, verifier: Verifier) -> LayoutPlanner:
    obstacles = Obstacles(ranks="the memory was planned for pipeline stages", stages=None)
    return planning.make_planner(verifier, split, obstacles, is_forced=split.planner.is_forced)
