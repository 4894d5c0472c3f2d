"""How long a round waits for its drafts, by their depth.

A block drafter takes about the same time for any depth, and a draft model one pass for each draft. Both are a line,
fitted by medians, since any round may have been held up by something else.
"""

from __future__ import annotations

from collections import deque
from itertools import combinations
from statistics import median
from typing import NamedTuple

RECENT = 5
"""Measurements that count for the height of the line."""
FOR_SLOPE, FEWEST_SLOPES = 16, 4
"""Measurements that count for its slope, and the fewest pairs of different depths that give one."""


class DraftLine(NamedTuple):
    """each_s: what one more draft adds. usual_s: of recent rounds. Drafting costs nothing as long as nobody knows."""

    base_s: float = 0.0
    each_s: float = 0.0
    usual_s: float = 0.0

    def seconds(self, depth: float) -> float:
        return self.base_s + self.each_s * depth


class DraftTimes:
    """The last measurements. They are fitted when somebody asks, which is less often than once a round."""

    def __init__(self) -> None:
        self._seen: deque[tuple[int, float]] = deque(maxlen=FOR_SLOPE)
        self._line = DraftLine()
        self._fitted = True

    def observe(self, depth: int, seconds: float) -> None:
        """depth: of the round's deepest chain, as it was drafted and not as it was asked for."""
        self._seen.append((depth, seconds))
        self._fitted = False

    def line(self) -> DraftLine:
        if not self._fitted:
            slopes = [(s - t) / (m - n) for (m, s), (n, t) in combinations(self._seen, 2) if m != n]
            each_s = max(0.0, median(slopes)) if len(slopes) >= FEWEST_SLOPES else self._line.each_s
            recent = list(self._seen)[-RECENT:]
            # A slope from slower times would leave less than nothing for the rest.
            each_s = min(each_s, median([s / max(1, n) for n, s in recent]))
            base_s = max(0.0, median([s - each_s * n for n, s in recent]))
            self._line = DraftLine(base_s, each_s, median([s for _, s in recent]))
            self._fitted = True
        return self._line
