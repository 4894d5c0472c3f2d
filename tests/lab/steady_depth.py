"""Adaptive depth for checks on real processes: the production planner, on a fixed curve of step times.

A server pauses speculation where it measures that the target is faster alone. That is always so with tiny models, and
on a busy machine with any, so a check would verify no drafts. Here depths still follow acceptance and the number of
requests, and confidences still stop rounds early. Drafting counts as free, even with a draft model, so prompt lookup
gets the rounds in which it promises more than the drafter. Pauses have a series of their own (`proof.pauses`).
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import replace
from unittest import mock

from dspark.sampling.stopping_rules import StepLoad
from dspark_proto import Lane
from dspark_spark.engine import engine
from dspark_spark.engine.pacing.depth import DepthPlanner, StepTiming
from dspark_spark.engine.prompt_lookup.choice import NoLookupBaseline

TOKEN_COST = 0.02
"""The cost of a batch token as a share of an empty pass. With it most first drafts pay, and unlikely ones are cut."""


def _pass_seconds(batch_tokens: int) -> float:
    return 1 + TOKEN_COST * batch_tokens


class SteadyPlanner(DepthPlanner):
    def __init__(self, depth: int, max_batch_tokens: int, _measure: Callable[[int], float], **options: bool) -> None:
        super().__init__(depth, max_batch_tokens, _pass_seconds, **options)

    def change_target(self, measure: Callable[[int], float] | None) -> None:
        """Keep the fixed curve. The engine brings a real timer with every target, also with its first."""
        super().change_target(_pass_seconds)

    def record_timing(self, timing: StepTiming) -> None:
        """Ignore the machine's times."""

    def estimate_without_lookup(self, depths: Mapping[int, int], requests: int) -> NoLookupBaseline:
        """Charge prompt lookup no straggler penalty, so that its drafts do not depend on how requests are batched."""
        return replace(super().estimate_without_lookup(depths, requests), penalty_tokens=0.0)

    def _choose_depths(
        self, limits: Mapping[int, tuple[Lane, int]], rates: list[list[float]], load: StepLoad
    ) -> dict[int, int]:
        """Plan at least one draft. An empty plan would pause for many steps, and depends on the luck of batching."""
        depths = super()._choose_depths(limits, rates, load)
        if any(depths.values()):
            return depths
        self._load.account.record_plan(1)
        self._load.account.pause_steps_left = 0
        return {slot: min(limit, 1) for slot, (_, limit) in limits.items()}


@contextmanager
def steady_depth(planner: type[DepthPlanner] = SteadyPlanner) -> Iterator[None]:
    """Give this planner to the engines that are built within the context."""
    with mock.patch.object(engine, "DepthPlanner", planner):
        yield
