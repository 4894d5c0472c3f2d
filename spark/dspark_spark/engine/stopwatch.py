"""Times the phases (*laps*) of each engine step, such as drafting and the forward pass, and keeps their totals.

The metrics and the depth planner use a step's laps. A benchmark reads the totals with `take`, which may be called from
any thread. All other methods belong to the engine thread.
"""

import threading


class LapStopwatch:
    """Adds up seconds by the name of their lap. It reads no clock, since `advance` tells it the time.

    To time a phase, set `lap` to its name. The time until the next `advance` is then added to that lap.
    """

    def __init__(self) -> None:
        self.lap: str | None = None
        self._now_s = 0.0
        self._laps: dict[str, float] = {}
        self._lock = threading.Lock()
        self._totals: dict[str, float] = {}
        self._step_count = 0

    def now_s(self) -> float:
        """The time of the last `advance`."""
        return self._now_s

    def advance(self, now_s: float) -> None:
        """Charge the time since the last `advance` to the running lap, and end that lap."""
        if self.lap is not None:
            self._laps[self.lap] = self._laps.get(self.lap, 0.0) + now_s - self._now_s
        self.lap = None
        self._now_s = now_s

    def split(self, name: str, part: str, seconds: float) -> float:
        """Move `seconds` from the lap `name` to the lap `part`. Return how many of them `name` did not have."""
        moved_s = min(seconds, self._laps[name])
        self._laps[part] = self._laps.get(part, 0.0) + moved_s
        self._laps[name] -= moved_s
        return seconds - moved_s

    def merge(self, name: str, *, min_s: float) -> None:
        """Move the time of all laps to the lap `name`, and give it at least `min_s`."""
        self._laps = dict.fromkeys(self._laps, 0.0) | {name: max(min_s, sum(self._laps.values()))}

    def end(self) -> dict[str, float]:
        """End the step, and return its laps."""
        with self._lock:
            for name, seconds in self._laps.items():
                self._totals[name] = self._totals.get(name, 0.0) + seconds
            self._step_count += 1
        laps = self._laps
        self._laps = {}
        return laps

    def abandon(self) -> None:
        """Forget the laps of a step that will not be completed."""
        self.lap = None
        self._laps = {}

    def take(self) -> tuple[int, dict[str, float]]:
        """Return the number of steps and their summed laps since the last call, and reset both."""
        with self._lock:
            result = (self._step_count, self._totals)
            self._step_count = 0
            self._totals = {}
        return result
