"""How long a pass of the target takes on this machine, by its rows."""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from itertools import combinations, cycle

from dspark.models.segments import Segment, Target
from dspark.sampling.stopping_rules import StepCurve

PROFILED_ROWS, SWEEPS = 16, 3
"""Further rows are taken to cost what the last ones did, until steps say otherwise; sizes are timed this often."""
PROFILED_TEXT = (
    "When the ferry stopped running in March, the village had to decide how its children would get to school. One "
    "neighbour offered a boat, another wrote to the council, and a third worked out that a bridge would cost less than "
    "twelve years of repairs. Nobody agreed at first."
)
"""Tokens choose their experts: rows that repeat one token would share all of them, and look cheap."""
REDRAWN_AFTER = 8
"""Observations before a curve is made again: making one takes a percent of a small model's step."""
START_S = 0.3
"""After so much profiling a server starts, once each size has been timed. The other sweeps wait until it is idle."""
FIRST_CHECK, LONGEST_UNCHECKED = 128, 2048
"""Steps until one wide pass is timed again; twice as many each time that it was as slow as the profile says."""
WRONG_BELOW = 0.8
"""A pass that takes less than this share of its profiled time shows that the machine was busy then."""
TIME_WEIGHT, SHAPE_WEIGHT = 0.1, 0.02
"""Weight of a new measurement in the running means: of all times, and of one size relative to the others."""
PROFILE_WORTH, MOST_NEWS = 6, 0.02
"""A profiled size is a few noisy passes on an empty context, so its first steps weigh more: it counts as so many
steps. Each moves it by this share at most, since a size that looks too slow is not planned again."""


class StepTimes:
    """Seconds of a step by its rows: the shape is profiled once, what steps really take keeps it up to date.

    Without `even_passes`, each number of requests keeps its own corrections: a request's rows share more experts than
    those of different requests do, so four rows of four requests say little about four rows of one.

    A size that was profiled as too slow is never planned, and so never observed. Therefore wide passes are timed again
    now and then, in turn, and one that is much quicker has all sizes timed again. doubted: such a pass is due.
    """

    def __init__(self, most_rows: int, measure: Callable[[int], float], *, even_passes: bool = True) -> None:
        self._most_rows = most_rows
        self._measure = measure
        self._even_passes = even_passes
        points = _profile_points(min(most_rows, PROFILED_ROWS))
        # Sweep after sweep, not size after size: a moment in which the machine is busy then spoils no size for good.
        self._untimed = points * SWEEPS
        self._quickest = dict.fromkeys(points, math.inf)
        self._wide = cycle(sorted((n for n in points if n > 2), key=lambda n: abs(n - PROFILED_ROWS // 2)) or points)
        self.doubted = False
        self._unchecked = 0
        self._check_after = FIRST_CHECK
        spent_s = sum(self._time_next() for _ in points)
        while self._untimed and spent_s < START_S:
            spent_s += self._time_next()
        self._draw_profile()

    def refine(self) -> bool:
        """Time one more pass, if the profile lacks any."""
        if not self._untimed:
            return self.doubted and self._check()
        self._time_next()
        if not self._untimed:
            self.doubted = False
            self._draw_profile()
        return True

    def _check(self) -> bool:
        rows = next(self._wide)
        self.doubted = self._measure(rows) < WRONG_BELOW * self._quickest[rows]
        self._untimed = list(self._quickest) if self.doubted else []
        self._check_after = FIRST_CHECK if self.doubted else min(2 * self._check_after, LONGEST_UNCHECKED)
        return True

    def _time_next(self) -> float:
        rows = self._untimed.pop()  # the largest first: the cold pass must not make the target alone look slow
        seconds = self._measure(rows)
        self._quickest[rows] = min(seconds, self._quickest[rows])
        return seconds

    def _draw_profile(self) -> None:
        seconds = dict(self._quickest) if self._even_passes else _concave(self._quickest)
        most_rows = self._most_rows
        if most_rows > PROFILED_ROWS:
            half = PROFILED_ROWS // 2
            row_s = max(0.0, seconds[PROFILED_ROWS] - seconds[half]) / half
            seconds[most_rows] = seconds[PROFILED_ROWS] + row_s * (most_rows - PROFILED_ROWS)
        profile = StepCurve(seconds)
        self._loads: dict[int, _Corrected] = defaultdict(lambda: _Corrected(profile, most_rows))

    def curve(self, requests: int) -> StepCurve:
        """For a pass of so many requests."""
        return self._of(requests).curve

    def observe(self, requests: int, rows: int, seconds: float) -> None:
        """A step of so many requests and rows took `seconds`; larger steps than the profile's are left out."""
        if not 0 < rows <= self._most_rows or seconds <= 0:
            return
        self._unchecked += 1
        if self._unchecked >= self._check_after:
            self._unchecked = 0
            self.doubted = True
            del self._untimed[len(self._quickest) :]  # a server that was never idle finishes one sweep, not all
        self._of(requests).observe(rows, seconds)

    def _of(self, requests: int) -> _Corrected:
        return self._loads[0 if self._even_passes else requests]


class _Corrected:
    """A profile, and what steps have shown since.

    A long context makes steps of every size slower, and only a few sizes occur at a time: so an observation moves the
    whole curve at once, and the place of its own size on the curve slowly.
    """

    def __init__(self, profile: StepCurve, most_rows: int) -> None:
        self._profile = self._curve = profile
        self._scale = 0.0
        self._news = 0
        self._shape = dict.fromkeys(_profile_points(most_rows), 1.0)
        self._steps: Counter[int] = Counter()

    @property
    def curve(self) -> StepCurve:
        if self._news >= REDRAWN_AFTER:
            self._curve = StepCurve({n: self._profiled(n) * self._scale * share for n, share in self._shape.items()})
            self._news = 0
        return self._curve

    def observe(self, rows: int, seconds: float) -> None:
        place = self._shape.get(rows, 1.0)
        ratio = seconds / self._profiled(rows)
        self._news += 1 if self._scale else REDRAWN_AFTER
        self._scale = self._scale or ratio  # the profile ran on an empty context: its scale is a guess
        ratio = min(ratio, 2 * place * self._scale)  # a stall is no news about steps
        self._scale += TIME_WEIGHT * (ratio / place - self._scale)
        self._steps[rows] += 1
        weight = max(SHAPE_WEIGHT, 1 / (PROFILE_WORTH + self._steps[rows]))
        self._shape[rows] = place + min(weight * (ratio / self._scale - place), MOST_NEWS * place)

    def _profiled(self, rows: int) -> float:
        return float(self._profile.seconds(rows))


def _concave(seconds: Mapping[int, float]) -> dict[int, float]:
    """The lowest curve above these times on which no row costs more than the row before it.

    So it is with experts on average, while one text's rows share many of them or few by chance. A dip in the curve
    would draw drafts that do not pay, and the steep row behind it would stop those that do.
    """
    found = dict(seconds)
    for left, rows, right in combinations(sorted(seconds), 3):
        between = seconds[left] + (seconds[right] - seconds[left]) * (rows - left) / (right - left)
        found[rows] = max(found[rows], between)
    return found


def _profile_points(most_rows: int) -> list[int]:
    """1, 2, 3, 4, 6, 8, 12, 16, 24 .. and the largest."""
    points = {most_rows}
    base = 1
    while base <= most_rows:
        points |= {base, *([base + base // 2] if base + base // 2 <= most_rows else [])}
        base *= 2
    return sorted(points)


def forward_timer(model: Target, text: Sequence[int]) -> Callable[[int], float]:
    """Measures one forward pass over at most PROFILED_ROWS rows, in a cache of its own. text: `PROFILED_TEXT`, encoded.

    A size has the same tokens each time, so that its times can be compared. The next size has others, so that it does
    not find its experts in the processor's cache. Where a target `replays`, drafts also cost a pass over half the rows.
    """
    cache = model.new_cache(1, PROFILED_ROWS)
    vocab = model.description.vocab_size
    cold = set(range(1, PROFILED_ROWS + 1) if model.description.cold_sizes else ())

    def seconds(rows: int) -> float:
        if rows in cold:  # else its time would keep drafts from being planned until the server has been idle
            cold.remove(rows)
            seconds(rows)
        first = sum(_profile_points(rows)[:-1])
        segment = Segment(0, 0, [text[at % len(text)] % vocab for at in range(first, first + rows)])
        started = time.perf_counter()
        model.forward(cache, [segment], logit_rows=list(range(rows)))
        if rows > 1 and model.description.replays:
            model.forward(cache, [Segment(0, 0, segment.tokens[: rows // 2], rows)], logit_rows=[])
        return time.perf_counter() - started

    return seconds
