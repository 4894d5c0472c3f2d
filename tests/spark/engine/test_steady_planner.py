"""Equal servers choose alike, the fitted curve keeps real shapes, and a GPU's batch keeps its size."""

import random
from copy import replace
from statistics import mean
from unittest.mock import Mock

import pytest

from dspark.random_models.tiny_pair import write_target_with_mtp_head
from dspark_proto import Lane
from dspark_spark.engine.pacing.depth import DepthPlanner, StepTiming
from dspark_spark.engine.pacing.pass_times import PassTimes
from dspark_spark.engine.prompt_lookup.choice import choose_depths_by_gain
from dspark_spark.engine.prompt_lookup.proposer import LookupDrafts
from tests.dspark.drafters.mtp.heads import parts_of
from tests.spark.engine.assumed_gpu import STEP_S, Gpu, serve_on_gpu
from tests.spark.engine.simulated_servers import SCENARIOS, Machine, simulate
from tests.support.rig import build_rig, plain_settings

PROMPT = range(20)


@pytest.fixture(scope="module")
def head(tmp_path_factory):
    """A tiny target whose MTP head often ends its chains early."""
    return parts_of(write_target_with_mtp_head(tmp_path_factory.mktemp("head")), stop_below=0.6)


def test_equal_servers_make_about_as_many_tokens_per_step():
    result = simulate(SCENARIOS["equal-servers"])
    assert result.spread < 1.08
    assert result.speed > 1.4


@pytest.mark.parametrize("name", ["packed", "tiles", "moe", "rpc", "cliff"])
def test_noisy_passes_give_the_true_shape_while_contexts_come_and_go(name):
    rng = random.Random(0)
    true_s = Machine(SCENARIOS[name]).curve.seconds

    def measure(size):
        stall = 5 if rng.random() < 0.02 else 1
        return stall * true_s(size) * rng.lognormvariate(0, 0.05)

    times = PassTimes(72, measure, has_constant_pass_time=name != "moe")
    for level in (1, 3, 1.5, 2):
        for size in rng.choices(range(1, 7), k=100):
            times.observe(1, size, level * measure(size))
    for size in range(1, 7):
        assert times.curve(1).seconds(size) == pytest.approx(2 * true_s(size), rel=0.06)


def test_a_size_that_was_profiled_as_slow_is_corrected_without_being_planned():
    times = PassTimes(16, lambda size: (1 + 0.1 * size) * (1.2 if size == 4 else 1))
    for size in (1, 2, 3) * 16:
        times.observe(1, size, 1 + 0.1 * size)
    assert times.curve(1).seconds(4) == pytest.approx(1.4, rel=0.03)


def test_a_new_profile_keeps_what_real_passes_have_shown():
    times = PassTimes(8, lambda size: 1 + 0.1 * size)
    for size in (1, 4) * 40:
        times.observe(1, size, 1 + size)
    while times.refine():
        pass
    assert times.curve(1).seconds(4) == pytest.approx(5, rel=0.1)


@pytest.mark.parametrize("max_size", [2, 17, 4352])
def test_the_wildest_clock_gives_a_usable_curve(max_size):
    rng = random.Random(0)
    for has_constant_pass_time in (False, True) * 20:
        times = PassTimes(max_size, lambda _: rng.lognormvariate(0, 2), has_constant_pass_time=has_constant_pass_time)
        for _ in range(40):
            times.observe(1, rng.randint(1, min(max_size, 6)), rng.lognormvariate(0, 2))
        assert 1e-4 < times.curve(1).seconds(1) <= times.curve(1).seconds(max_size) < 1e4 * max_size


@pytest.mark.parametrize(("requests", "drafts"), [(1, True), (4, False)])
def test_requests_do_not_draft_together_if_each_would_take_its_own_pass(head, monkeypatch, requests, drafts):
    monkeypatch.setattr(head.model, "description", replace(head.model.description, verifies_separately=True))
    rig = build_rig(head, settings=plain_settings(4, 64, adaptive_depth=True), pass_seconds=Gpu(0).run_pass)
    depths = rig.engine.core.planner.plan(dict.fromkeys(range(requests), (Lane.GREEDY, 3)), requests)
    assert any(depths.values()) == drafts


@pytest.mark.parametrize(
    ("requests", "draft_s", "chains", "is_left"),
    [
        (1, 0.05, [(0.9, 0.2)], True),
        (1, 0.4, [(0.9, 0.2)], False),
        (2, 0.05, [(0.9, 0.2)], False),
        (1, 0.05, [(0.9, 0.9, 0.9)], False),
        (1, 0.05, [(0.9,), (0.1, 0.5, 0.5)], False),
    ],
)
def test_only_a_quick_drafter_that_stops_in_doubt_chooses_its_depth(requests, draft_s, chains, is_left):
    planner = DepthPlanner(8, 18, lambda size: 1.0, in_passes=True)
    planner.begin_step(requests, frozenset([Lane.GREEDY]))
    for _ in range(20):
        planner.record_timing(StepTiming(4, 4, 1.0, 0.0, draft_s, depth=2))
    for confidences in chains:
        planner.record_greedy_chain(3, confidences)
    assert planner.leaves_depth_to_drafter() == is_left


def test_a_links_round_trip_does_not_cap_a_quick_drafters_depth():
    planner = DepthPlanner(8, 18, lambda size: 1.0, in_passes=True)
    planner.begin_step(1, frozenset([Lane.GREEDY]))
    for depth in [1, 2, 3] * 20:
        planner.record_timing(StepTiming(4, 4, 1.0, 0.0, 0.2 + 0.05 * depth, depth=depth))
    planner.record_greedy_chain(3, (0.9, 0.2))
    assert planner.leaves_depth_to_drafter()


@pytest.mark.parametrize(("temperature", "depth"), [(0.0, 3), (1.0, 2)])
def test_the_engine_lifts_the_planned_depth_only_for_greedy_chains(head, monkeypatch, temperature, depth):
    monkeypatch.setattr(DepthPlanner, "record_timing", lambda *_: None)
    monkeypatch.setattr(DepthPlanner, "plan", lambda _, limits, tokens: dict.fromkeys(limits, 2))
    rig, _ = serve_on_gpu(head, reuses_graph=False, lookup=False)
    monkeypatch.setattr(rig.link, "step", Mock(wraps=rig.link.step))
    rig.answer(PROMPT, max_tokens=60, temperature=temperature, seed=1)
    assert max(call.args[0][0].depth for call in rig.link.step.call_args_list) == depth


def test_the_cost_of_a_change_of_size_is_measured_and_kept_out_of_the_curve():
    gpu = Gpu(0.4)
    times = PassTimes(8, gpu.run_pass, reuses_graph=True)
    assert times.size_change_s == pytest.approx(0.4 * STEP_S)
    for size in (4, 4, 4, 4, 4, 2) * 20:
        times.observe(1, size, gpu.run_pass(size))
    assert times.curve(1).seconds(2) == pytest.approx(1.1 * STEP_S, rel=0.01)


@pytest.mark.parametrize(("lane", "temperature"), [("auto", 0.0), ("match", 0.8), ("ratio", 0.8)])
def test_passes_replay_although_chains_end_early(head, lane, temperature):
    rig, gpu = serve_on_gpu(head, lookup=False)
    params = {"max_tokens": 200, "lane": lane, "temperature": temperature, "seed": 1}
    answer = rig.answer(PROMPT, **params)
    assert mean(gpu.replays) > 0.85
    assert answer.last.stats.accepted > 40
    assert rig.labelled("proposal_discards_total") == {}
    if lane != "ratio":
        assert answer.ids == rig.answer(PROMPT, speculate=False, **params).ids
    rig.check_books()
    rig.check_idle()


@pytest.mark.parametrize(("change_steps", "requests", "holds"), [(0.3, 1, True), (0.05, 1, False), (0.3, 8, False)])
def test_the_size_is_held_only_where_that_beats_the_early_stop(change_steps, requests, holds):
    assert DepthPlanner(3, 32, Gpu(change_steps).run_pass, reuses_graph=True).holds_size(requests) == holds


def test_noise_does_not_move_the_held_size():
    assert simulate(SCENARIOS["gpu"], range(3)).replay_share > 0.96


@pytest.mark.parametrize(("probability", "depth"), [(0.88, 3), (0.99, 16)])
def test_lookup_drafts_leave_the_held_size_only_for_a_large_gain(probability, depth):
    planner = DepthPlanner(3, 17, Gpu(0.3).run_pass, reuses_graph=True)
    baseline = planner.estimate_without_lookup(planner.plan({0: (Lane.GREEDY, 3)}, 1), 1)
    assert choose_depths_by_gain({0: LookupDrafts([1] * 16, iter([probability] * 16))}, baseline) == {0: depth}
