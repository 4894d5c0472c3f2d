"""The production planner for the proof, with its account, trials and pauses, but on a simulated clock.

By the machine's clock a tiny target is faster alone, and no draft would be verified. By this one drafts pay until the
worker stalls, which it does often. So the planner pauses and resumes speculation, however busy the machine is.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from copy import replace
from unittest import mock

from dspark_spark.engine.pacing import account
from dspark_spark.engine.pacing.depth import DepthPlanner, StepTiming
from tests.lab.proof.served_pair import Served
from tests.lab.proof.trials import Evidence

CLIENTS = 3
"""The number of clients. With it the load moves between two accounts, and at two requests the worker works ahead."""
TOKEN_S = 0.05
"""The time that a batch token adds to a pass of the target, which takes a second when empty."""
DRAFT_S = 0.05
"""The time of one pass of the drafter."""
STALL_S = 50.0
"""The duration of a stall. One uses up the largest balance that an account can have."""
PERIOD_ROUNDS = 10
STALLS_PER_PERIOD = 2
"""The number of rounds that stall at the end of each period. A single stall would be forgiven."""


def _pass_seconds(batch_tokens: int) -> float:
    return 1 + TOKEN_S * batch_tokens


class PlannerOnAClock(DepthPlanner):
    """A planner that learns from simulated times. `trials` counts the trials that have begun after a pause."""

    def __init__(self, depth: int, max_batch_tokens: int, _measure: Callable[[int], float], **options: bool) -> None:
        super().__init__(depth, max_batch_tokens, _pass_seconds, **options)
        self._rounds = 0
        self.trials = 0

    def change_target(self, measure: Callable[[int], float] | None) -> None:
        """Keep the fixed curve. The engine brings a real timer with every target, also with its first."""
        super().change_target(_pass_seconds)

    def record_timing(self, timing: StepTiming) -> None:
        if timing.draft_s is not None:
            self._rounds += 1
            if self._load.timed_rounds > 0 and not self._load.account.is_past_first_round:
                self.trials += 1
            draft_s = DRAFT_S * timing.depth
            if self._rounds % PERIOD_ROUNDS >= PERIOD_ROUNDS - STALLS_PER_PERIOD:
                draft_s += STALL_S
            timing = replace(timing, draft_s=draft_s)
        super().record_timing(replace(timing, verify_s=_pass_seconds(timing.batch_tokens), sample_s=0.0))


def short_pauses() -> AbstractContextManager[object]:
    """Shorten the pauses within the context, since a real one would outlast a series."""
    return mock.patch.multiple(account, MIN_PAUSE_STEPS=8, MAX_PAUSE_STEPS=8, MAX_EMPTY_PLAN_PAUSE_STEPS=16)


@contextmanager
def expect_pauses(served: Served, evidence: Evidence, tier: str, series: str) -> Iterator[None]:
    """Check that pauses began and ended during the series, which would otherwise say nothing about them."""
    yield
    planner = served.spark.engine.core.planner
    assert isinstance(planner, PlannerOnAClock)
    steps = served.count("target_only_steps_total", reason="adaptive_depth")
    detail = f"{planner.trials} trials after pauses, {steps:.0f} tokens without drafts"
    evidence.fact(tier, f"{series}: speculation was paused and resumed", planner.trials > 0 and steps > 0, detail)
