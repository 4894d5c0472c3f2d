"""Watches a thread for a hang, as `progress` defines it."""

import logging
import math
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import TracebackType

from dspark import system
from dspark.errors import HungError
from dspark.process.health import progress

logger = logging.getLogger(__name__)


class Watchdog:
    """Watches a thread, which messages call `subject`. On a hang, it logs the thread's stack and calls `on_hang`.

    The thread increments `progress_count` after each piece of work. `read_peer_wait_s` returns the longest time for
    which it may wait for another process on purpose.
    """

    def __init__(
        self, subject: str, on_hang: Callable[[HungError], None], read_peer_wait_s: Callable[[], float] = lambda: 0.0
    ) -> None:
        self.progress_count = 0
        self.expected_s = 0.0
        """The time that the current piece of work should take."""
        self.is_hung = False
        """Whether the thread is hung now. This is False again once it has made progress."""
        self._subject = subject
        self._on_hang = on_hang
        self._read_peer_wait_s = read_peer_wait_s
        self._stall = progress.StallTimer(time.monotonic())

    @property
    def max_counted_s(self) -> float:
        """An upper bound on the current piece of work's duration, without any time in which the machine slept."""
        return self._stall.duration_s + progress.MAX_TICK_S

    @contextmanager
    def watching(self, deadline_s: float) -> Iterator[None]:
        """Watch the calling thread during the block. A stall of less than `deadline_s` is never a hang."""
        block_ended = threading.Event()
        if math.isfinite(deadline_s):
            arguments = (system.ThreadProbe(), deadline_s, block_ended)
            threading.Thread(target=self._watch, args=arguments, name="dspark-watchdog", daemon=True).start()
        try:
            yield
        finally:
            block_ended.set()

    @contextmanager
    def expecting(self, duration_s: float) -> Iterator[None]:
        """Treat the block as one piece of work of this duration. With infinity, it never counts as hung."""
        self.expected_s = duration_s
        try:
            yield
        finally:
            self.progress_count += 1  # before the limit shrinks, or the block's duration could count as a hang
            self.expected_s = 0.0

    def _watch(self, thread: system.ThreadProbe, deadline_s: float, block_ended: threading.Event) -> None:
        stall = self._stall = progress.StallTimer(time.monotonic())
        while not block_ended.wait(progress.TICK_S):
            work_limit_s = progress.EXPECTED_TIME_FACTOR * self.expected_s
            limit_s = max(deadline_s, work_limit_s, progress.PEER_WAIT_FACTOR * self._read_peer_wait_s())
            with suppress(OSError):  # the thread has just ended
                stall.sample(time.monotonic(), self.progress_count, thread.read_cpu_s(), thread.is_asleep())
            was_hung = self.is_hung
            self.is_hung = stall.duration_s > limit_s
            if self.is_hung and not was_hung:
                self._report_hang(thread.ident, limit_s)

    def _report_hang(self, thread_id: int, limit_s: float) -> None:
        reason = f"{self._subject} has made no progress for {limit_s:.0f} s"
        stack = HungError(reason).with_traceback(_capture_stack(thread_id))
        remedy = "if this machine is only very slow, raise --progress-deadline-s"
        logger.error("%s; %s. This is where it hangs:", reason, remedy, exc_info=stack)
        self._on_hang(HungError(reason))


def _capture_stack(thread_id: int) -> TracebackType | None:
    """Return another thread's stack as a traceback, which both formats of the log know how to show."""
    stack = None
    if innermost_frame := sys._current_frames().get(thread_id):
        for frame, line_number in traceback.walk_stack(innermost_frame):
            stack = TracebackType(stack, frame, frame.f_lasti, line_number)
    return stack
