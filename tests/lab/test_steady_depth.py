"""The planner of checks on real processes must give them drafts to check."""

import pytest

from dspark_proto import Lane
from dspark_spark.engine.prompt_lookup.choice import choose_depths_by_gain
from dspark_spark.engine.prompt_lookup.proposer import LookupDrafts
from tests.lab.proof.pauses import PlannerOnAClock
from tests.lab.steady_depth import SteadyPlanner

pytestmark = pytest.mark.system

LANES = frozenset({Lane.RATIO})


def last_plan(requests, accepted):
    planner = SteadyPlanner(4, 40, lambda rows: 1.0)
    for _ in range(200):
        assert planner.begin_step(requests, LANES)
        depths = planner.plan(dict.fromkeys(range(requests), (Lane.RATIO, 4)), requests)
        assert any(depths.values())
        assert planner.will_draft(requests, LANES)
        for slot, depth in depths.items():
            planner.record_acceptance(slot, Lane.RATIO, depth, min(depth, accepted))
    return depths


@pytest.mark.parametrize("requests", [2, 4, 8])
def test_rejections_shorten_the_drafts_but_never_end_them(requests):
    assert set(last_plan(requests, accepted=0).values()) == {1}
    assert set(last_plan(requests, accepted=4).values()) == {4}


@pytest.mark.parametrize("requests", [1, 2, 8])
def test_an_unlikely_lookup_draft_is_verified_in_a_batch_of_any_size(requests):
    planner = SteadyPlanner(4, 40, lambda rows: 1.0)
    planner.begin_step(requests, LANES)
    baseline = planner.estimate_without_lookup(dict.fromkeys(range(requests), 0), requests)
    assert choose_depths_by_gain({0: LookupDrafts([7], iter([0.3]))}, baseline) == {0: 1}


@pytest.mark.parametrize("planner_class", [SteadyPlanner, PlannerOnAClock])
def test_the_timer_that_comes_with_the_engines_target_is_not_used(planner_class):
    timed_sizes = []

    def time_real_pass(batch_tokens):
        timed_sizes.append(batch_tokens)
        return 0.001

    planner = planner_class(4, 40, None)
    planner.change_target(time_real_pass)
    planner.profile()
    assert timed_sizes == []
