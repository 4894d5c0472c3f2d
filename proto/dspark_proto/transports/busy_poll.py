"""Decides whether a wait for a frame begins by spinning (busy-polling) before it sleeps.

A thread that sleeps is woken late, and resumes with cold caches. If the other end answers within microseconds, that is
a good part of a round of drafting. If it takes milliseconds, spinning wastes CPU time.

So waits are measured, as by Linux's haltpoll governor. A wait spins only after a *streak* of ``SHORT_WAITS_TO_SPIN``
waits that a spin would have covered. A single longer or empty wait ends the streak, so the short waits between the
frames of a reply do not add up across slow rounds. A poll that finds a frame already there does not count either way.
Waits for the rest of a frame have their own :class:`BusyPoll`, since they say nothing about the next frame.

- At most one spin per streak is wasted, which is at worst 50 us of CPU time per wait on average.
- Each poll of ``tcp`` and ``ucx`` releases the GIL, so the process's other threads go on.
- A timeout of 0 is a single poll, and a spin is part of the timeout.
- A machine with one core never spins, since the other end would need that core. A process that is pinned to one of
  several cores does spin.
- ZeroMQ does not spin, because its own threads would still sleep.
"""

import os
import time
from collections.abc import Callable
from typing import Final

SPIN_US: Final = 400
"""The longest spin, and the longest wait that counts as short.

A drafter that answers at once takes 150 to 350 us on loopback. A later answer gains little from a saved wake-up.
"""

SHORT_WAITS_TO_SPIN: Final = 8
"""The short waits in a row that enable spinning. One reply to a single STEP causes fewer."""

_IMMEDIATE_WAIT_S: Final = 5e-6
"""A wait that is no longer than this has not slept, because the frame was already there."""


class BusyPoll:
    """Tracks one kind of wait, in one thread. ``clock`` gives seconds, and a ``spin_us`` of 0 never spins."""

    def __init__(self, spin_us: int = SPIN_US, clock: Callable[[], float] = time.monotonic) -> None:
        self._max_spin_s = spin_us / 1e6 if (os.cpu_count() or 1) > 1 else 0.0
        self._clock = clock
        self._streak = 0

    @property
    def spin_s(self) -> float:
        """How long the next wait may spin, in seconds."""
        return self._max_spin_s if self._streak >= SHORT_WAITS_TO_SPIN else 0.0

    def ended(self, waited_s: float, found: bool) -> None:
        """Record that a wait took ``waited_s``, and whether it found something."""
        if not found or waited_s > self._max_spin_s:
            self._streak = 0
        elif waited_s > _IMMEDIATE_WAIT_S:
            self._streak += 1

    def wait[Found](self, poll: Callable[[float], Found], timeout_ms: float) -> Found:
        """Poll with ``poll(0)`` while the spin lasts, then call ``poll`` once with the remaining time.

        ``poll(ms)`` sleeps until something arrives or the time is up, and returns something falsy for nothing.
        """
        if timeout_ms <= 0 or not self._max_spin_s:
            return poll(timeout_ms)
        start_s = now_s = self._clock()
        spin_end_s = start_s + min(self.spin_s, timeout_ms / 1000)
        result = None
        while now_s < spin_end_s and not (result := poll(0)):
            now_s = self._clock()
        if not result:
            result = poll(max(0.0, timeout_ms - (now_s - start_s) * 1000))
        self.ended(self._clock() - start_s, bool(result))
        return result


NEVER_SPIN: Final = BusyPoll(0)
"""The policy of never spinning, for waits that are not part of a round, such as the wait for a connection."""
