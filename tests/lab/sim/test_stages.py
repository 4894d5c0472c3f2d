"""The simulator's worlds with pipeline stages."""

import io
import json
from copy import replace

import pytest

from dspark.parallel.message_link import MessageLink
from dspark_spark.stages import follower
from dspark_spark.stages.relay import MAX_IN_FLIGHT, StageRelay
from tests.lab.sim.faults import RANK_KINDS
from tests.lab.sim.options import draw_options
from tests.lab.sim.world import World

pytestmark = pytest.mark.system

SEED = 1
WORLDS_BY_STAGE_COUNT = {2: 41, 3: 13, 4: 16}
HOST_KINDS = ("pause", "clock_jump", "clock_stall")


def assert_is_clean(result):
    assert result.violations == []
    assert [fault for fault in result.faults if fault.injected and not fault.verified] == []


@pytest.mark.expensive_except("2-True")
@pytest.mark.parametrize(("stage_count", "falls_back"), [(2, True), (4, False)])
def test_requests_survive_every_fault_of_a_stage_and_go_on_with_other_cuts(stage_count, falls_back):
    number = WORLDS_BY_STAGE_COUNT[stage_count]
    options = replace(draw_options(SEED, number, RANK_KINDS), falls_back=falls_back, groups=1, slots=3, fault_every=2)
    lines = io.StringIO()
    result = World(SEED, number, 100, lines=lines, options=options).run()
    assert_is_clean(result)
    assert {fault.kind for fault in result.faults if fault.injected} == set(RANK_KINDS)
    assert result.exercised["moved_requests"] > 0
    events = map(json.loads, lines.getvalue().splitlines())
    cuts = {tuple(event["values"][1:]) for event in events if event["event"] == "cuts"}
    assert len(cuts) > 1
    assert {len(one) + 1 for one in cuts} == {stage_count}


def test_a_world_with_stages_repeats():
    options = replace(draw_options(SEED, 13, RANK_KINDS), groups=1, slots=2)
    first, second = (World(SEED, 13, 30, options=options).run() for _ in range(2))
    assert first.exercised["groups_ended"] > 0
    assert first.trace_hash == second.trace_hash


def test_without_faults_no_group_ends_although_the_queues_of_the_stages_fill(monkeypatch):
    call = StageRelay.call
    queue_lengths = []

    def call_and_measure(relay, index, request):
        call(relay, index, request)
        queue_lengths.append(len(relay._stages[index].calls))

    monkeypatch.setattr(StageRelay, "call", call_and_measure)
    monkeypatch.setattr(follower, "_MAX_WAITING_REQUESTS", 1)
    options = replace(draw_options(SEED, 16), groups=1, slots=3, prompt_max=70, prefill_chunk=256)
    result = World(SEED, 16, 40, [], options=options).run()
    assert_is_clean(result)
    assert result.exercised["groups_ended"] == 0
    assert max(queue_lengths) > MAX_IN_FLIGHT


def test_a_link_whose_thread_outlives_its_group_is_found(monkeypatch):
    run = MessageLink._run

    def run_and_linger(link):
        run(link)
        if link._group.rank == 0:
            link._group.system.flag().wait()

    monkeypatch.setattr(MessageLink, "_run", run_and_linger)
    options = replace(draw_options(SEED, 7, ("rank_restart",)), groups=1)
    violation = World(SEED, 7, 60, options=options).run().violations[0]
    assert violation.kind == "not_live"
    assert "dspark-link" in violation.detail


@pytest.mark.slow
@pytest.mark.parametrize("kinds", [(), (*RANK_KINDS, *HOST_KINDS), ("slow_rank",)], ids=["drawn", "dense", "slow"])
@pytest.mark.parametrize("seed", range(2, 6))
@pytest.mark.parametrize("number", WORLDS_BY_STAGE_COUNT.values())
def test_worlds_with_stages_are_clean(number, seed, kinds):
    assert_is_clean(World(seed, number, 500, kinds=kinds).run())
