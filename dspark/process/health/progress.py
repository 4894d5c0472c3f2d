"""Distinguishes a hang from slow work.

A *stall* is the time since the last progress. Two kinds of time are not the watched thread's fault, and count less:

- If the watchdog itself did not run, as in a laptop's sleep or after Ctrl-Z, the gap counts as at most `MAX_TICK_S`.
- If the thread gets only a fraction of a core, only that fraction of the time counts, but at least a tenth.

A stall is a hang once it exceeds a limit. For a server's engine thread, the limit is the largest of these times:

- the *progress deadline* (--progress-deadline-s), which is at least 3 s, or 0 to turn the check off;
- ten times the expected duration of the current forward pass;
- twice the thread's timeout for another process: a drafter, the other ranks, or a llama.cpp RPC server (ten minutes);
- 50 s, during the benchmark that decides whether to share work with a machine that has joined.
"""

import math
import os
from contextlib import suppress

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
