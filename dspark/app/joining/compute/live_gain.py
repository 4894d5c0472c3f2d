"""Estimates what real requests gain from a split target.

A server that has split its target cannot also time it whole, so the gain is an estimate. Its denominator is the wall
time of real steps. Its numerator replaces each pass by the time that this machine would have needed for all of it,
which is in proportion to the time that it has just needed for its own share. Drafting, sampling and whatever else lies
between two passes stay as they were. So the estimate follows the context's length, the batch, and both machines' speed.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from dspark.app.joining.compute.probes import PREFILL_TOKENS
from dspark_spark.ranks.group_target import TimedPass

MIN_DECODE_STEPS = 64
"""The number of steps from which a gain is reported. Fewer would mostly show the noise of one moment."""
_KEPT_DECODE_STEPS = 1024
_KEPT_PREFILL_PASSES = 32


class _Step(NamedTuple):
    unsplit_s: float
    """The time since the previous pass, which is mostly drafting."""
    compute_s: float
    exchange_s: float


class LiveGain:
    """The latest steps of a split target. The engine's thread records them, and any thread may ask for an estimate.

    `whole_over_share` is this machine's time for a pass of the whole target, over its time for its share of one.
    """

    def __init__(self) -> None:
        self.whole_over_share = 1.0
        self._decode_steps: deque[_Step] = deque(maxlen=_KEPT_DECODE_STEPS)
        self._prefill_passes: deque[_Step] = deque(maxlen=_KEPT_PREFILL_PASSES)
        self._previous_end_s: float | None = None

    def record_pass(self, timed: TimedPass) -> None:
        segments = timed.plan.segments
        tokens = sum(len(segment.tokens) for segment in segments)
        compute_s = timed.end_s - timed.start_s - timed.exchange_s
        # The planner's profiling also asks for all logits, but starts at position 0.
        is_decode = len(timed.plan.logit_rows) == tokens and all(segment.start for segment in segments)
        if is_decode and self._previous_end_s is not None:
            self._decode_steps.append(_Step(timed.start_s - self._previous_end_s, compute_s, timed.exchange_s))
        elif tokens >= PREFILL_TOKENS:
            self._prefill_passes.append(_Step(0.0, compute_s, timed.exchange_s))
        self._previous_end_s = timed.end_s

    def record_pause(self) -> None:
        """Leave out the time until the next pass, because no request is being worked on."""
        self._previous_end_s = None

    def estimate_chat_gain(self) -> float | None:
        """Return the speed of answers after their first token over that of this machine alone, once it is known."""
        return self._estimate(self._decode_steps.copy()) if len(self._decode_steps) >= MIN_DECODE_STEPS else None

    def estimate_prefill_gain(self) -> float | None:
        return self._estimate(self._prefill_passes.copy()) if self._prefill_passes else None

    def _estimate(self, steps: deque[_Step]) -> float:
        alone_s = sum(step.unsplit_s + self.whole_over_share * step.compute_s for step in steps)
        split_s = sum(step.unsplit_s + step.compute_s + step.exchange_s for step in steps)
        return round(alone_s / split_s, 2)
