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
        """Nanoseconds since some start."""

    def pass_ms(self, ms: float) -> None:
        """Let ``ms`` milliseconds go by."""


class RealClock:
    """The machine's monotonic clock. A harness that waits reads it every few milliseconds, unless it gets no CPU."""

    real = True

    def __init__(self) -> None:
        self.stall_ns = 0
        self._last_reading_ns = time.monotonic_ns()

    def now_ns(self) -> int:
        """Nanoseconds since some start."""
        previous_ns = self._last_reading_ns
        self._last_reading_ns = time.monotonic_ns()
        self.stall_ns = max(self.stall_ns, self._last_reading_ns - previous_ns)
        return self._last_reading_ns

    def pass_ms(self, ms: float) -> None:
        """Sleep."""
        time.sleep(ms / 1000)


class VirtualClock:
    """Time that stands still until somebody waits."""

    real = False
    stall_ns = 0

    def __init__(self) -> None:
        self._now_ns = 0

    def now_ns(self) -> int:
        """Nanoseconds since the clock was made."""
        return self._now_ns

    def pass_ms(self, ms: float) -> None:
        """Move on at once."""
        self._now_ns += int(ms * NS_PER_MS)
