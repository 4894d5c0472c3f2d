"""Decides when something that has failed is started again. It reads no clock, and starts nothing itself."""

import math

from msgspec import Struct


class RestartPolicy(Struct, frozen=True, kw_only=True):
    """How soon and how often a parent restarts a child."""

    delays_s: tuple[float, ...]
    """The delays after the first, the second and further failures. The last one repeats."""
    stable_after_s: float = math.inf
    """The uptime after which a failure counts as the first again."""
    window_s: float = math.inf
    """The age at which a failure is forgotten."""
    max_restarts: float = math.inf
    """The maximum number of restarts within `window_s`."""


QUICK_RESTARTS = RestartPolicy(delays_s=(0.5, 1, 2, 4, 8, 10), stable_after_s=30)
"""The policy for a child whose restart does not slow other processes, such as a local worker."""


class FailureHistory:
    """The recent failures of one child."""

    def __init__(self) -> None:
        self._times_s: list[float] = []

    def record(self, policy: RestartPolicy, now_s: float, uptime_s: float = 0.0) -> float | None:
        """Record a failure after `uptime_s`. Return the delay until the next start, or None if there is to be none."""
        if uptime_s > policy.stable_after_s:
            self.clear()
        self._times_s = [time_s for time_s in self._times_s if now_s - time_s <= policy.window_s]
        self._times_s.append(now_s)
        if len(self._times_s) > policy.max_restarts:
            return None
        if math.isinf(policy.max_restarts):  # older failures can change no decision
            del self._times_s[: -len(policy.delays_s)]
        return policy.delays_s[min(len(self._times_s), len(policy.delays_s)) - 1]

    def clear(self) -> None:
        self._times_s = []
