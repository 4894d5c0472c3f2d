"""Lets the supervisor's thread time and replace the target of a running engine."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import TypeVar

from dspark.app.joining.compute import probes
from dspark.app.joining.compute.live_gain import LiveGain
from dspark.errors import GroupBrokenError, UserError
from dspark.models.segments import Target
from dspark.parallel.group import RankGroup
from dspark_spark.build import Spark
from dspark_spark.ranks.group_target import GroupTarget

STOPPED = "the server has stopped"
_POLL_INTERVAL_S = 0.2

Result = TypeVar("Result")


class EngineAccess:
    """The engine of `spark`, as another thread sees it. Waiting for a result raises UserError once `stop` is set."""

    def __init__(self, spark: Spark, stop: threading.Event) -> None:
        self._spark = spark
        self._runner = spark.engine
        self._stop = stop
        self._live_gain = LiveGain()
        self._runner.on_delivered.append(self._notice_pause)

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
                self._live_gain.record_pause()

        return self._await(self._runner.call_with_target(run))

    def time_passes(self, decode_tokens: int, threads: int, group: RankGroup | None = None) -> probes.PassTimes:
        """Time the target's passes. Give the `group` if the target is split."""
        traffic = group.traffic if group else None
        return self.call(lambda target: probes.time_passes(target, decode_tokens, threads, traffic))

    def measure_imbalance(self, decode_tokens: int) -> float | None:
        """Return the guest's computing time over the host's, or None if that cannot be measured."""
        return self.call(
            lambda target: probes.measure_imbalance(target, decode_tokens) if isinstance(target, GroupTarget) else None
        )

    def split_target(self, group: RankGroup) -> LiveGain:
        """Load the target on `group`, and return the record of its steps."""
        live_gain = LiveGain()

        def load() -> Target:
            target = self._load_target(group)
            assert isinstance(target, GroupTarget)
            target.on_pass = live_gain.record_pass
            self._live_gain = live_gain
            return target

        self._runner.fallback = lambda: self._load_target(None)
        self._await(self._runner.replace_target(load))
        return live_gain

    def gather_exchange_times(self) -> list[float] | None:
        """Return the seconds that each rank has spent in exchanges, or None if the target is not split."""
        return self.call(lambda target: target.gather_exchange_times() if isinstance(target, GroupTarget) else None)

    def drop_lost_target(self) -> None:
        """Make the engine notice a group that has ended. Otherwise the next guest's measurement would get its error."""
        with suppress(GroupBrokenError):
            self.call(lambda target: target.check() if isinstance(target, GroupTarget) else None)

    def _load_target(self, group: RankGroup | None) -> Target:
        if choice := self._runner.core.rounds.choice:
            choice.change_target()  # another drafter may be the best one for passes of another length
        return self._spark.load_target(group)

    def _notice_pause(self) -> None:
        if not self.is_busy:
            self._live_gain.record_pause()

    def _await(self, future: Future[Result]) -> Result:
        while not wait([future], _POLL_INTERVAL_S).done:
            if self._stop.is_set():
                raise UserError(STOPPED)
        return future.result()
