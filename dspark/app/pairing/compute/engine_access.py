"""Lets the thread that splits the target across paired machines (`supervisor`) time passes in a running engine.

Only the engine thread may call the target, so each measurement is queued there and runs between two engine steps. A
*layout* is a split into ranks or pipeline stages.
"""

from collections.abc import Callable
from concurrent.futures import wait
from contextlib import suppress

from dspark.app.pairing.compute import probes
from dspark.app.pairing.compute.layouts import Layout, StageLayout
from dspark.app.pairing.compute.negotiations import STOPPED
from dspark.app.pairing.compute.pass_log import PassLog
from dspark.errors import GroupBrokenError, UserError
from dspark.models.segments import Target
from dspark_spark.build import LoadedVerifier
from dspark_spark.engine.target_tasks import DistributedTarget
from dspark_spark.ranks.group_target import GroupTarget
from dspark_spark.stages.pipeline_target import PipelineTarget

_POLL_INTERVAL_S = 0.2


class EngineAccess:
    """Runs probes in the engine thread of the verifier `spark`. Waiting for a result raises UserError after `close`."""

    def __init__(self, spark: LoadedVerifier) -> None:
        self.unsplit_log = PassLog()
        """The passes of the unsplit target."""
        self.log = self.unsplit_log
        """The passes of the current target."""
        self._runner = spark.engine
        self._is_closed = False
        self.begin_log(None)

    def close(self) -> None:
        self._is_closed = True

    @property
    def is_busy(self) -> bool:
        return self._runner.is_busy

    @property
    def is_stopping(self) -> bool:
        return self._runner.is_stopping

    def list_requests(self) -> list[str]:
        """Return the ids of running and waiting requests.

        Requests that are parked until the KV cache grows are left out, since they wait for the change of layout.
        """
        scheduler = self._runner.core.scheduler
        request_ids = [sequence.request.request_id for sequence in scheduler.list_requests()]
        return [request_id for request_id in request_ids if request_id not in scheduler.parked]

    def call[Result](self, function: Callable[[Target], Result]) -> Result:
        """Run `function` between two steps, so that it has the cores to itself."""

        def run(target: Target) -> Result:
            try:
                return function(target)
            finally:
                self.log.record_pause()

        future = self._runner.call_with_target(run, probes.EXPECTED_DURATION_S)
        while not wait([future], _POLL_INTERVAL_S).done:
            if self._is_closed:
                raise UserError(STOPPED)
        return future.result()

    def time_passes(self, decode_tokens: int, threads: int) -> probes.ProbedPassTimes:
        """Run `probes.time_passes` on the current target."""
        return self.call(lambda target: probes.time_passes(target, decode_tokens, threads))

    def begin_log(self, layout: Layout | None) -> None:
        """Begin to log the passes of a target that is about to be loaded in this layout, or unsplit."""

        def extrapolate_s() -> float | None:
            """Estimate the unsplit target's pass time: the host's time per layer, times the number of layers."""
            target = self._runner.core.model
            if not (isinstance(layout, StageLayout) and isinstance(target, PipelineTarget)):
                return None
            host_stage = target.stages[-1]
            return host_stage.layer_s * layout.layers[-1].stop

        self.log = PassLog(extrapolate_s=extrapolate_s) if layout else self.unsplit_log
        self.log.record_pause()
        self._runner.on_pass = self.log.record_pass

    def gather_exchange_times(self) -> list[float] | None:
        """Return the seconds that each tensor-parallel rank has spent communicating, or None in another layout."""
        return self.call(lambda target: target.gather_exchange_times() if isinstance(target, GroupTarget) else None)

    def drop_lost_target(self) -> None:
        """Make the engine notice that its rank group has ended, so that a later probe does not get that error."""
        with suppress(GroupBrokenError):
            self.call(lambda target: target.check() if isinstance(target, DistributedTarget) else None)
