"""The planner of checks on real processes must give them drafts to check."""

import pytest

from dspark.lab.steady_depth import SteadyPlanner
from dspark_proto import Lane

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
