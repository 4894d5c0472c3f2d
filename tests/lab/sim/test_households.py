"""The decisions about a split model in simulated households, and the bugs that those must reveal."""

from collections import Counter

import pytest

from dspark.app.pairing.compute import backoffs
from dspark.app.pairing.compute.decisions import LayoutPolicy
from dspark.app.pairing.compute.layouts import LayoutPlanner
from dspark.startup.stage_caches import CacheSizes
from tests.lab.sim.households.drawing import draw_household
from tests.lab.sim.households.evening import Evening
from tests.lab.sim.households.rules import BrokenRuleError

pytestmark = pytest.mark.system

HOUSEHOLD_COUNT = 60
LIMIT_CACHES = LayoutPlanner.limit_caches


def run_households(seed, count):
    counts = Counter()
    for number in range(count):
        evening = Evening(draw_household(seed, number))
        try:
            evening.run()
        except BrokenRuleError as error:
            error.add_note("\n".join([f"household {number} of the seed {seed}:", *evening.trace[-40:]]))
            raise
        counts += evening.counts
    return counts


def test_households_keep_the_rules_and_meet_every_outcome():
    counts = run_households(0, HOUSEHOLD_COUNT)
    for outcome in ("ends with StageLayout", "ends with RankLayout", "ends with NoneType", "refusals"):
        assert counts[outcome] > 0, outcome


def test_a_household_repeats_exactly():
    first, second = Evening(draw_household(0, 3)), Evening(draw_household(0, 3))
    first.run()
    second.run()
    assert first.trace == second.trace != []


def keep_the_planned_ram_tier(planner, layout):
    return LIMIT_CACHES(planner, layout)._replace(offload_bytes=planner.sizes.caches.planned.offload_bytes)


def take_a_refusal_for_a_failure(decisions, now_s, key, reason):
    decisions.on_failed(now_s, key, reason)


def blame_all_guests(decisions, now_s, key, reason):
    decisions._drop_lost_group(now_s, decisions.layout, None, "the group has ended")


def forget_a_refusal(planner, machine, layout, reason):
    return machine


PLANTS = {
    "the RAM tier is not limited": (LayoutPlanner, "limit_caches", keep_the_planned_ram_tier, "overfilled"),
    "the first guest fixes the context": (
        CacheSizes,
        "choose_context",
        lambda sizes, held_tokens: sizes.planned.max_context,
        "short context",
    ),
    "a refused part is not made smaller": (LayoutPolicy, "on_refused", take_a_refusal_for_a_failure, None),
    "a refusal is forgotten": (LayoutPlanner, "lower_disk_estimate", forget_a_refusal, None),
    "a loss is blamed on all": (LayoutPolicy, "on_lost", blame_all_guests, "dropped"),
    "a guest on standby is never woken": (backoffs.GuestBackoffs, "wake_standby", lambda self: None, None),
    "a full disk is blamed on memory": (LayoutPlanner, "find_disk_faults", lambda *_: {}, "wrong reason"),
    "no layout is ever better": (LayoutPlanner, "is_better", lambda *_: False, None),
}


@pytest.mark.parametrize("name", PLANTS)
def test_a_planted_bug_is_found(name, monkeypatch):
    owner, attribute, planted, rule = PLANTS[name]
    monkeypatch.setattr(owner, attribute, planted)
    with pytest.raises(BrokenRuleError) as broken:
        run_households(0, HOUSEHOLD_COUNT)
    assert rule in (None, broken.value.rule)
