"""Replaces the target of a running engine, and runs other threads' work on the target, between two steps.

The target is reloaded when machines join or leave the group of ranks or pipeline stages that computes it. It is *lost*
when a rank fails, or does not answer within the *step deadline*. A planned reload can *hand over* the cached prefixes
to the new target.
"""

import logging
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Protocol, runtime_checkable

from dspark.errors import GroupBrokenError, describe_error
from dspark.models.segments import Target
from dspark.process.health.watchdog import Watchdog
from dspark.process.memory import garbage
from dspark.process.output import logs
from dspark_spark.engine.cache.hand_over import HandOverLimits
from dspark_spark.engine.engine import Engine

logger = logging.getLogger(__name__)

type TargetLoader = Callable[[], Target]
"""A function that loads a target. It runs in the engine's thread, after the previous target's memory was freed."""


@runtime_checkable
class DistributedTarget(Protocol):
    """A target on several processes, which can be lost even while it is idle."""

    def check(self) -> None:
        """Raise GroupBrokenError if it is lost."""

    @property
    def step_deadline_s(self) -> float:
        """The time after which it gives up the wait for another rank."""


@runtime_checkable
class WaitingTarget(Protocol):
    """A target that may wait long for other processes, and has its own timeouts for that."""

    def report_waits(self, on_wait: Callable[[], None]) -> None:
        """Call `on_wait` at least once within each step deadline of such a wait."""


@runtime_checkable
class SilenceTolerantTarget(Protocol):
    """A target that can keep waiting for an unresponsive machine in the middle of a pass."""

    def outlast_silence_while(self, is_idle: Callable[[], bool]) -> None:
        """Wait beyond the step deadline for such a machine, as long as `is_idle` returns True."""


class TargetTasks:
    """The tasks that wait for the engine's thread. Only `submit` may be called from other threads."""

    def __init__(self, core: Engine) -> None:
        self._core = core
        self._queue: deque[tuple[Callable[[], Any], Future[Any]]] = deque()
        self._lock = threading.Lock()
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._queue)

    def submit[Result](self, task: Callable[[], Result]) -> Future[Result]:
        """Queue a task. Its future fails with GroupBrokenError if the engine stops first."""
        future: Future[Result] = Future()
        with self._lock:
            self._queue.append((task, future))
        if self._is_closed:
            self.close()
        return future

    def run_next(self) -> None:
        """Run the oldest task. Raises GroupBrokenError if that leaves the engine without a working target."""
        task, future = self._queue.popleft()
        if not future.set_running_or_notify_cancel():
            return
        try:
            future.set_result(task())
        except Exception as error:
            # The future's owner may keep the error, and a traceback would keep the weights.
            error.__cause__ = None
            error.__context__ = None
            future.set_exception(error.with_traceback(None))
            if isinstance(error, GroupBrokenError) or not self._core.has_target:
                raise GroupBrokenError(str(error) or type(error).__name__) from None

    def close(self) -> None:
        """Fail the waiting tasks, and all later ones."""
        with self._lock:
            self._is_closed = True
            futures = [future for _, future in self._queue]
            self._queue.clear()
        for future in futures:
            if future.set_running_or_notify_cancel():
                future.set_exception(GroupBrokenError("the engine has stopped"))


def count_waits_as_progress(target: Target, watchdog: Watchdog) -> None:
    """Make the target's waits for a slow rank or stage count as progress, so that the watchdog reports no hang."""

    def count_progress() -> None:
        watchdog.progress_count += 1

    if isinstance(target, WaitingTarget):
        target.report_waits(count_progress)


def outlast_idle_silence(core: Engine) -> None:
    """Let the target wait for an unresponsive machine beyond the step deadline, for as long as no client waits.

    A machine may stop answering during idle work, such as a timing pass or an offload. Giving it up would lose all
    cached prefixes. The step deadline begins when a request arrives, or the engine is stopped.
    """
    if isinstance(core.model, SilenceTolerantTarget):
        core.model.outlast_silence_while(lambda: not (core.busy or core.has_arrivals()))


def swap_target(core: Engine, load: TargetLoader, hand_over: HandOverLimits | None = None) -> None:
    """Free the engine's target, and then load the next one, so that memory never has to hold both."""
    try:
        core.detach_target(hand_over)
    except Exception:
        if hand_over is None:
            raise
        # The old caches are half emptied, so requests could not go on with this target either.
        logger.exception("the hand-over of cached prefixes has failed, so they will be computed again")
        core.detach_target()
    garbage.collect_all()
    core.attach_target(load())
    outlast_idle_silence(core)
    if core.planner is not None:
        core.planner.profile()


def fall_back(core: Engine, load: TargetLoader, reason: str) -> None:
    """Replace a target that was lost for this `reason`. Raises GroupBrokenError if the next one does not load."""
    logger.warning("%s; loading the model again, while requests wait", reason, extra=logs.event("target_lost"))
    try:
        swap_target(core, load)
    except Exception as error:
        raise GroupBrokenError(f"{reason}, and the model did not load again: {describe_error(error)}") from error
