"""Adaptive depth: planned from earlier rounds and measured times alone, and it follows both."""

from collections.abc import Callable
from itertools import pairwise
from unittest.mock import Mock

import pytest

from dspark_proto import Lane
from dspark_spark.engine.pacing.acceptance_rates import (
    DECAY_PER_STEP,
    LANE_WEIGHT,
    PRIOR_RATE,
    PRIOR_WEIGHT,
    AcceptanceHistory,
)
from dspark_spark.engine.pacing.account import DraftAccount
from dspark_spark.engine.pacing.depth import MAX_PLAN_AGE_STEPS, DepthPlanner, StepTiming
from dspark_spark.engine.pacing.draft_times import DraftTimes
from dspark_spark.engine.pacing.pass_times import STEPS_PER_REBUILD, PassTimes
from tests.spark.engine.pass_times import DEPTH, flat, steep


def planner(measure: Callable[[int], float], slots: int = 2) -> DepthPlanner:
    return DepthPlanner(DEPTH, slots * (DEPTH + 1), measure)


def after(measure: Callable[[int], float], accepted: int, rounds: int = 60, lane: Lane = Lane.RATIO) -> DepthPlanner:
    made = planner(measure)
    for _ in range(rounds):
        made.plan({0: (lane, DEPTH)}, 1)
        made.record_acceptance(0, lane, DEPTH, accepted)
    return made


# -- statistics ------------------------------------------------------------------------------------------------


def test_a_rejected_draft_says_nothing_of_those_behind_it() -> None:
    history = AcceptanceHistory(3)
    for accepted in (0, 1, 1, 3):
        history.record(3, accepted)
    assert history.rates([0.5, 0.5, 0.5], 0.0 + 1e-12) == pytest.approx([3 / 4, 1 / 3, 1.0])
    history.record(1, 1)  # a shallow round
    assert history.rates([0, 0, 0], 1e-12) == pytest.approx([4 / 5, 1 / 3, 1.0])


def test_estimates_start_at_the_prior_and_fade_back_to_it() -> None:
    history = AcceptanceHistory(2)
    assert history.rates([0.8, 0.3], 4.0) == [0.8, 0.3]
    for _ in range(50):
        history.record(2, 0)
    low = history.rates([0.8, 0.8], 4.0)[0]
    assert low == pytest.approx(4 * 0.8 / 54)
    for _ in range(400):
        history.decay()
    assert history.rates([0.8, 0.8], 4.0)[0] == pytest.approx((4 * 0.8) / (50 * DECAY_PER_STEP**400 + 4))
    assert history.rates([0.8, 0.8], 4.0)[0] > 0.79


def test_a_request_starts_with_what_its_lane_has_seen() -> None:
    made = after(flat, accepted=1)
    rates = made._acceptance.estimate(5, Lane.RATIO)
    assert rates[0] > 0.95
    assert rates[1] < 0.1
    assert rates[3] == pytest.approx(PRIOR_RATE)  # never reached
    assert made._acceptance.estimate(5, Lane.GREEDY) == pytest.approx([PRIOR_RATE] * DEPTH)
    made.record_acceptance(5, Lane.RATIO, 1, 0)
    assert made._acceptance.estimate(5, Lane.RATIO)[0] < rates[0] * LANE_WEIGHT / (LANE_WEIGHT + 0.5)
    made.forget(5)
    assert made._acceptance.estimate(5, Lane.RATIO)[0] > made._acceptance.estimate(0, Lane.RATIO)[0] * 0.9
    assert PRIOR_WEIGHT > 0


# -- plans -----------------------------------------------------------------------------------------------------


def test_free_rows_are_filled_and_expensive_ones_are_not() -> None:
    assert planner(flat).plan({0: (Lane.RATIO, DEPTH), 1: (Lane.RATIO, 2)}, 2) == {0: DEPTH, 1: 2}
    assert planner(steep).plan({0: (Lane.RATIO, DEPTH), 1: (Lane.RATIO, 2)}, 2) == {0: 0, 1: 0}


def test_depth_follows_the_acceptance_of_past_rounds() -> None:
    def measure(rows: int) -> float:
        return 0.010 + 0.001 * rows

    depths = [after(measure, accepted).plan({0: (Lane.RATIO, DEPTH)}, 1)[0] for accepted in (0, 1, 2, DEPTH)]
    assert all(a <= b for a, b in pairwise(depths))
    assert depths[0] < depths[-1] == DEPTH


@pytest.mark.parametrize(
    ("lane", "in_passes", "asked"), [(Lane.GREEDY, True, 2), (Lane.RATIO, False, 3), (Lane.GREEDY, False, 5)]
)
def test_a_block_drafter_is_asked_for_more_than_pays_on_average(lane, in_passes, asked) -> None:
    made = DepthPlanner(8, 9, lambda rows: 0.010 + 0.002 * rows, in_passes=in_passes)
    for _ in range(200):
        made.record_acceptance(0, lane, 8, 2)
    assert made.plan({0: (lane, 8)}, 1) == {0: asked}


@pytest.mark.parametrize(
    ("lane", "draft_s", "asked"),
    [(Lane.GREEDY, 0.0002, 5), (Lane.GREEDY, 0.002, 2), (Lane.RATIO, 0.0002, 3), (Lane.RATIO, 0.002, 2)],
)
def test_so_is_a_draft_model_whose_drafts_are_cheap_beside_rows(lane, draft_s, asked) -> None:
    made = DepthPlanner(8, 9, lambda rows: 0.010 + 0.002 * rows, in_passes=True)
    for _ in range(200):
        made.record_acceptance(0, lane, 8, 2)
    for _ in range(40):
        made.record_timing(StepTiming(3, 3, 0.016, 0.0, draft_s, depth=2))
    assert made.plan({0: (lane, 8)}, 1) == {0: asked}


def test_the_budget_goes_to_the_requests_whose_drafts_survive() -> None:
    def measure(rows: int) -> float:
        return 0.010 + 0.004 * rows

    made = planner(measure)
    for _ in range(60):
        made.plan({0: (Lane.RATIO, DEPTH), 1: (Lane.RATIO, DEPTH)}, 2)
        made.record_acceptance(0, Lane.RATIO, DEPTH, DEPTH)
        made.record_acceptance(1, Lane.RATIO, DEPTH, 0)
    planned = made.plan({0: (Lane.RATIO, DEPTH), 1: (Lane.RATIO, DEPTH)}, 2)
    assert planned[0] > planned[1]


def expensive(rows: int) -> float:
    return 0.010 + 0.004 * rows


def turns(made, count, *, accepted=DEPTH, draft_s=0.001, lane=Lane.RATIO, requests=1, prefill_s=0.0):
    """Depths of so many turns on a machine whose steps are `expensive`, and their speed against the target alone."""
    depths, tokens, seconds = [], 0, 0.0
    for _ in range(count):
        made.begin_step(requests, frozenset({lane}))
        planned = made.plan(dict.fromkeys(range(requests), (lane, DEPTH)), requests)
        for slot, depth in planned.items():
            made.record_acceptance(slot, lane, depth, min(depth, accepted))
        rows, got = requests + sum(planned.values()), sum(1 + min(depth, accepted) for depth in planned.values())
        asked_s = draft_s if rows > requests else None
        made.record_timing(StepTiming(rows, got, expensive(rows) + prefill_s, 0.0, asked_s, prefill_s > 0))
        depths.append(planned[0])
        tokens += got
        seconds += expensive(rows)
        if rows > requests:
            seconds += draft_s
    return depths, tokens / seconds * expensive(requests) / requests


@pytest.mark.expensive
@pytest.mark.parametrize("requests", [1, 4, 16])
@pytest.mark.parametrize(("accepted", "draft_s"), [(0, 0.001), (0, 0.01), (1, 0.015), (DEPTH, 0.08)])
def test_drafting_that_gains_nothing_costs_a_percent(requests, accepted, draft_s) -> None:
    assert turns(planner(expensive, 16), 6000, accepted=accepted, draft_s=draft_s, requests=requests)[1] > 0.985


def test_a_slow_drafter_is_not_asked_and_is_tried_again_when_it_is_quick() -> None:
    made = planner(expensive)
    assert turns(made, 20, draft_s=0.2)[0][-10:] == [0] * 10
    assert turns(made, 1500)[0][-100:] == [DEPTH] * 100


def test_turns_with_a_prompt_are_booked_without_its_time() -> None:
    assert turns(planner(expensive), 30, prefill_s=1.0)[0][-1] == DEPTH
    assert turns(planner(expensive), 30, prefill_s=1.0, draft_s=0.2)[0][-1] == 0


@pytest.mark.parametrize("requests", [1, 4, 16])
def test_an_empty_plan_stands_ever_longer(requests) -> None:
    made, planned = planner(steep, 16), []
    for turn in range(200):
        planned += [turn] * made.begin_step(requests, frozenset({Lane.RATIO}))
        made.plan(dict.fromkeys(range(requests), (Lane.RATIO, DEPTH)), requests)
    assert planned == [0, 8, 24, 56, 120, 184]


def test_a_plan_stands_for_some_turns_while_the_same_requests_decode(monkeypatch) -> None:
    made = planner(expensive)
    turns(made, 20)
    monkeypatch.setattr(made, "_choose_depths", Mock(wraps=made._choose_depths))
    assert set(turns(made, 5 * MAX_PLAN_AGE_STEPS)[0]) == {DEPTH}
    assert made._choose_depths.call_count == 5
    assert made.plan({0: (Lane.RATIO, 2)}, 1) == {0: 2}
    assert made.expected_tokens(0, 2) == pytest.approx(3, abs=0.1)
    made.forget(0)  # the slot's next request gets a plan of its own
    made.plan({0: (Lane.RATIO, 2)}, 1)
    assert made._choose_depths.call_count == 7


def test_two_groups_that_take_turns_keep_a_plan_each(monkeypatch) -> None:
    made, groups = planner(expensive), [{0: (Lane.RATIO, DEPTH)}, {1: (Lane.RATIO, 2)}]
    turns(made, 20)
    made.forget(0)
    monkeypatch.setattr(made, "_choose_depths", Mock(wraps=made._choose_depths))
    for limits in groups * 2 * MAX_PLAN_AGE_STEPS:
        ((slot, (_, depth)),) = limits.items()
        assert made.plan(limits, 1) == {slot: depth}
        assert 2 < made.expected_tokens(slot, depth) <= 1 + depth
    assert made._choose_depths.call_count == 4


def test_a_plan_for_other_requests_ends_that_of_those_among_them(monkeypatch) -> None:
    made, alone = planner(expensive), {0: (Lane.RATIO, DEPTH)}
    turns(made, 20)
    made.forget(0)
    monkeypatch.setattr(made, "_choose_depths", Mock(wraps=made._choose_depths))
    for limits in (alone, {**alone, 1: (Lane.RATIO, DEPTH)}, alone):
        made.plan(limits, len(limits))
    assert made._choose_depths.call_count == 3


def test_the_curve_is_rebuilt_while_the_worker_drafts() -> None:
    made = planner(expensive)
    turns(made, 20)
    rebuilds = 0
    for _ in range(3 * STEPS_PER_REBUILD):
        before = made.profile().curve(1)
        made.plan({0: (Lane.RATIO, DEPTH)}, 1)
        made.plan_ahead()
        ahead = made.profile().curve(1)
        made.profile().observe(1, 2, expensive(2))
        assert made.profile().curve(1) is ahead
        if ahead is not before:
            rebuilds += 1
    assert rebuilds >= 3


def test_plans_that_are_made_ahead_follow_acceptance_and_hold_no_step_up(monkeypatch) -> None:
    made, depths = planner(expensive), []
    turns(made, 20)
    monkeypatch.setattr(made, "_choose_depths", Mock(wraps=made._choose_depths))
    for _ in range(3 * MAX_PLAN_AGE_STEPS):
        made.plan_ahead()
        ahead = made._choose_depths.call_count
        depths.append(made.plan({0: (Lane.RATIO, DEPTH)}, 1)[0])
        assert made._choose_depths.call_count == ahead
        made.record_acceptance(0, Lane.RATIO, depths[-1], 1)
    assert made._choose_depths.call_count == 3
    assert made.expected_tokens(0, 2) < 2.7


def test_each_trial_that_fails_leaves_less_at_stake() -> None:
    account, lengths = DraftAccount(1), []
    for _ in range(4):
        lengths.append(0)
        while not account.is_paused:
            account.record_gain(-0.25)
            lengths[-1] += 1
        while not account.count_paused_step():
            pass
    assert lengths == [34, 18, 10, 10]


@pytest.mark.parametrize(("requests", "gain", "rests"), [(1, 0.01, False), (4, 0.01, True), (4, 0.1, False)])
def test_drafts_for_several_requests_must_gain_more_than_a_trace(requests, gain, rests) -> None:
    account = DraftAccount(requests)
    for _ in range(48):
        account.record_gain(gain)
    assert account.is_paused == rests


@pytest.mark.parametrize(("requests", "row_share", "tried"), [(1, 0.75, True), (4, 0.75, False), (4, 0.6, True)])
def test_drafts_for_several_requests_are_not_tried_for_a_trace(requests, row_share, tried) -> None:
    made = planner(lambda rows: 1 + row_share * (rows / requests - 1), requests)
    assert any(made.plan(dict.fromkeys(range(requests), (Lane.RATIO, DEPTH)), requests).values()) == tried


def test_one_stall_does_not_stop_drafting() -> None:
    made = planner(expensive)
    turns(made, 3)
    turns(made, 1, draft_s=5.0)
    assert min(turns(made, 20)[0]) > 0


def test_stalls_that_come_again_and_again_do() -> None:
    made = planner(expensive)
    depths = [turns(made, 1, draft_s=0.001 if turn % 10 else 0.8)[0][0] for turn in range(200)]
    assert max(depths[50:]) == 0


def test_a_stall_in_sampling_is_forgotten() -> None:
    made = planner(expensive)
    turns(made, 50)
    made.record_timing(StepTiming(5, 5, expensive(5), 2.0, 0.001))
    assert turns(made, 20)[0][-1] == DEPTH


def test_free_rows_are_filled_beyond_the_profiled_ones() -> None:
    assert set(planner(flat, 32).plan(dict.fromkeys(range(32), (Lane.RATIO, DEPTH)), 32).values()) == {DEPTH}


def test_each_kind_of_load_rests_by_itself() -> None:
    made = planner(expensive, 4)
    assert turns(made, 30, draft_s=0.2)[0][-1] == 0
    assert turns(made, 30, lane=Lane.GREEDY)[0][-1] == DEPTH
    assert turns(made, 30, requests=4)[0][-1] == DEPTH
    assert turns(made, 1)[0] == [0]


def test_drafts_that_are_paid_for_count_in_the_time_of_a_round() -> None:
    made = planner(expensive)
    turns(made, 10, draft_s=0.007)
    assert made.curve(1).seconds(2) == pytest.approx(expensive(2) + 0.007, rel=0.01)


def test_drafting_that_does_not_pay_rests_and_is_tried_ever_more_rarely() -> None:
    tried = [turn for turn, depth in enumerate(turns(planner(expensive), 6000, accepted=0, draft_s=0.01)[0]) if depth]
    trials = [turn for before, turn in pairwise([-9, *tried]) if turn > before + 1]
    pauses = [later - earlier for earlier, later in pairwise(trials)]
    assert len(trials) >= 4
    assert all(later > 1.8 * earlier for earlier, later in pairwise(pauses))
    assert len(tried) < 0.01 * 6000


def test_drafting_that_pays_again_comes_back() -> None:
    made = planner(expensive)
    turns(made, 60, accepted=0, draft_s=0.01)
    depths, _ = turns(made, 1500)
    assert depths[0] == 0
    assert min(depths[-200:]) == DEPTH


def test_where_no_acceptance_would_pay_nothing_is_tried() -> None:
    made = planner(steep)
    assert {made.plan({0: (Lane.RATIO, DEPTH)}, 1)[0] for _ in range(1000)} == {0}


def test_the_log_says_why_drafting_rests(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO", "dspark_spark.engine.pacing.depth"):
        turns(planner(expensive), 200, accepted=0, draft_s=0.007)
    assert len(caplog.records) == 1
    assert "a step takes 14.0 ms without drafts, and the last round took 33.0 ms" in caplog.text


def test_a_lane_that_nobody_uses_remembers() -> None:
    made = after(flat, accepted=0)
    known = made._acceptance.estimate(9, Lane.RATIO)[0]
    for _ in range(300):
        made.plan({1: (Lane.GREEDY, DEPTH)}, 1)
    assert made._acceptance.estimate(9, Lane.RATIO)[0] == known < 0.1


def test_requests_that_cannot_draft_get_nothing() -> None:
    assert planner(flat).plan({0: (Lane.RATIO, 0), 3: (Lane.GREEDY, 1)}, 2) == {0: 0, 3: 1}
    assert planner(flat).plan({}, 0) == {}


# -- drafts that take a pass each, and profiles of a busy machine ------------------------------------------------


@pytest.mark.parametrize(("base_s", "each_s"), [(0.004, 0.0), (0.001, 0.003)])
def test_the_time_of_drafting_is_a_line_in_the_depth_that_stalls_do_not_move(base_s, each_s) -> None:
    times = DraftTimes()
    for turn in range(40):
        depth = 1 + turn * 5 % 7
        times.observe(depth, base_s + each_s * depth + (1.0 if turn % 9 == 0 else 0.0))
    assert [times.line().seconds(depth) for depth in (1, 16)] == pytest.approx([base_s + each_s, base_s + 16 * each_s])


def test_chains_are_shorter_where_each_draft_takes_time() -> None:
    def planned(base_s, each_s):
        made = DepthPlanner(16, 17, flat, in_passes=True)
        for turn in range(16):
            depth = 2 + turn % 5
            made.record_timing(StepTiming(1 + depth, 1 + depth, 0.010, 0.0, base_s + each_s * depth, depth=depth))
        return made.plan({0: (Lane.GREEDY, 16)}, 1)[0]

    assert planned(0.004, 0.0) == 16 > planned(0.0, 0.001) > planned(0.0, 0.004) > 0


def test_what_copies_gain_does_not_keep_a_useless_drafter_at_work() -> None:
    made = planner(flat, 8)
    for _ in range(40):
        made.begin_step(2, frozenset({Lane.GREEDY}))
        made.record_timing(StepTiming(14, 10, 0.010, 0.0, 0.005, depth=4, lookup_drafts=8, lookup_accepted=8))
    assert not made.begin_step(2, frozenset({Lane.GREEDY}))


def test_wide_passes_that_were_profiled_on_a_busy_machine_are_timed_again() -> None:
    busy, passes = [True], []
    times = PassTimes(33, lambda rows: passes.append(rows) or (0.2 if busy and rows > 3 else 0.01))
    while times.refine():
        pass
    busy.clear()

    def serve(steps):
        passes.clear()
        for _ in range(steps):
            times.observe(1, 3, 0.01)
            if times.is_check_due:
                times.refine()
        return len(passes)

    serve(100)
    assert times.curve(1).seconds(6) == pytest.approx(0.2, rel=0.01)
    serve(60)
    assert times.curve(1).seconds(6) == pytest.approx(0.01)
    assert 0 < serve(10_000) < 10
