"""The harness's clock: real for peers over a network, virtual for peers in this process.

The peers' state machines never read a clock. They are given the time in nanoseconds.
"""

import time
from typing import Protocol

NS_PER_MS = 1_000_000


class Clock(Protocol):
    """A monotonic clock that can be waited on.

    ``stall_ns`` is the longest real time between two readings, which shows whether the harness was starved of CPU.
    """

    real: bool
    stall_ns: int

    def now_ns(self) -> int:
        """Return the time in nanoseconds, from an arbitrary start."""

    def pass_ms(self, ms: float) -> None:
        """Wait for ``ms`` milliseconds."""


class RealClock:
    """The monotonic clock. A waiting harness reads it every few milliseconds, so a longer gap means CPU starvation."""

    real = True

    def __init__(self) -> None:
        self.stall_ns = 0
        self._last_reading_ns = time.monotonic_ns()

    def now_ns(self) -> int:
        previous_ns = self._last_reading_ns
        self._last_reading_ns = time.monotonic_ns()
        self.stall_ns = max(self.stall_ns, self._last_reading_ns - previous_ns)
        return self._last_reading_ns

    def pass_ms(self, ms: float) -> None:
        time.sleep(ms / 1000)


class VirtualClock:
    """A simulated clock, which advances only in `pass_ms`, and without waiting."""

    real = False
    stall_ns = 0

    def __init__(self) -> None:
        self._now_ns = 0

    def now_ns(self) -> int:
        return self._now_ns

    def pass_ms(self, ms: float) -> None:
        self._now_ns += int(ms * NS_PER_MS)
