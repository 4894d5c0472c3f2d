"""A clock that stops while its process is suspended, so that peers do not time out because of the pause."""

import time

from dspark.process.health.progress import MAX_TICK_S


class AwakeClock:
    """A monotonic clock that counts at most `MAX_TICK_S` between two readings, so it must be read more often."""

    def __init__(self) -> None:
        self._read_at_s = time.monotonic()
        self._paused_s = 0.0

    def now_s(self) -> float:
        now_s = time.monotonic()
        self._paused_s += max(0.0, now_s - self._read_at_s - MAX_TICK_S)
        self._read_at_s = now_s
        return now_s - self._paused_s
