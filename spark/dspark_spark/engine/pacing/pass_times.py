"""Estimates how long the target's forward pass takes on this machine, by its *size*: the number of its tokens.

1. At start-up a few sizes are timed on an empty context. The fastest time of each makes the *profile*.
2. Real steps calibrate the profile, with one factor for all sizes and another for each size.
3. A size that was profiled as too slow is never planned, so no real step corrects it. Therefore a *spot check* times
   one of the larger sizes now and then. If that is much faster than the profile says, all sizes are timed again.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from itertools import combinations, cycle

from dspark.models.segments import Segment, Target
from dspark.sampling.stopping_rules import StepCurve

MAX_PROFILED_TOKENS = 16
"""The largest size that is profiled. Beyond it the curve is extrapolated linearly, until real steps correct it."""
SWEEPS = 3
"""The number of times that each size is timed."""
PROFILED_TEXT = (
    "When the ferry stopped running in March, the village had to decide how its children would get to school. One "
    "neighbour offered a boat, another wrote to the council, and a third worked out that a bridge would cost less than "
    "twelve years of repairs. Nobody agreed at first."
)
"""The text of profiled passes. In a MoE model, one repeated token would reuse the same experts, and look cheap."""
STEPS_PER_REBUILD = 8
"""The number of observed steps after which a curve is rebuilt. That takes 1 % of a small model's step."""
STARTUP_BUDGET_S = 0.3
"""The profiling time after which the server starts, once each size has been timed. The rest waits until it is idle."""
MIN_CHECK_INTERVAL_STEPS = 128
"""The number of steps until the first spot check. The interval doubles whenever a check confirms the profile."""
MAX_CHECK_INTERVAL_STEPS = 2048
"""The longest interval between two spot checks."""
STALE_PROFILE_SHARE = 0.8
"""A spot check that takes less than this share of its profiled time shows that the machine was busy when profiled."""
SCALE_WEIGHT = 0.1
"""The weight of a new step in the moving average of the factor for all sizes."""
MIN_SHAPE_WEIGHT = 0.02
"""The weight that a new step eventually has in the moving average of the factor for its own size."""
PROFILE_WEIGHT_STEPS = 6
"""The number of real steps that a size's profile counts as. It comes from a few noisy passes on an empty context, so
the first real steps weigh more than `MIN_SHAPE_WEIGHT`."""
MAX_SHAPE_GROWTH = 0.02
"""The share by which one step can raise the factor for its size. A size that looks too slow is not planned again."""


class PassTimes:
    """The profile of the forward pass, with its calibration. `measure` runs a pass of some size, and returns its time.

    Without `even_passes`, as with MoE, each number of requests has its own calibration. The tokens of one request share
    more experts than those of different requests, so four tokens of four requests say little about four tokens of one.
    """

    def __init__(self, max_batch_tokens: int, measure: Callable[[int], float], *, even_passes: bool = True) -> None:
        self._max_batch_tokens = max_batch_tokens
        self._measure = measure
        self._even_passes = even_passes
        sizes = _profile_sizes(min(max_batch_tokens, MAX_PROFILED_TOKENS))
        # Sweep after sweep, not size after size: a moment in which the machine is busy then spoils no size for good.
        self._pending_sizes = sizes * SWEEPS
        self._fastest_s = dict.fromkeys(sizes, math.inf)
        larger_sizes = [size for size in sizes if size > 2]
        larger_sizes.sort(key=lambda size: abs(size - MAX_PROFILED_TOKENS // 2))
        self._check_sizes = cycle(larger_sizes or sizes)
        self.is_check_due = False
        """Whether a spot check, or the sweep that it has caused, should run even though the server is busy."""
        self._steps_since_check = 0
        self._check_interval_steps = MIN_CHECK_INTERVAL_STEPS
        spent_s = sum(self._time_next() for _ in sizes)
        while self._pending_sizes and spent_s < STARTUP_BUDGET_S:
            spent_s += self._time_next()
        self._build_profile()

    def refine(self) -> bool:
        """Time one pass, if the profile lacks any or a spot check is due. Return whether one was timed."""
        if not self._pending_sizes:
            if not self.is_check_due:
                return False
            self._spot_check()
            return True
        self._time_next()
        if not self._pending_sizes:
            self.is_check_due = False
            self._build_profile()
        return True

    def _spot_check(self) -> None:
        size = next(self._check_sizes)
        if self._measure(size) < STALE_PROFILE_SHARE * self._fastest_s[size]:
            self._pending_sizes = list(self._fastest_s)
            self._check_interval_steps = MIN_CHECK_INTERVAL_STEPS
        else:
            self.is_check_due = False
            self._check_interval_steps = min(2 * self._check_interval_steps, MAX_CHECK_INTERVAL_STEPS)

    def _time_next(self) -> float:
        # The largest size goes first, so that the cold first pass does not make a step without drafts look slow.
        size = self._pending_sizes.pop()
        seconds = self._measure(size)
        self._fastest_s[size] = min(seconds, self._fastest_s[size])
        return seconds

    def _build_profile(self) -> None:
        seconds = dict(self._fastest_s) if self._even_passes else _concave_envelope(self._fastest_s)
        max_batch_tokens = self._max_batch_tokens
        if max_batch_tokens > MAX_PROFILED_TOKENS:
            half = MAX_PROFILED_TOKENS // 2
            per_token_s = max(0.0, seconds[MAX_PROFILED_TOKENS] - seconds[half]) / half
            seconds[max_batch_tokens] = seconds[MAX_PROFILED_TOKENS] + per_token_s * (
                max_batch_tokens - MAX_PROFILED_TOKENS
            )
        profile = StepCurve(seconds)
        self._calibrations: dict[int, _Calibration] = defaultdict(lambda: _Calibration(profile, max_batch_tokens))

    def curve(self, requests: int) -> StepCurve:
        """Return the time of a pass with this many requests, by its size."""
        return self._calibration_for(requests).curve

    def observe(self, requests: int, size: int, seconds: float) -> None:
        """Record the time of a real pass. One that is larger than `max_batch_tokens` is ignored."""
        if not 0 < size <= self._max_batch_tokens or seconds <= 0:
            return
        self._steps_since_check += 1
        if self._steps_since_check >= self._check_interval_steps:
            self._steps_since_check = 0
            self.is_check_due = True
            # A server that has never been idle finishes only one more sweep.
            del self._pending_sizes[len(self._fastest_s) :]
        self._calibration_for(requests).observe(size, seconds)

    def _calibration_for(self, requests: int) -> _Calibration:
        return self._calibrations[0 if self._even_passes else requests]


class _Calibration:
    """A profile that real steps correct: seconds = profile(size) * scale * shape[size].

    A long context makes passes of every size slower, and only a few sizes occur at a time. So an observation moves the
    scale of the whole curve quickly, and the shape at its own size slowly.
    """

    def __init__(self, profile: StepCurve, max_batch_tokens: int) -> None:
        self._profile = profile
        self._curve = profile
        self._scale = 0.0
        self._steps_since_rebuild = 0
        self._shape = dict.fromkeys(_profile_sizes(max_batch_tokens), 1.0)
        self._steps_by_size: Counter[int] = Counter()

    @property
    def curve(self) -> StepCurve:
        if self._steps_since_rebuild >= STEPS_PER_REBUILD:
            seconds = {size: self._profiled_s(size) * self._scale * shape for size, shape in self._shape.items()}
            self._curve = StepCurve(seconds)
            self._steps_since_rebuild = 0
        return self._curve

    def observe(self, size: int, seconds: float) -> None:
        shape = self._shape.get(size, 1.0)
        ratio = seconds / self._profiled_s(size)
        if self._scale:
            self._steps_since_rebuild += 1
        else:  # the profile ran on an empty context, so the first real step replaces its scale at once
            self._scale = ratio
            self._steps_since_rebuild += STEPS_PER_REBUILD
        ratio = min(ratio, 2 * shape * self._scale)  # a stall says nothing about other steps
        self._scale += SCALE_WEIGHT * (ratio / shape - self._scale)
        self._steps_by_size[size] += 1
        weight = max(MIN_SHAPE_WEIGHT, 1 / (PROFILE_WEIGHT_STEPS + self._steps_by_size[size]))
        change = weight * (ratio / self._scale - shape)
        self._shape[size] = shape + min(change, MAX_SHAPE_GROWTH * shape)

    def _profiled_s(self, size: int) -> float:
        return float(self._profile.seconds(size))


def _concave_envelope(seconds: Mapping[int, float]) -> dict[int, float]:
    """Return the lowest curve above these times on which no token costs more than the token before it.

    A MoE model behaves like that on average, while the tokens of one text happen to share many experts or few. A dip in
    the curve would attract drafts that do not pay, and the steep rise after it would stop those that do.
    """
    envelope = dict(seconds)
    for left, size, right in combinations(sorted(seconds), 3):
        interpolated = seconds[left] + (seconds[right] - seconds[left]) * (size - left) / (right - left)
        envelope[size] = max(envelope[size], interpolated)
    return envelope


def _profile_sizes(max_batch_tokens: int) -> list[int]:
    """Return the sizes 1, 2, 3, 4, 6, 8, 12, 16, 24 and so on, ending with `max_batch_tokens`."""
    sizes = {max_batch_tokens}
    base = 1
    while base <= max_batch_tokens:
        sizes |= {base, min(base + base // 2, max_batch_tokens)}
        base *= 2
    return sorted(sizes)


def make_forward_timer(model: Target, text: Sequence[int]) -> Callable[[int], float]:
    """Return a function that times one forward pass of at most `MAX_PROFILED_TOKENS` tokens, in a KV cache of its own.

    `text` holds the tokens of `PROFILED_TEXT`. A size gets the same tokens each time, so that its times can be
    compared. The next size gets others, so that it does not find its experts in the CPU's cache. If the target
    `replays` after a rollback, a pass with drafts is also charged a second pass over half its tokens.
    """
    cache = model.new_cache(1, MAX_PROFILED_TOKENS)
    vocab = model.description.vocab_size
    cold_sizes = set(range(1, MAX_PROFILED_TOKENS + 1) if model.description.needs_warmup else ())

    def time_pass(size: int) -> float:
        if size in cold_sizes:  # a cold time would keep drafts from being planned until the server has been idle
            cold_sizes.remove(size)
            time_pass(size)
        first = sum(_profile_sizes(size)[:-1])
        segment = Segment(0, 0, [text[index % len(text)] % vocab for index in range(first, first + size)])
        started = time.perf_counter()
        model.forward(cache, [segment], logit_rows=list(range(size)))
        if size > 1 and model.description.replays:
            model.forward(cache, [Segment(0, 0, segment.tokens[: size // 2], size)], logit_rows=[])
        return time.perf_counter() - started

    return time_pass
