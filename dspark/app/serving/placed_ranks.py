"""Forms and restarts the rank group of a model that is split by `--tp`, `-pp` or `--nnodes`, as its rank 0.

This is the `PartSource` for ranks that the command line configures, as opposed to machines that join later.
`SplitServer` calls it, and `PartSource` documents the methods. The *engine* is the scheduler with its requests, which
may outlive a group. A *placeholder* server answers 503 while no model is loaded.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from dspark.app.serving import groups
from dspark.app.serving.placement import RankPlacement
from dspark.app.serving.split_server import PartSource, SplitServer, TargetPlacement
from dspark.app.serving.verifier_setup import VerifierRunner
from dspark.errors import GroupBrokenError, describe_error
from dspark.parallel.group import RankGroup
from dspark.parallel.heartbeats import STOPPED
from dspark.process.output import logs
from dspark_spark.stages.pipeline import Pipeline

if TYPE_CHECKING:
    from dspark_spark.build import LoadedVerifier

logger = logging.getLogger(__name__)


class PlacedRanks(PartSource):
    """The rank group that this process leads as rank 0. It restarts the group only if it launched all ranks."""

    what = "the group of ranks"
    survives_loss_limit = False

    def __init__(self, place: RankPlacement, verifier: VerifierRunner) -> None:
        model = verifier.model
        self.restarts = place.owns_group and place.options.restart_group
        # Replacing a target within its engine has not been shown to work on GPUs, where NCCL may hang in a collective.
        self.keeps_engine = self.restarts and model.child_options.device == "cpu"
        self._place = place
        self._verifier = verifier
        self._process = groups.verifier_process(place, model.child_options, model.pair.engine, verifier.options.link)
        self._group: RankGroup | None = None
        self._unreported_end_reason: str | None = None

    @contextmanager
    def form_group(self, server: SplitServer) -> Iterator[TargetPlacement]:
        def is_stuck() -> bool:
            """Return whether the process must exit if it is still inside a group that has ended."""
            # An engine that is kept continues with the next group, and its own watchdog handles a hang.
            return not self.restarts or (server.is_engine_alive and not self.keeps_engine)

        if self._unreported_end_reason is not None:
            self.report_retry(self._unreported_end_reason)
        if not self._place.owns_group:  # a supervisor may be restarting it, and clients must learn when to retry
            server.report_wait("its ranks are joining and loading the model")
        try:
            with self._process.joined(is_stuck, before_exit=server.end_stuck_requests) as group:
                self._group = group
                group.heartbeats.draining = server.is_draining
                yield TargetPlacement(Pipeline(group, self._place.local_size) if self._place.is_pipeline else group)
        finally:
            self._unreported_end_reason = self._group.heartbeats.reason if self._group else None
            self._group = None

    @contextmanager
    def watch(self, server: SplitServer, spark: LoadedVerifier) -> Iterator[None]:
        if self._group is not None and not self.keeps_engine:
            self._group.heartbeats.on_end(lambda reason: None if reason == STOPPED else server.fail(reason))
        yield

    def explain_failure(self, error: Exception) -> str:
        if self._group is None or (self.keeps_engine and isinstance(error, GroupBrokenError)):
            return str(error)
        heartbeats = self._group.heartbeats
        heartbeats.end(f"{heartbeats.name(0)} failed: {describe_error(error)}")
        heartbeats.close()  # waits for its thread, which may still be starting the placeholder
        return str(heartbeats.reason)

    def report_retry(self, reason: str) -> None:
        self._unreported_end_reason = None
        logger.error("%s; starting the group again", reason, extra=logs.event("group_restart"))

    def find_retry_pause_s(self, error: Exception) -> float | None:
        # A failure of the first start would recur, so only a group that has served is restarted.
        return 0.0 if isinstance(error, GroupBrokenError) and self._verifier.has_served else None

    def drain(self) -> None:
        if (group := self._group) is not None:
            group.heartbeats.draining = True
