"""Passes the rank groups that `supervisor` forms with guests to the thread that loads the target.

The loading thread is the main thread until there is an engine, and then the engine thread. It runs the `SplitServer`,
which reloads the target for each new group, and gets that group from a `PartSource`. `PairedParts` is such a source.
A *layout* says how a group splits the target: as tensor-parallel ranks or as pipeline stages.
"""

import logging
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import TYPE_CHECKING

from msgspec import Struct, field

from dspark.app.pairing.compute.engine_access import EngineAccess
from dspark.app.pairing.compute.layouts import Layout, StageLayout
from dspark.app.pairing.compute.roster import GuestRoster
from dspark.app.serving.split_server import RETRY_INTERVAL_S, PartSource, SplitServer, TargetPlacement
from dspark.errors import GroupBrokenError
from dspark.models.config import ModelConfigError
from dspark.parallel.group import RankGroup
from dspark.process.output import logs
from dspark.startup.cache_limits import CacheLimits
from dspark_spark.stages.pipeline import Pipeline

if TYPE_CHECKING:
    from dspark_spark.build import LoadedVerifier
    from dspark_spark.engine.cache.hand_over import HandOverLimits

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.2


class GroupDelivery(Struct):
    """A new group and its layout, for the loading thread. Without a `layout`, the current group only has to end."""

    layout: Layout | None
    group: RankGroup | None
    limits: CacheLimits
    failure: Future[str | None] = field(default_factory=Future)
    """Resolves to the reason why the load has failed, or to None once it has succeeded."""
    replacement: Future[None] | None = None
    """The queued request that the engine reload its target. It is cancelled once any load has taken this delivery."""
    _abort_reason: str | None = None
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def abandon(self, reason: str, rank_at_fault: int | None = None) -> None:
        """Make the load fail as soon as it can, unless it has ended. Any thread may call this."""
        with self._lock:
            if self.group is not None and not self.failure.done():
                self._abort_reason = reason
                self.group.heartbeats.end(reason, rank_at_fault)

    def confirm(self) -> None:
        """Report a successful load. After `abandon`, raise GroupBrokenError, so the engine keeps its prefix cache."""
        with self._lock:
            self.report(self._abort_reason)
        if self._abort_reason is not None:
            raise GroupBrokenError(self._abort_reason)

    def report(self, failure: str | None) -> None:
        """Publish why the load has failed, or None for success. Only the first report counts."""
        if not self.failure.done():
            self.failure.set_result(failure)


class PairedParts(PartSource):
    """Supplies a `SplitServer` with groups of guests. `unsplit_limits` is None if the target cannot run unsplit."""

    def __init__(self, roster: GuestRoster, unsplit_limits: CacheLimits | None, load_deadline_s: float) -> None:
        self.can_serve_alone = unsplit_limits is not None
        self.max_wait_s = load_deadline_s
        self._roster = roster
        self.access: EngineAccess | None = None
        """Access to the running engine, or None while there is no engine."""
        self.shortage: str | None = None
        """Why no group can be formed, or None."""
        self.progress = "its machines are being measured"
        """What clients are told while no target is loaded and there is no `shortage`."""
        self.load_count = 0
        """The number of loads that have begun, including reloads of the unsplit target after a lost guest."""
        self.settled_load_count: int | None = None
        """The `load_count` at which the supervisor found no change of layout pending, or None while one may be."""
        self._unsplit_limits = unsplit_limits
        self._delivery: GroupDelivery | None = None
        self._delivery_condition = threading.Condition()

    def deliver(self, delivery: GroupDelivery, server: SplitServer, hand_over: HandOverLimits | None) -> None:
        """Ask the loading thread to load the target in the delivery's layout, and to take over its group."""
        with self._delivery_condition:
            self._delivery = delivery
            delivery.replacement = server.replace_target(hand_over)
            self._delivery_condition.notify()

    @contextmanager
    def form_group(self, server: SplitServer) -> Iterator[TargetPlacement]:
        """Yield where the next target is to be loaded, and close that group when the block ends."""
        delivery = self._await_delivery(server)
        self.load_count += 1
        layout = delivery.layout
        group = delivery.group
        if self.access is not None:
            self.access.begin_log(layout)
        try:
            if group is not None and isinstance(layout, StageLayout):
                yield TargetPlacement(Pipeline(group), layout.layers, delivery.limits, delivery.confirm)
            else:
                yield TargetPlacement(group, (), delivery.limits, delivery.confirm)
        except Exception as error:
            is_loading = not delivery.failure.done()
            delivery.report(str(error) or type(error).__name__)
            # after any error, fall back to the unsplit target
            if is_loading and group is not None and self.can_serve_alone:
                raise GroupBrokenError(str(error)) from None
            raise
        finally:
            if group is not None:
                group.close()

    def _await_delivery(self, server: SplitServer) -> GroupDelivery:
        """Return the next delivery. If none is pending, fall back to the unsplit target if that fits, or else wait."""
        while True:
            with self._delivery_condition:
                if self._delivery is None and self._unsplit_limits is not None:
                    return GroupDelivery(layout=None, group=None, limits=self._unsplit_limits)
                if self._delivery is None:
                    server.report_wait(self.shortage or self.progress, refuses_requests=self.shortage is not None)
                    self._delivery_condition.wait(POLL_INTERVAL_S)
                    continue
                delivery = self._delivery
                self._delivery = None
            if delivery.replacement is not None:
                delivery.replacement.cancel()
            if delivery.layout is None and not self.can_serve_alone:
                delivery.report(None)
                continue
            if not self.can_serve_alone:
                server.report_loading(f"it is being loaded as {delivery.layout}")
            return delivery

    @contextmanager
    def watch(self, server: SplitServer, spark: LoadedVerifier) -> Iterator[None]:
        """Connect the supervisor to the running engine of the verifier `spark` during the block."""
        self._roster.publish_in(spark.group_facts)
        # Requests that are too long for the KV cache wait as long as a change of layout may still enlarge it.
        overlong_requests = spark.engine.core.overlong
        overlong_requests.max_wait_s = self.max_wait_s
        overlong_requests.expects_other_target = lambda: (
            self.settled_load_count != self.load_count and not server.is_draining
        )
        self.access = EngineAccess(spark)
        try:
            yield
        finally:
            overlong_requests.expects_other_target = lambda: False
            self.access.close()
            self.access = None

    def explain_failure(self, error: Exception) -> str | None:
        return str(error) if isinstance(error, GroupBrokenError) and not self.can_serve_alone else None

    def report_retry(self, reason: str) -> None:
        logger.error("%s; the model is loaded again as soon as it can be", reason, extra=logs.event("compute_lost"))

    def find_retry_pause_s(self, error: Exception) -> float | None:
        if isinstance(error, ModelConfigError):
            return None
        return 0.0 if isinstance(error, GroupBrokenError) else RETRY_INTERVAL_S
