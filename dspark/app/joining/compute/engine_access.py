"""Lets the supervisor's thread time and replace the target of a running engine."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import TypeVar

from dspark.app.joining.compute import probes
from dspark.app.joining.compute.layouts import Layout, RankLayout
from dspark.app.joining.compute.partners import STOPPED
from dspark.app.joining.compute.pass_log import PassLog
from dspark.errors import GroupBrokenError, UserError
from dspark.models.segments import Target
from dspark.parallel.group import RankGroup
from dspark_spark.build import Spark
from dspark_spark.engine.target_tasks import DistributedTarget
from dspark_spark.ranks.group_target import GroupTarget
from dspark_spark.stages.pipeline import Pipeline
from dspark_spark.stages.pipeline_target import PipelineTarget

_POLL_INTERVAL_S = 0.2

Result = TypeVar("Result")


def load_target(spark: Spark, layout: Layout | None = None, group: RankGroup | None = None) -> Target:
    """Load a running verifier's target again, in the engine's thread: whole, or in `layout` on its `group`."""
    if choice := spark.engine.core.rounds.choice:
        choice.change_target()  # another drafter may be the best one for passes of another length
    if layout is None or group is None or isinstance(layout, RankLayout):
        return spark.load_target(group)
    return spark.load_target(Pipeline(group), layers=layout.layers)


class EngineAccess:
    """The engine of `spark`, as another thread sees it. Waiting for a result raises UserError once `stop` is set."""

    def __init__(self, spark: Spark, stop: threading.Event) -> None:
        self.whole_log = PassLog()
        """The passes of the whole target."""
        self._spark = spark
        self._runner = spark.engine
        self._stop = stop
        self._record_in(self.whole_log)

    @property
    def is_busy(self) -> bool:
        return self._runner.is_busy

    def wait_until_idle(self, timeout_s: float) -> None:
        deadline_s = time.monotonic() + timeout_s
        while self.is_busy and time.monotonic() < deadline_s and not self._stop.is_set():
            time.sleep(_POLL_INTERVAL_S)

    def call(self, function: Callable[[Target], Result]) -> Result:
        """Run `function` between two steps, so that it has the cores to itself."""

        def run(target: Target) -> Result:
            try:
                return function(target)
            finally:
                self._log.record_pause()

        return self._await(self._runner.call_with_target(run, probes.EXPECTED_DURATION_S))

    def time_passes(self, decode_tokens: int, threads: int) -> probes.PassTimes:
        return self.call(lambda target: probes.time_passes(target, decode_tokens, threads))

    def time_decode_passes(self, token_counts: Sequence[int]) -> list[tuple[int, float]]:
        return self.call(lambda target: probes.time_decode_passes(target, token_counts))

    def measure_imbalance(self, decode_tokens: int) -> float | None:
        """Return the computing time of the second rank over the host's, or None if that cannot be measured."""
        return self.call(
            lambda target: probes.measure_imbalance(target, decode_tokens) if isinstance(target, GroupTarget) else None
        )

    def measure_stage_speeds(self) -> list[float] | None:
        """Return each other pipeline stage's speed in prefill over the host's, or None if that cannot be measured."""
        return self.call(
            lambda target: probes.measure_stage_speeds(target) if isinstance(target, PipelineTarget) else None
        )

    def split_target(self, layout: Layout, group: RankGroup, previous: RankGroup | None) -> PassLog:
        """Load the target on `group`, and return the log of its passes. This ends the `previous` group first."""

        def extrapolate_s() -> float | None:
            target = self._runner.core.model
            if isinstance(layout, RankLayout) or not isinstance(target, PipelineTarget):
                return None
            return target.stages[-1].layer_s * layout.layers[-1].stop

        log = PassLog(extrapolate_s=extrapolate_s)

        def load_split() -> Target:
            if previous is not None:  # its guests must free their memory
                previous.close()
            self._record_in(log)
            return load_target(self._spark, layout, group)

        def load_whole() -> Target:
            self._record_in(self.whole_log)
            return load_target(self._spark)

        self._runner.fallback = load_whole
        self._await(self._runner.replace_target(load_split))
        return log

    def gather_exchange_times(self) -> list[float] | None:
        """Return the seconds that each of two ranks has spent in exchanges, or None if the target has no such ranks."""
        return self.call(lambda target: target.gather_exchange_times() if isinstance(target, GroupTarget) else None)

    def drop_lost_target(self) -> None:
        """Make the engine notice a group that has ended. Otherwise the next guest's measurement would get its error."""
        with suppress(GroupBrokenError):
            self.call(lambda target: target.check() if isinstance(target, DistributedTarget) else None)

    def _record_in(self, log: PassLog) -> None:
        log.record_pause()
        self._log = log
        self._runner.on_pass = log.record_pass

    def _await(self, future: Future[Result]) -> Result:
        while not wait([future], _POLL_INTERVAL_S).done:
            if self._stop.is_set():
                raise UserError(STOPPED)
        return future.result()
