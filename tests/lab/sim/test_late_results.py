"""With two rounds in flight, late stops, cancellations and preemptions lose no token, add none, and leak nothing."""

from copy import replace

import pytest

from dspark_spark.engine.step_ahead import StepAhead
from tests.lab.sim.options import draw_options
from tests.lab.sim.world import World

SEED = 1
WORLD = 17


def run(**changes):
    options = replace(draw_options(SEED, WORLD), slots=3, depth=3, tokens_max=40, priorities=3, period=0, **changes)
    assert options.overlaps
    return World(SEED, WORLD, 500, options=options).run()


@pytest.mark.parametrize("changes", [{}, {"recurrent": True}, {"pooled": True}, {"adaptive_depth": False}], ids=str)
def test_results_that_arrive_late_break_nothing(changes):
    result = run(**changes)
    assert result.violations == []
    counts = result.exercised
    assert 0 < counts["in_round_accepted"] < counts["in_round_verified"]
    assert min(counts["rounds_ahead"], counts["late_stops"], counts["late_leaves"], counts["preemptions"]) > 0


def test_a_request_that_stays_in_the_step_ahead_is_noticed(monkeypatch):
    monkeypatch.setattr(StepAhead, "leave", lambda *arguments: None)
    assert run().violations
