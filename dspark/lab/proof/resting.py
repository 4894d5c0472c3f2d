"""The served planner in the proof, with its account, its trials and its rests. Only its clock is not the machine's.

By the machine's clock a tiny target is quicker alone, and no draft would be verified. By this one drafts pay until the
worker stalls, which it does often. So the planner rests and tries again, however busy the machine is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from unittest import mock

from dspark.lab.proof.served_pair import Served
from dspark.lab.proof.trials import Evidence
from dspark_spark.engine.pacing import account
from dspark_spark.engine.pacing.depth import DepthPlanner, StepTiming

CLIENTS = 3
"""The load then moves between two accounts, and at two requests the worker works ahead."""
ROW_S, DRAFT_S = 0.05, 0.05
"""A batch row of the target, and a pass of the drafter, where an empty pass of the target takes a second."""
STALL_S, STALLS, EVERY = 50.0, 2, 10
"""So many of every so many rounds stall, since a single stall is pardoned. One uses up all that an account can save."""


def _pass_seconds(rows: int) -> float:
    return 1 + ROW_S * rows


class PlannerOnAClock(DepthPlanner):
    """trials: how many have begun after a rest."""

    def __init__(self, depth: int, max_batch_tokens: int, _measure: Callable[[int], float], **how: bool) -> None:
        super().__init__(depth, max_batch_tokens, _pass_seconds, **how)
        self._rounds = self.trials = 0

    def timed(self, turn: StepTiming) -> None:
        if turn.draft_s is not None:
            self._rounds += 1
            self.trials += self._load.timed_rounds > 0 and not self._load.account.is_warm
            turn = replace(turn, draft_s=DRAFT_S * turn.depth + STALL_S * (self._rounds % EVERY >= EVERY - STALLS))
        super().timed(replace(turn, verify_s=_pass_seconds(turn.batch_tokens), sample_s=0.0))


def short_rests() -> AbstractContextManager[object]:
    """A served rest would outlast a series."""
    return mock.patch.multiple(account, MIN_PAUSE_STEPS=8, MAX_PAUSE_STEPS=8, MAX_EMPTY_PLAN_PAUSE_STEPS=16)


@contextmanager
def rested(served: Served, evidence: Evidence, tier: str, series: str) -> Iterator[None]:
    """The series says nothing about rests unless some began and ended in it."""
    yield
    planner = served.spark.engine.core.planner
    assert isinstance(planner, PlannerOnAClock)
    steps = served.count("target_only_steps_total", reason="adaptive_depth")
    detail = f"{planner.trials} trials after rests, {steps:.0f} tokens without drafts"
    evidence.fact(tier, f"{series}: drafting rested and was tried again", planner.trials > 0 and steps > 0, detail)
