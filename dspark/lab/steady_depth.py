"""Adaptive depth for checks on real processes: the served planner, on a fixed curve of step times.

A server rests from drafting where it measures that the target is quicker alone. That is always so with a tiny pair, and
on a busy machine with any, so a check would verify no drafts. Here depths still follow acceptance and the number of
requests, and confidences still stop rounds early. Drafting takes no time, also in passes, so a copy gets the rounds in
which it promises more tokens for its rows than the drafter. Rests have a series of their own (`proof.resting`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from unittest import mock

from dspark.sampling.stopping_rules import Load
from dspark_proto import Lane
from dspark_spark.engine import engine
from dspark_spark.engine.pacing.depth import DepthPlanner, StepTiming

ROW_COST = 0.02
"""Of an empty pass: low enough that most first drafts pay, high enough that unlikely ones are cut."""


class SteadyPlanner(DepthPlanner):
    def __init__(self, depth: int, max_batch_tokens: int, _measure: Callable[[int], float], **how: bool) -> None:
        super().__init__(depth, max_batch_tokens, lambda rows: 1 + ROW_COST * rows, **how)

    def timed(self, turn: StepTiming) -> None:
        """The machine's times are not looked at."""

    def _choose_depths(
        self, limits: Mapping[int, tuple[Lane, int]], rates: list[list[float]], load: Load
    ) -> dict[int, int]:
        """An empty plan would stand for many turns. Whether one comes depends on how requests happen to be batched."""
        depths = super()._choose_depths(limits, rates, load)
        if any(depths.values()):
            return depths
        self._load.account.record_plan(1)
        self._load.account.pause_steps_left = 0
        return {slot: min(limit, 1) for slot, (_, limit) in limits.items()}


@contextmanager
def steady_depth(planner: type[DepthPlanner] = SteadyPlanner) -> Iterator[None]:
    """Engines that are built inside get this planner."""
    with mock.patch.object(engine, "DepthPlanner", planner):
        yield
