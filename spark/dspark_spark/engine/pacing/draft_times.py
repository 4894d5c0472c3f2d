"""Estimates how long the engine waits for a round of draft tokens, as a function of their number (the *depth*).

A block drafter makes all drafts in one pass, so it takes about the same time for any depth. A draft model takes one
pass for each draft. A straight line describes both. It is fitted with medians (Theil-Sen), to ignore stalled rounds.
"""

from collections import deque
from itertools import combinations
from statistics import median
from typing import NamedTuple

RECENT_SAMPLES = 5
"""The number of latest measurements that decide the line's intercept."""
SLOPE_SAMPLES = 16
"""The number of latest measurements that decide the line's slope."""
MIN_SLOPE_PAIRS = 4
"""The number of pairs with different depths that a new slope needs. With fewer, the old slope stays."""


class DraftLine(NamedTuple):
    """The drafting time as a linear function of the depth. Until it has been measured, drafting counts as free."""

    base_s: float = 0.0
    per_draft_s: float = 0.0
    median_s: float = 0.0
    """The median of the recent rounds, whatever their depth."""
    has_slope: bool = False
    """Whether rounds of different depths have been timed, so that a `per_draft_s` of 0 is a measurement."""

    def seconds(self, depth: float) -> float:
        return self.base_s + self.per_draft_s * depth

    def marginal_seconds(self, depth: float) -> float:
        """Return the time without the intercept, such as a network round trip. Without a measured slope, return all."""
        return self.per_draft_s * depth if self.has_slope else self.seconds(depth)


class DraftTimes:
    """The latest measurements. The line is fitted on demand, which is less often than once a round."""

    def __init__(self) -> None:
        self._samples: deque[tuple[int, float]] = deque(maxlen=SLOPE_SAMPLES)
        """The depth and the seconds of each recent round."""
        self._line = DraftLine()
        self._is_fitted = True

    def observe(self, depth: int, seconds: float) -> None:
        """Record a round's wait. `depth` is the most drafts that any request got, however many it asked for."""
        self._samples.append((depth, seconds))
        self._is_fitted = False

    def line(self) -> DraftLine:
        if not self._is_fitted:
            self._line = self._fit()
            self._is_fitted = True
        return self._line

    def _fit(self) -> DraftLine:
        slopes = [
            (seconds - other_seconds) / (depth - other_depth)
            for (depth, seconds), (other_depth, other_seconds) in combinations(self._samples, 2)
            if depth != other_depth
        ]
        per_draft_s = max(0.0, median(slopes)) if len(slopes) >= MIN_SLOPE_PAIRS else self._line.per_draft_s
        recent = list(self._samples)[-RECENT_SAMPLES:]
        # A slope that was measured while the drafter was slower would make the intercept negative.
        per_draft_s = min(per_draft_s, median([seconds / max(1, depth) for depth, seconds in recent]))
        base_s = max(0.0, median([seconds - per_draft_s * depth for depth, seconds in recent]))
        has_slope = self._line.has_slope or len(slopes) >= MIN_SLOPE_PAIRS
        return DraftLine(base_s, per_draft_s, median([seconds for _, seconds in recent]), has_slope)
