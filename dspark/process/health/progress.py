"""Distinguishes a hang from slow work, and provides a watchdog for a thread.

A *stall* is the time since the last progress. Two kinds of time are not the watched thread's fault, and count less:

- If the watchdog itself did not run, as in a laptop's sleep or after Ctrl-Z, the gap counts as at most `MAX_TICK_S`.
- If the thread gets only a fraction of a core, only that fraction of the time counts, but at least a tenth.

A stall is a hang once it exceeds a limit. For a server's engine thread, the limit is the largest of these times:

- the *progress deadline* (--progress-deadline-s), which is at least 3 s, or 0 to turn the check off;
- ten times the expected duration of the current forward pass;
- twice the thread's timeout for another process: a drafter, the other ranks, or a llama.cpp RPC server (ten minutes);
- 50 s, during the benchmark that decides whether to share work with a machine that has joined.
"""

import logging
import math
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import TracebackType

from dspark import system
from dspark.errors import HungError

logger = logging.getLogger(__name__)

DEADLINE_VARIABLE = "DSPARK_PROGRESS_DEADLINE_S"
"""The environment variable behind --progress-deadline-s."""
DEFAULT_DEADLINE_S = 60.0
MIN_DEADLINE_S = 3.0
TICK_S = 1.0
"""The interval at which a stall is sampled, and at which a child sends its heartbeat."""
MAX_TICK_S = 2 * TICK_S
BLOCKED_CPU_SHARE = 0.002
"""The share of a core below which a thread counts as blocked, and not as starved of CPU time."""
MIN_COUNTED_SHARE = 0.1
"""The minimum share of a stall that counts. Except on Linux, a hung thread that polls looks like a starved thread."""
EXPECTED_TIME_FACTOR = 10
"""A piece of work is hung after this multiple of its expected duration."""
PEER_WAIT_FACTOR = 2
"""A wait for another process is hung after this multiple of its own timeout, so that the timeout fires first."""

_chosen_deadline_s: float | None = None


def read_deadline_s() -> float:
    """Return the shortest stall that can count as a hang. It is infinite if the user has turned that check off."""
    deadline_s = DEFAULT_DEADLINE_S
    with suppress(KeyError, ValueError):  # the option's parser reports a value that is no number
        deadline_s = float(os.environ[DEADLINE_VARIABLE])
    if _chosen_deadline_s is not None:
        deadline_s = _chosen_deadline_s
    return max(deadline_s, MIN_DEADLINE_S) if deadline_s > 0 else math.inf


def set_deadline(deadline_s: float) -> None:
    """Set the progress deadline of this process. With 0 nothing counts as hung.

    The environment stays as it is, because in a child its variable would override a model's section of --config.
    """
    global _chosen_deadline_s
    _chosen_deadline_s = deadline_s


def make_child_environment() -> dict[str, str]:
    """Return the environment for a child that has no --progress-deadline-s, so that it inherits the deadline."""
    return os.environ | {DEADLINE_VARIABLE: f"{read_deadline_s():g}"}


class StallTimer:
    """The time since the last progress, computed from samples. It reads no clock itself."""

    def __init__(self, now_s: float) -> None:
        self.duration_s = 0.0
        self._sampled_at_s = now_s
        self._progress: object = None
        self._cpu_s = 0.0

    def sample(self, now_s: float, progress: object, cpu_s: float = 0.0, is_asleep: bool = False) -> None:
        """Take a sample. `progress` is any value that changes with progress, and `cpu_s` is the CPU time so far.

        A thread that `is_asleep` wants no core, so it is not starved, however little CPU time it gets.
        """
        elapsed_s = now_s - self._sampled_at_s
        if progress != self._progress:
            self.duration_s = 0.0
        elif elapsed_s > 0:
            cpu_share = (cpu_s - self._cpu_s) / elapsed_s
            is_blocked = is_asleep or cpu_share < BLOCKED_CPU_SHARE
            counted_share = 1.0 if is_blocked else min(max(cpu_share, MIN_COUNTED_SHARE), 1.0)
            self.duration_s += counted_share * min(elapsed_s, MAX_TICK_S)
        self._sampled_at_s = now_s
        self._progress = progress
        self._cpu_s = cpu_s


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
        self._stall = StallTimer(time.monotonic())

    @property
    def max_counted_s(self) -> float:
        """An upper bound on the current piece of work's duration, without any time in which the machine slept."""
        return self._stall.duration_s + MAX_TICK_S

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
        stall = self._stall = StallTimer(time.monotonic())
        while not block_ended.wait(TICK_S):
            limit_s = max(
                deadline_s, EXPECTED_TIME_FACTOR * self.expected_s, PEER_WAIT_FACTOR * self._read_peer_wait_s()
            )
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
