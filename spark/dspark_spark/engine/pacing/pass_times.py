"""Estimates how long the target's forward pass takes on this machine, by its *size*: the number of its tokens.

The planner needs these times to decide how many draft tokens are worth verifying.

1. At start-up a few sizes are timed on an empty context. The fastest time of each makes the *profile*. If an
   earlier start has stored a profile (`stored_profile`), the sizes are timed only once the server is idle.
2. One curve is fitted through the profile and the passes of real steps (`curve_fit`).
3. A size that was profiled on a busy machine looks slow and is never planned, so no real step corrects it. Therefore a
   *spot check* times a larger size now and then. If it is much faster than the profile says, all sizes are timed again.

On a GPU, llama.cpp builds a new graph when the size changes, captures it in the second pass of that size, and replays
it from the third on. For such a target the curve has the times of replays, and a change of size has a cost of its own.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from itertools import cycle
from statistics import median

from dspark.models.segments import Segment, Target
from dspark.sampling.stopping_rules import StepCurve
from dspark_spark.engine.pacing.curve_fit import CurveFit
from dspark_spark.engine.pacing.stored_profile import StoredProfile

MAX_PROFILED_TOKENS = 16
"""The largest size that is profiled. Beyond it the curve is extrapolated, until real steps correct it."""
SWEEPS = 3
"""The number of times that each size is timed."""
PROFILED_TEXT = (
    "When the ferry stopped running in March, the village had to decide how its children would get to school. One "
    "neighbour offered a boat, another wrote to the council, and a third worked out that a bridge would cost less than "
    "twelve years of repairs. Nobody agreed at first."
)
"""The text of profiled passes. In a MoE model, one repeated token would reuse the same experts, and look cheap."""
STEPS_PER_REBUILD = 8
"""The number of real passes after which a curve is fitted again. Fitting after each pass would slow a small model."""
STARTUP_BUDGET_S = 0.3
"""The profiling time after which the server starts, once each size has been timed. The rest waits until it is idle."""
MIN_CHECK_INTERVAL_STEPS = 128
"""The number of steps until the first spot check. The interval doubles whenever a check confirms the profile."""
MAX_CHECK_INTERVAL_STEPS = 2048
STALE_PROFILE_SHARE = 0.8
"""A spot check that takes less than this share of its profiled time shows that the machine was busy when profiled."""
ASSUMED_NOISE = 0.1
"""The standard deviation of a time as a share of its value, until repeated passes show it. A MoE model's profile always
has this much, because the tokens of one text happen to share many experts or few."""
MIN_NOISE = 0.02
"""The floor on the estimated noise, however well repeated passes agree."""
NOISE_SAMPLES = 32
"""The number of latest repetitions of a size from which the noise is estimated."""
KEPT_REBUILDS = 32
"""The number of latest batches of real passes that are kept, to be fitted again when the profile has changed."""
PASSES_BEFORE_REPLAY = 2
"""The number of slower passes after a change of size, where the target reuses its graph."""


class PassTimes:
    """The profile of the forward pass, and the fitted curves. `measure` runs a pass of some size, and returns its time.

    The keywords are those of the target's `ModelDescription`. `has_constant_pass_time` is False for a MoE model, where
    each number of requests has its own curve, because the tokens of one request share more experts than those of
    different requests. `verifies_separately` says that each request with drafts needs its own pass.
    """

    def __init__(
        self,
        max_batch_tokens: int,
        measure: Callable[[int], float],
        stored: StoredProfile | None = None,
        *,
        has_constant_pass_time: bool = True,
        reuses_graph: bool = False,
        verifies_separately: bool = False,
    ) -> None:
        self._max_batch_tokens = max_batch_tokens
        self._measure = measure
        self._stored = stored
        self._has_constant_pass_time = has_constant_pass_time
        self._reuses_graph = reuses_graph
        self._verifies_separately = verifies_separately
        self._curves: dict[int, _FittedCurve] = {}
        """The curves by the number of requests."""
        self._recent_sizes = deque([0] * PASSES_BEFORE_REPLAY, maxlen=PASSES_BEFORE_REPLAY)
        self.size_change_s = 0.0
        """The total time that the slower passes after a change of size lose, or 0 unless the target reuses a graph."""
        sizes = _profile_sizes(min(max_batch_tokens, MAX_PROFILED_TOKENS))
        # All sizes are timed before any is repeated, so a busy moment does not spoil all measurements of one size.
        self._pending_sizes = sizes * SWEEPS
        stored_s = stored.fastest_s if stored else {}
        self._fastest_s = {size: stored_s.get(size, math.inf) for size in sizes}
        self._fastest_before_replay_s = dict.fromkeys(sizes, math.inf)
        self._profile_noise = _Noise()
        # Spot checks begin with the sizes in the middle of the profiled range.
        larger_sizes = [size for size in sizes if size > 2]
        larger_sizes.sort(key=lambda size: abs(size - MAX_PROFILED_TOKENS // 2))
        self._check_sizes = cycle(larger_sizes or sizes)
        self.is_check_due = False
        """Whether a spot check, or the sweep that it has caused, should run even though the server is busy."""
        self._steps_since_check = 0
        self._check_interval_steps = MIN_CHECK_INTERVAL_STEPS
        if math.inf in self._fastest_s.values():  # some size has no stored time
            spent_s = sum(self._time_next_size() for _ in sizes)
            while self._pending_sizes and spent_s < STARTUP_BUDGET_S:
                spent_s += self._time_next_size()
        self._build_profile()

    def refine(self) -> bool:
        """Time one pass, if the profile is unfinished or a spot check is due. Return whether a pass was timed."""
        if not self._pending_sizes:
            if not self.is_check_due:
                return False
            self._spot_check()
            return True
        self._time_next_size()
        if not self._pending_sizes:
            self.is_check_due = False
            self._build_profile()
        return True

    def _spot_check(self) -> None:
        size = next(self._check_sizes)
        self._prepare_replay(size)
        if self._measure(size) < STALE_PROFILE_SHARE * self._fastest_s[size]:
            self._pending_sizes = list(self._fastest_s)
            self._check_interval_steps = MIN_CHECK_INTERVAL_STEPS
        else:
            self.is_check_due = False
            self._check_interval_steps = min(2 * self._check_interval_steps, MAX_CHECK_INTERVAL_STEPS)

    def _time_next_size(self) -> float:
        # This pops the largest size first, so that the cold first pass does not make size 1 look slow.
        size = self._pending_sizes.pop()
        preparation_s = self._prepare_replay(size)
        seconds = self._measure(size)
        self._fastest_before_replay_s[size] = min(preparation_s, self._fastest_before_replay_s[size])
        self._fastest_s[size] = min(seconds, self._fastest_s[size])
        self._profile_noise.observe(size, seconds)
        return preparation_s + seconds

    def _prepare_replay(self, size: int) -> float:
        """Run the passes that build and capture this size's CUDA graph, if the target has one. Return their time."""
        return sum(self._measure(size) for _ in range(PASSES_BEFORE_REPLAY)) if self._reuses_graph else 0.0

    def _build_profile(self) -> None:
        losses_s = [
            self._fastest_before_replay_s[size] - PASSES_BEFORE_REPLAY * replay_s
            for size, replay_s in self._fastest_s.items()
        ]
        self.size_change_s = max(0.0, median(losses_s)) if self._reuses_graph else 0.0
        if self._stored:
            self._stored.save(self._fastest_s)
        for requests, curve in self._curves.items():
            curve.restart(self._fit_profile(requests))

    def _fit_profile(self, requests: int) -> CurveFit:
        max_size = self._max_batch_tokens
        every_size = range(1, min(max_size, MAX_PROFILED_TOKENS) + 1)
        sizes = {*every_size, *_profile_sizes(max_size)}
        is_separate = self._verifies_separately and requests > 1
        if is_separate:
            sizes |= {requests, 2 * requests}  # between them, each draft adds a pass
        noise = self._profile_noise.estimate() if self._has_constant_pass_time else ASSUMED_NOISE
        fit = CurveFit(sorted(sizes), self._fastest_s, noise, is_moe=not self._has_constant_pass_time)
        if is_separate:
            one_pass = StepCurve(fit.seconds())
            fit.move_to({size: _separate_passes_s(one_pass, requests, size) for size in sizes})
        return fit

    def curve(self, requests: int) -> StepCurve:
        """Return the time of a pass with this many requests, by its size."""
        return self._curve_for(requests).curve

    @property
    def last_size(self) -> int:
        """The size of the last real pass, if a change of size costs anything."""
        return self._recent_sizes[-1]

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
        if self.size_change_s:
            if self._recent_sizes.count(size) < PASSES_BEFORE_REPLAY:
                # The bound matters if a cold start has inflated the cost of a change.
                seconds = max(seconds - self.size_change_s / PASSES_BEFORE_REPLAY, seconds / 2)
            self._recent_sizes.append(size)
        self._curve_for(requests).observe(size, seconds)

    def rebuild_ahead(self, requests: int) -> None:
        """Rebuild the curve now if the next pass would, so that the work is done while a worker drafts."""
        self._curve_for(requests).rebuild_after(STEPS_PER_REBUILD - 1)

    def _curve_for(self, requests: int) -> _FittedCurve:
        if self._has_constant_pass_time and not self._verifies_separately:
            requests = 1
        if requests not in self._curves:
            self._curves[requests] = _FittedCurve(self._fit_profile(requests))
        return self._curves[requests]


class _Noise:
    """The noise of the clock, estimated from how much a pass differs from the last one of its size."""

    def __init__(self) -> None:
        self._last_s: dict[int, float] = {}
        self._differences = deque([ASSUMED_NOISE] * 3, maxlen=NOISE_SAMPLES)

    def observe(self, size: int, seconds: float) -> None:
        if size in self._last_s:
            self._differences.append(abs(math.log(seconds / self._last_s[size])))
        self._last_s[size] = seconds

    def estimate(self) -> float:
        """Return the standard deviation, which for normal noise is within 5 % of the median difference."""
        return max(MIN_NOISE, median(self._differences))


class _FittedCurve:
    """A `CurveFit` that takes real passes in batches. `curve` is replaced and never changed, so a round can keep it."""

    def __init__(self, fit: CurveFit) -> None:
        self._noise = _Noise()
        self._new_passes: list[tuple[int, float]] = []
        self._batches: deque[list[tuple[int, float]]] = deque(maxlen=KEPT_REBUILDS)
        self.restart(fit)

    def restart(self, fit: CurveFit) -> None:
        """Replace the fit with that of a new profile, and apply the recent real passes to it."""
        self._fit = fit
        for passes in self._batches:
            fit.update(passes, self._noise.estimate())
        self.curve = StepCurve(fit.seconds())

    def observe(self, size: int, seconds: float) -> None:
        self._new_passes.append((size, seconds))
        self.rebuild_after(STEPS_PER_REBUILD if self._batches else 1)  # the first pass sets the level at once

    def rebuild_after(self, passes: int) -> None:
        """Fit the curve to the new passes, if their number is at least `passes`."""
        if len(self._new_passes) < max(1, passes):
            return
        for new_pass in self._new_passes:
            self._noise.observe(*new_pass)
        self._fit.update(self._new_passes, self._noise.estimate())
        self.curve = StepCurve(self._fit.seconds())
        self._batches.append(self._new_passes)
        self._new_passes = []


def _separate_passes_s(one_pass: StepCurve, requests: int, size: int) -> float:
    """Return the time of a batch in which each request with drafts runs alone. The drafts are spread evenly."""
    if size <= requests:
        return float(one_pass.seconds(size))
    depth, deeper_requests = divmod(size - requests, requests)
    other_requests = requests - deeper_requests
    others_s = other_requests * one_pass.seconds(1 + depth) if depth else one_pass.seconds(other_requests)
    return float(deeper_requests * one_pass.seconds(2 + depth) + others_s)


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

    A size with more drafts than the target can roll back occurs only with several requests. It is timed without any
    rollback, because one such sequence would take two passes and a copy of the recurrent state, which no round does.
    """
    cache = model.new_cache(1, MAX_PROFILED_TOKENS)
    vocab_size = model.description.vocab_size
    rollback = model.description.rollback
    cold_sizes = set(range(1, MAX_PROFILED_TOKENS + 1) if model.description.needs_warmup else ())

    def time_pass(size: int) -> float:
        if size in cold_sizes:  # a cold time would keep drafts from being planned until the server has been idle
            cold_sizes.remove(size)
            time_pass(size)
        first_token_index = sum(_profile_sizes(size)[:-1])
        tokens = [text[index % len(text)] % vocab_size for index in range(first_token_index, first_token_index + size)]
        fits_one_round = rollback is None or size <= 1 + rollback
        segment = Segment(0, 0, tokens, None if fits_one_round else size)
        started_s = time.perf_counter()
        model.forward(cache, [segment], logit_rows=list(range(size)))
        if size > 1 and model.description.replays:
            model.forward(cache, [Segment(0, 0, tokens[: size // 2], size)], logit_rows=[])
        return time.perf_counter() - started_s

    return time_pass
