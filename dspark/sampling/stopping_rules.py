"""Decides how many drafts of each request the target verifies in a step.

Each verified draft adds a *row*, which is a token of the forward pass, and helps only if it is accepted. The drafter
gives each draft x_k a *confidence* c_k: the probability that it is accepted if the earlier drafts are. Its *survival*
is c_1 * .. * c_k. A *round* is one request's part of a step, and its *depth* is the number of drafts verified.

Rejection sampling (the ``ratio`` acceptance mode) is biased if the decision to verify a draft depends on that draft. So
a `StoppingRule` gets a `StoppingRuleInput`, which holds only what was fixed before the draft was drawn.

Invariants:
- Whether draft k is verified is decided from the history, the load and c_1 .. c_k, which depend only on earlier drafts.
  The first refusal ends the request's round, and no draft is considered before its predecessor is admitted.
- Drafts are considered by descending survival, with ties by (position, request). No drafted value can change that.
- Anything else that a rule uses, such as a budget, a `StepCurve` or a statistic, is fixed before this round's draws.
- The ``match`` and ``greedy`` modes commit the target's own tokens whatever the drafts are, so any rule is exact there.

Sources: DSpark paper 2607.05147, section 5 (survival, throughput, algorithm 1) and appendix A (the counterexample).
"""

import heapq
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction
from itertools import accumulate
from operator import mul
from typing import NamedTuple, Protocol

from msgspec import Struct

Number = float | Fraction
"""Serving uses floats. The tests that prove losslessness pass exact fractions through the same code."""


class StepLoad(NamedTuple):
    """The size of a step without its drafts.

    `requests` counts the decoding requests, each of which commits one token in any case. `rows` counts the tokens of
    the forward pass (decode and prefill), so it is at least `requests`.
    """

    requests: int
    rows: int


class StoppingRuleInput(NamedTuple):
    """All that a stopping rule may look at when it decides on one draft.

    `request` and `position` identify the draft, and positions count from 1. `confidences` are c_1 .. c_position of this
    request, each a function of the drafts before it, and `survival` is their product. `load` is the step without
    drafts. `admitted` counts the drafts taken so far, over all requests, and `expected` is the sum of their survivals.
    """

    request: int
    position: int
    confidences: tuple[Number, ...]
    survival: Number
    load: StepLoad
    admitted: int
    expected: Number


class StoppingRule(Protocol):
    """A rule for the ``ratio`` mode. It must be a function of its argument and of what was fixed before the round."""

    def admits(self, visible: StoppingRuleInput) -> bool:
        """Return whether to verify this draft. False ends the round of its request."""


class StepCurve:
    """The duration of an engine step as a function of its number of rows, interpolated from measurements.

    The curve never falls: falling measurements are noise, and are averaged. It is linear between the points, constant
    below the first point, and proportional to the rows beyond the last point.

    Raises:
        ValueError: no point, a row count below 1, or a time that is not positive.
    """

    def __init__(self, seconds: Mapping[int, Number]) -> None:
        if not seconds or min(seconds) < 1 or not min(seconds.values()) > 0:
            raise ValueError("a step curve needs points (rows >= 1, seconds > 0)")
        self._rows = sorted(seconds)
        self._seconds = _non_decreasing([seconds[rows] for rows in self._rows])
        self._speeds: dict[int, Number] = {}

    def seconds(self, rows: int) -> Number:
        """Time of one step of ``rows`` rows."""
        index = bisect_left(self._rows, rows)
        if index == len(self._rows):
            return self._seconds[-1] * rows / self._rows[-1]
        if index == 0 or self._rows[index] == rows:
            return self._seconds[index]
        lower_rows = self._rows[index - 1]
        upper_rows = self._rows[index]
        lower_seconds = self._seconds[index - 1]
        upper_seconds = self._seconds[index]
        return lower_seconds + (upper_seconds - lower_seconds) * (rows - lower_rows) / (upper_rows - lower_rows)

    def plus(self, per_step_s: Number, per_row_s: Number) -> StepCurve:
        """Return a slower curve, which adds `per_step_s` seconds per step and `per_row_s` per row. Both are >= 0."""
        slower_curve = StepCurve.__new__(StepCurve)  # the constructor's sorting and smoothing are not needed
        points = zip(self._rows, self._seconds, strict=True)
        slower_curve._seconds = [seconds + per_step_s + per_row_s * rows for rows, seconds in points]
        slower_curve._rows = self._rows
        slower_curve._speeds = {}
        return slower_curve

    def steps_per_second(self, rows: int) -> Number:
        """Return the reciprocal of ``seconds``. The DSpark paper calls it SPS."""
        if rows not in self._speeds:  # an early stop asks twice for each draft, while the target waits
            self._speeds[rows] = 1 / self.seconds(rows)
        return self._speeds[rows]


def _non_decreasing(values: Sequence[Number]) -> list[Number]:
    """Return the closest non-decreasing sequence, by the pool-adjacent-violators algorithm."""
    pools: list[tuple[Number, int]] = []  # the sum and the size of each run of values that is replaced by its mean
    for value in values:
        pools.append((value, 1))
        while len(pools) > 1 and pools[-2][0] / pools[-2][1] > pools[-1][0] / pools[-1][1]:
            total, size = pools.pop()
            pools[-1] = (pools[-1][0] + total, pools[-1][1] + size)
    return [total / size for total, size in pools for _ in range(size)]


class FixedBudget(Struct, frozen=True):
    """Admits the ``budget`` drafts with the highest survival in the batch. The budget is fixed before the draws."""

    budget: int

    def admits(self, visible: StoppingRuleInput) -> bool:
        return visible.admitted < self.budget


class EarlyStop(Struct, frozen=True):
    """Admits drafts while the expected tokens per second improve (algorithm 1 of the DSpark paper).

    It stops at the first draft that brings no improvement, since later drafts have a lower survival at the same cost.
    Searching further would read confidences that depend on the draft being decided, which is biased (appendix A).
    """

    curve: StepCurve

    def admits(self, visible: StoppingRuleInput) -> bool:
        tokens = visible.load.requests + visible.expected
        rows = visible.load.rows + visible.admitted
        speed_without_draft = tokens * self.curve.steps_per_second(rows)
        speed_with_draft = (tokens + visible.survival) * self.curve.steps_per_second(rows + 1)
        return speed_with_draft > speed_without_draft

    def depth(self, confidences: Iterable[Number], load: StepLoad) -> int:
        """Return a single request's depth as ``admit`` would, but without sorting, since the target is waiting."""
        steps_per_second = self.curve.steps_per_second
        depth = 0
        survival: Number = 1
        tokens: Number = load.requests
        speed_without_draft = tokens * steps_per_second(load.rows)
        for confidence in confidences:
            if not 0 <= confidence <= 1:
                raise ValueError(f"confidence {confidence} of position {depth + 1} is not in [0, 1]")
            survival *= confidence
            tokens += survival
            speed_with_draft = tokens * steps_per_second(load.rows + depth + 1)
            if not speed_with_draft > speed_without_draft:
                break
            speed_without_draft = speed_with_draft
            depth += 1
        return depth


def admit(rule: StoppingRule, confidences: Sequence[Sequence[Number]], load: StepLoad) -> list[int]:
    """Return the depth of every request, by offering the drafts to a stopping rule in order of descending survival.

    A request's next draft is offered once its previous draft has been admitted. A refusal ends the request's round.

    Args:
        confidences: per request, c_1 .. c_k of its drafted positions, in [0, 1]; c_i computed from x_<i and nothing
            later. Confidences after a refused draft are not read.

    Raises:
        ValueError: a confidence outside [0, 1].
    """
    depths = [0] * len(confidences)
    admitted_count = 0
    expected_accepted: Number = 0
    frontier = [_candidate(confidences, request, 0, 1) for request in range(len(confidences)) if confidences[request]]
    heapq.heapify(frontier)
    while frontier:
        negated_survival, position, request = heapq.heappop(frontier)
        survival = -negated_survival
        visible_confidences = tuple(confidences[request][:position])
        visible = StoppingRuleInput(
            request, position, visible_confidences, survival, load, admitted_count, expected_accepted
        )
        if not rule.admits(visible):
            continue
        depths[request] = position
        admitted_count += 1
        expected_accepted = expected_accepted + survival
        if position < len(confidences[request]):
            heapq.heappush(frontier, _candidate(confidences, request, position, survival))
    return depths


def _candidate(
    confidences: Sequence[Sequence[Number]], request: int, position: int, survival: Number
) -> tuple[Number, int, int]:
    """Return the heap key of a request's draft ``position`` + 1: (negated survival, its position, the request)."""
    confidence = confidences[request][position]
    if not 0 <= confidence <= 1:
        raise ValueError(f"confidence {confidence} of request {request}, position {position + 1}, is not in [0, 1]")
    return -(survival * confidence), position + 1, request


def survivals(confidences: Iterable[Number]) -> list[Number]:
    """Return each draft's survival: the probability that it is accepted together with all drafts before it."""
    return list(accumulate(confidences, mul))


def expected_tokens(survivals: Iterable[Number]) -> Number:
    """Return the tokens that a round is expected to commit: its accepted drafts, and one token of the target."""
    return 1 + sum(survivals)


def best_budget(
    survivals: Iterable[Sequence[Number]],
    load: StepLoad,
    curve: StepCurve,
    draft_seconds: Number = 0,
    per_position_s: Number = 0,
) -> int:
    """Return the number of drafts, over all requests, with the most expected tokens per second. Ties go to fewer.

    This tries every budget, so it may only see what was fixed before the round: statistics of past rounds. The result
    is the budget for ``FixedBudget``.

    Args:
        survivals: per request, estimated a_1 >= a_2 >= .. of as many drafts as it could take.
        draft_seconds: what asking for drafts costs a step, however many.
        per_position_s: the seconds that each further position of the deepest proposal adds to ``draft_seconds``.
    """
    ranked = sorted(
        (-survival, position) for request in survivals for position, survival in enumerate(request, start=1)
    )
    tokens: Number = load.requests
    fastest_budget = 0
    max_position = 0
    max_speed = tokens / curve.seconds(load.rows)
    for budget, (negated_survival, position) in enumerate(ranked, start=1):
        tokens = tokens - negated_survival
        max_position = max(max_position, position)
        speed = tokens / (curve.seconds(load.rows + budget) + draft_seconds + per_position_s * (max_position - 1))
        if speed > max_speed:
            fastest_budget = budget
            max_speed = speed
    return fastest_budget
