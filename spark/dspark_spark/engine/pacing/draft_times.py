"""How long a round waits for its drafts, by their depth.

A block drafter takes about the same time for any depth, and a draft model one pass for each draft. Both are a line,
fitted by medians, since any round may have been held up by something else.
"""

from __future__ import annotations

from collections import deque
from itertools import combinations
from statistics import median

RECENT = 5
"""Measurements that count for the height of the line."""
FOR_SLOPE, REFITTED_AFTER = 16, 4
"""Measurements that count for its slope, and how many come between two fits."""


class DraftTimes:
    """each_s: what one more draft adds. usual_s: of recent rounds. Drafting costs nothing as long as nobody knows."""

    def __init__(self) -> None:
        self.each_s = self.usual_s = self._base_s = 0.0
        self._seen: deque[tuple[int, float]] = deque(maxlen=FOR_SLOPE)
        self._count = 0

    def seconds(self, depth: float) -> float:
        return self._base_s + self.each_s * depth

    def observe(self, depth: int, seconds: float) -> None:
        """depth: of the round's deepest chain, as it was drafted and not as it was asked for."""
        self._seen.append((depth, seconds))
        self._count += 1
        if self._count % REFITTED_AFTER == 0:
            slopes = [(s - t) / (m - n) for (m, s), (n, t) in combinations(self._seen, 2) if m != n]
            if len(slopes) >= REFITTED_AFTER:
                self.each_s = max(0.0, median(slopes))
        recent = list(self._seen)[-RECENT:]
        self.usual_s = median(s for _, s in recent)
        # A slope from slower times would leave less than nothing for the rest.
        self.each_s = min(self.each_s, median(s / max(1, n) for n, s in recent))
        self._base_s = max(0.0, median(s - self.each_s * n for n, s in recent))
